"""Applies a client's namespace: adds its prefix to the keys of plans, and removes it from pages and events.

Everything above plans (operations, pipelines, locks, queues) works with the keys that the program wrote.
`zkv.core.namespaces` defines the stored format.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import Any

from zkv.client.plans import Many, One
from zkv.client.results import Key
from zkv.core.client.calls import Call, OpResult
from zkv.core.namespaces import hidden_from, prefix_of, split
from zkv.core.protocol import wire
from zkv.core.settings import MAX_KEY_BYTES
from zkv.core.shardmap import ShardMap
from zkv.values import check_keys


def stored_key(namespace: str | None, key: Key) -> Key:
    """Return a key or a prefix as the nodes see it."""
    if namespace is None:
        return key
    prefix = prefix_of(namespace)
    return prefix + key if isinstance(key, str) else prefix.encode() + key


def in_namespace(namespace: str, plan: Any) -> Any:
    """Return a copy of the plan with stored keys. Raises TooLarge if the prefix makes a key too long."""
    prefix = prefix_of(namespace)
    if type(plan) is One:
        return _prefix_one(prefix, plan)
    return _prefix_many(prefix, plan) if type(plan) is Many and not plan.stored else plan


def strip_namespace(prefix: Key, keys: Sequence[Any], *columns: Sequence[Any]) -> list[Any]:
    """Return the keys that a node sent for a stored prefix as the program names them, followed by their other columns.

    Nodes of zkv 0.1 also send the keys of namespaces to a client without one. Those rows are removed.
    """
    if prefix_length := len(prefix) - len(split(prefix)[1]):
        return [[key[prefix_length:] for key in keys], *columns]
    if hidden := hidden_from(prefix):
        indexes = [index for index, key in enumerate(keys) if not key.startswith(hidden)]
        if len(indexes) < len(keys):
            return [column and [column[index] for index in indexes] for column in (keys, *columns)]
    return [keys, *columns]


def _prefix_one(prefix: str, plan: One[Any]) -> One[Any]:
    def finish(answer: OpResult, shard_map: ShardMap) -> Any:
        if answer.status == wire.TOO_LARGE:
            _add_prefix_length(answer.value, prefix)
        return plan.finish(answer, shard_map)

    (key,) = _prefixed(prefix, (plan.key,))
    return One(
        plan.op,
        key,
        finish,
        value=plan.value,
        operand=plan.operand,
        timeout_s=plan.timeout_s,
        ack=plan.ack,
        ttl_ms=plan.ttl_ms,
    )


def _prefix_many(prefix: str, plan: Many[Any]) -> Many[Any]:
    def finish(call: Call, shard_map: ShardMap) -> Any:
        _, values, statuses, _ = call.columns()
        if wire.TOO_LARGE in statuses:
            for limits, status in zip(values, statuses, strict=True):
                if status == wire.TOO_LARGE:
                    _add_prefix_length(limits, prefix)
        return plan.finish(call, shard_map)

    stored = copy(plan)
    stored.keys, stored.finish, stored.stored = _prefixed(prefix, plan.keys), finish, True
    return stored


def _prefixed(prefix: str, keys: Sequence[Key]) -> list[Key]:
    if 4 * max(map(len, keys), default=0) + len(prefix) > MAX_KEY_BYTES:
        check_keys(keys, MAX_KEY_BYTES - len(prefix))  # a longer key would make the node refuse the whole request
    binary = prefix.encode()
    return [prefix + key if isinstance(key, str) else binary + key for key in keys]


def _add_prefix_length(limits: Any, prefix: str) -> None:
    """Extend the limits in a TOO_LARGE answer, so that the error can say how much of a key the namespace takes."""
    if isinstance(limits, list):
        limits[2:] = [len(prefix)]
