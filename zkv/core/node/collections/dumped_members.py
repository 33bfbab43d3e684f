"""Select the members that a dump needs from a snapshot of a shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from zkv.core.gateway_keys import is_subscribers
from zkv.core.keys import is_anchor, is_member, split_member
from zkv.core.node.entries import ABSENT, StoredEntry, header_in, unpack_entry
from zkv.core.node.storage.chores import Chores
from zkv.core.node.storage.registry import Key
from zkv.core.protocol.collections import (
    DEQUE,
    HASH,
    JOB_CAUSE,
    JOB_STATE,
    JOB_VALUE,
    QUEUE,
    SCORE,
    SET,
    SORTED_SET,
    STREAM,
    header_of,
)
from zkv.core.protocol.groups import CAUSE, CONSUMER, GROUP, NUMBER_BYTES, RUN, SCOPE, SUMMARY
from zkv.core.protocol.streams import ENTRY, STATE

_NEEDED: Final = {
    HASH: (b"",),
    DEQUE: (b"",),
    SET: (b"",),
    SORTED_SET: (SCORE,),
    QUEUE: (JOB_STATE, JOB_VALUE, JOB_CAUSE),
    STREAM: (STATE, SUMMARY, GROUP, SCOPE, ENTRY),
}
"""Kind -> how the suffixes of its needed members begin. A load derives the other members from these."""
_NEEDED_IN_SCOPE: Final = RUN, CAUSE, CONSUMER
"""The same within the scope of a consumer group."""


class DumpedMembers:
    """The members in a snapshot, without garbage, anchors and the members that only give an order.

    A header that has expired but is not deleted yet keeps its members, so the selection does not depend on the time.
    """

    def __init__(self, selects: Callable[[Key], bool] | None = None) -> None:
        """`selects` chooses the collections by their keys. By default, all are chosen."""
        self._table: dict[Key, StoredEntry] = {}
        """The anchors and headers of the snapshot."""
        self._selects = selects

    def learn(self, rows: Iterable[tuple[Key, StoredEntry]]) -> None:
        """Read some entries of the snapshot. Members can be tested once all of them have been read."""
        self._table.update(
            (key, entry)
            for key, entry in rows
            if (
                is_anchor(key)
                if isinstance(key, bytes) and is_member(key)
                else header_in(entry) and not is_subscribers(key)
            )
        )

    def forget(self, chores: Chores) -> None:
        """Forget the snapshot, and leave freeing the memory to a chore."""
        chores.free(self._table, self._table.popitem)
        self._table = {}

    def __contains__(self, key: Key) -> bool:
        if isinstance(key, str) or not is_member(key):
            return False
        generation, suffix = split_member(key)
        name = unpack_entry(self._table.get(key[: len(key) - len(suffix)], ABSENT))[1]
        header = header_of(unpack_entry(self._table.get(name, ABSENT))[1]) if suffix else None
        if header is None or header.generation != generation or not suffix.startswith(_NEEDED[header.kind]):
            return False
        is_in_scope = header.kind == STREAM and suffix.startswith(SCOPE)
        if is_in_scope and not suffix.startswith(_NEEDED_IN_SCOPE, len(SCOPE) + NUMBER_BYTES):
            return False
        return self._selects is None or self._selects(name)
