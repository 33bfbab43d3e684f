"""Parse and validate the operator's placement file, a JSON document that says which nodes hold each shard.

    {"nodes": ["server1", "server2"], "shards": {"0": ["server1", "server2"], "1-6": ["server2", "server1"], "7": []}}

The first node of a shard is its primary. Every shard appears exactly once, by number or in a range. A shard without
nodes is not served, and its last replicas keep its data until it is assigned nodes again.
"""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple

SHARD_LIMIT = 65536
NODE_LIMIT = 4096
REPLICA_LIMIT = 16
_RANGE = re.compile(r"(\d{1,6})(?:-(\d{1,6}))?", re.ASCII)


class LayoutError(ValueError):
    """The placement file is invalid. The message says why."""


class Layout(NamedTuple):
    """The validated contents of a placement file."""

    nodes: tuple[str, ...]
    shards: tuple[tuple[str, ...], ...]
    """By shard, the names of its nodes, primary first."""

    @property
    def empty(self) -> list[int]:
        """The shards that are assigned to no node."""
        return [number for number, names in enumerate(self.shards) if not names]


def parse(text: str) -> Layout:
    """Return the placement that `text` describes. Raises LayoutError with a one-line reason."""
    try:
        body = json.loads(text, object_pairs_hook=_unique)
    except json.JSONDecodeError as error:
        raise LayoutError(f"invalid JSON at line {error.lineno}, column {error.colno}: {error.msg}") from error
    except RecursionError as error:
        raise LayoutError("the JSON is nested too deeply") from error
    except LayoutError:
        raise
    except ValueError as error:  # Python limits the digits of an integer
        raise LayoutError("the JSON contains a number with too many digits") from error
    if not isinstance(body, dict) or body.keys() != {"nodes", "shards"}:
        raise LayoutError('the file must contain an object with exactly the keys "nodes" and "shards"')
    nodes = _names("nodes", body["nodes"])
    if not 1 <= len(nodes) <= NODE_LIMIT:
        raise LayoutError(f'"nodes" has {len(nodes)} names, but must have 1 to {NODE_LIMIT}')
    if not isinstance(body["shards"], dict):
        raise LayoutError('"shards" must be an object that maps shard numbers or ranges to lists of nodes')
    return Layout(nodes, _shards(body["shards"], frozenset(nodes)))


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object, rejecting duplicate keys, of which the parser would silently keep the last."""
    made = dict(pairs)
    if len(made) < len(pairs):
        twice = next(key for key in made if sum(key == other for other, _ in pairs) > 1)
        raise LayoutError(f'"{twice}" appears twice')
    return made


def _names(where: str, names: Any) -> tuple[str, ...]:
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise LayoutError(f"{where} must be a list of node names")
    seen = set()
    for name in names:
        if name in seen:
            raise LayoutError(f"{where} lists {name} twice")
        seen.add(name)
    return tuple(names)


def _shards(body: dict[str, Any], nodes: frozenset[str]) -> tuple[tuple[str, ...], ...]:
    found: dict[int, tuple[str, ...]] = {}
    for key, value in body.items():
        match = _RANGE.fullmatch(key)
        invalid = f'"{key}" is neither a shard number nor a range like 4-7'
        if not match:
            raise LayoutError(invalid)
        first = int(match[1])
        last = int(match[2] or match[1])
        if first > last:
            raise LayoutError(invalid)
        if last >= SHARD_LIMIT:
            raise LayoutError(f'"{key}" is out of range: shard numbers must be below {SHARD_LIMIT}')
        names = _names(f'shard "{key}"', value)
        if len(names) > REPLICA_LIMIT:
            raise LayoutError(f'shard "{key}" has {len(names)} nodes, but the limit is {REPLICA_LIMIT}')
        unknown = [name for name in names if name not in nodes]
        if unknown:
            raise LayoutError(f'shard "{key}" lists {unknown[0]}, which is not in "nodes"')
        for number in range(first, last + 1):
            if number in found:
                raise LayoutError(f"shard {number} appears twice")
            found[number] = names
    if not found:
        raise LayoutError('"shards" is empty')
    missing = next((number for number in range(len(found)) if number not in found), None)
    if missing is not None:
        raise LayoutError(f"shard {missing} is missing: list every shard from 0 to {max(found)}")
    if not any(found.values()):
        raise LayoutError("no shard is assigned to a node")
    return tuple(found[number] for number in range(len(found)))
