"""The events of a watch as programs see them, and the requests and answers that fetch them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

from zkv.client.namespaces import strip_namespace
from zkv.client.operations import call_error
from zkv.client.plans import Many
from zkv.client.results import Key
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import messages, wire
from zkv.core.shardmap import ShardMap
from zkv.errors import ProtocolError

KINDS: Final = {
    wire.PUT_EVENT: "put",
    wire.DELETE_EVENT: "delete",
    wire.EXPIRE_EVENT: "expire",
    wire.EVICT_EVENT: "evict",
}


class Event(NamedTuple):
    """Something that happened to a key.

    >>> with kv.watch("color") as events:
    ...     put = kv.put("color", "green")
    ...     gone = kv.delete("color")
    ...     next(events), next(events)
    (Event(kind='put', key='color', value='green', version=...), Event(kind='delete', key='color', value=None, ...))
    """

    kind: str
    """"put", "delete", "expire" or "evict"."""
    key: Key
    value: Any
    """The new value; None if the key is gone."""
    version: int
    """The key's new version, greater than in every earlier event of this key."""


def watch_plan(
    prefixes: Sequence[Key], tokens: Sequence[int], shards: Sequence[int], finish: Any, timeout_s: float | None
) -> Many[Any]:
    """The plan of a request for events: for each shard, those under a prefix after a token."""
    return Many(operations.WATCH, prefixes, finish, operands=tokens, shards=shards, timeout_s=timeout_s)


def tokens_plan(
    manager: str, prefixes: Sequence[Key], shards: Sequence[int], timeout_s: float | None = None
) -> Many[list[int]]:
    """The plan that returns the present tokens, where a new watch begins."""

    def finish(call: Call, _: ShardMap) -> list[int]:
        if call.failures:
            raise call_error(call, manager)
        return list(call.columns()[0])

    return watch_plan(prefixes, [wire.NOW] * len(shards), shards, finish, timeout_s)


def events_of(value: Any, prefix: Key = "") -> Sequence[tuple[int, int, Key, Any]]:
    """Return (version, kind, key, encoded value) of each event found for a stored prefix. Raises ProtocolError."""
    try:
        packed, kinds, keys, values, _ = messages.WatchEvents(*value)
        versions = wire.unpack_u64(packed)
        if not set(kinds) <= KINDS.keys() or any(late <= early for early, late in pairwise(versions)):
            raise ProtocolError("a node sent events of an unknown kind, or out of order")
        keys, *columns = strip_namespace(prefix, keys, versions, kinds, values)
        return list(zip(columns[0], columns[1], keys, columns[2], strict=True))
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise ProtocolError(f"a node sent events that cannot be read: {error}") from error
