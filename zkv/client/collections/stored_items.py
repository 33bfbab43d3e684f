"""Read and write the items of any collection in their stored form, for the tools that copy or show collections."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from zkv.client.collections.calls import result_of
from zkv.client.plans import Many
from zkv.client.results import StoredKey
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.keys import END, NUMBER_BYTES, unpack_elements
from zkv.core.protocol import wire
from zkv.core.protocol.collections import DEQUE, HASH, QUEUE, SORTED_SET
from zkv.core.shardmap import ShardMap
from zkv.errors import WrongType

if TYPE_CHECKING:
    from zkv.client.sync_client import Client

Item = tuple[Any, ...]
"""Of a hash, (packed field, value). Of a deque, (b"", value). Of a sorted set, (packed member, score). Of a queue, (id,
value, priority, delay in milliseconds, tries, whether it has no attempts left)."""

_ADDING_VERBS: Final = {HASH: "hash.update", SORTED_SET: "sorted.update", QUEUE: "queue.put"}


def adding_call(kind: int, items: Sequence[Item]) -> bytes:
    """Return the value of a COLLECTION operation that adds `items` after those that a collection has."""
    if kind == DEQUE:
        return wire.pack(("deque.push", [value for _, value in items], False, None))
    return wire.pack((_ADDING_VERBS[kind], items))


class ItemPages:
    """Iterates over the items of a collection in order, in pages that are not empty. Raises ZkvError."""

    def __init__(self, kv: Client, key: StoredKey, kind: int, *, stored: bool = False) -> None:
        """`stored` means that `key` already includes its namespace."""
        self._kv, self._key, self._kind, self._stored = kv, key, kind, stored
        self._version: int | None = None
        self.has_changed = False
        """Whether the collection was written between two pages, so that items may be missing or repeated."""

    def __iter__(self) -> Iterator[list[Item]]:
        cursor: Any = 0 if self._kind == DEQUE else b""
        while cursor is not None:
            try:
                items, cursor = self._page(cursor, None)
            except WrongType:  # the key has been overwritten
                self.has_changed = True
                return
            if items:
                yield items

    def first(self, most: int) -> list[Item]:
        """Return up to `most` items of the first page. Of a queue, continue with the jobs in other states."""
        items, cursor = self._page(0 if self._kind == DEQUE else b"", most)
        for _ in range(3 * (self._kind == QUEUE)):
            if cursor is not None and len(items) < most:
                more, cursor = self._page(cursor, most)
                items += more
        return items[:most]

    def _page(self, cursor: Any, stop: int | None) -> tuple[list[Item], Any]:
        if self._kind == HASH:
            fields, values, has_more = self._call("hash.page", cursor, True)
            return list(zip(fields, values, strict=True)), fields[-1] if has_more else None
        if self._kind == DEQUE:
            values, cursor = self._call("deque.page", cursor, stop, 1)
            return [(b"", value) for value in values], cursor
        if self._kind == SORTED_SET:
            places, remaining = self._call("sorted.page", cursor, END, None, stop, False)
            items = [(place[NUMBER_BYTES:], unpack_elements(place[:NUMBER_BYTES])[0]) for place in places]
            return items, places[-1] + b"\0" if remaining else None
        jobs, cursor = self._call("queue.page", cursor)
        return list(map(tuple, jobs)), cursor

    def _call(self, *call: Any) -> Any:
        def finish(done: Call, shard_map: ShardMap) -> Any:
            (reply,) = replies_of(done, self._kv.manager)
            self.has_changed |= self._version not in (None, reply.version)
            self._version = reply.version
            return result_of(reply, self._key, shard_map)

        value = wire.pack([(operations.COLLECTION, wire.pack(call), 0)])
        return self._kv._run(Many(operations.EVALUATE, [self._key], finish, values=[value], stored=self._stored))


def replies_of(call: Call, manager: str) -> list[OpResult]:
    """Return the reply to each operation of a finished call, or raise the error of one that got none."""
    if call.failures:
        raise call_error(call, manager)
    rows = zip(*call.columns(), strict=True)
    return [OpResult(version=row[0], value=row[1], status=row[2], source=row[3]) for row in rows]
