"""Select the members that a dump needs from a snapshot of a shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from zkv.core.key_rules import KeyRules
from zkv.core.keys import anchor_of, is_anchor, is_member, member_prefix, split_member
from zkv.core.node.entries.stored import ABSENT, StoredEntry, header_in, unpack_entry, value_of
from zkv.core.node.storage.chores import Chores
from zkv.core.node.storage.registry import Key
from zkv.core.protocol.collections import (
    DEQUE,
    HASH,
    INLINE,
    JOB_CAUSE,
    JOB_STATE,
    JOB_VALUE,
    QUEUE,
    SCORE,
    SET,
    SORTED_SET,
    STREAM,
)
from zkv.core.protocol.groups import CAUSE, CONSUMER, GROUP, NUMBER_BYTES, RUN, SCOPE, SUMMARY
from zkv.core.protocol.inline import members_of
from zkv.core.protocol.messages import Page
from zkv.core.protocol.streams import ENTRY, STATE

REMEMBERED_ANCHORS: Final = 4096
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


def with_inline_members(page: Page, shard: int, entries: Iterable[StoredEntry]) -> Page:
    """Add the members that the headers among a page's `entries` hold, so that a dump is the same for both forms."""
    assert page.keys and page.values and page.versions and page.expiries
    keys = [*page.keys]
    values = [*page.values]
    for entry in entries:
        header = header_in(entry)
        if header and header.cursor == INLINE:
            members = members_of(value_of(entry))
            keys += map(member_prefix(shard, header.generation).__add__, members)
            values += members.values()
    zeros = bytes(8 * (len(keys) - len(page.keys)))  # a dump has no versions or expiries of members
    return page._replace(keys=keys, versions=page.versions + zeros, values=values, expiries=page.expiries + zeros)


class DumpedMembers:
    """The members in a snapshot, without garbage, anchors and the members that only give an order.

    A header that has expired but is not deleted yet keeps its members, so the selection does not depend on the time.
    """

    def __init__(self, rules: KeyRules, selects: Callable[[Key], bool] | None = None) -> None:
        """`selects` chooses the collections by their keys. By default, all that `rules` let a dump have are chosen."""
        self._rules = rules
        self._table: dict[Key, StoredEntry] = {}
        """The anchors and headers of the snapshot."""
        self._starts: dict[bytes, tuple[bytes, ...]] = {}
        """The results of `_needed_starts` for recent anchors."""
        self._selects = selects

    def learn(self, rows: Iterable[tuple[Key, StoredEntry]]) -> None:
        """Read some entries of the snapshot. Members can be tested once all of them have been read."""
        for key, entry in rows:
            if isinstance(key, bytes) and is_member(key):
                if is_anchor(key):
                    self._table[key] = entry
                continue
            header = header_in(entry)
            if header and header.cursor != INLINE and self._rules.is_dumped(key):
                self._table[key] = entry

    def forget(self, chores: Chores) -> None:
        """Forget the snapshot, and leave freeing the memory to a chore."""
        chores.free(self._table, self._table.popitem)
        self._table = {}
        self._starts = {}

    def __contains__(self, key: Key) -> bool:
        if isinstance(key, str):
            return False
        anchor = anchor_of(key)
        starts = self._starts.get(anchor)
        if starts is None:
            if len(self._starts) >= REMEMBERED_ANCHORS:
                self._starts.clear()
            starts = self._starts[anchor] = self._needed_starts(anchor)
        if not key.startswith(starts, len(anchor)) or key == anchor:
            return False
        is_in_scope = starts is _NEEDED[STREAM] and key.startswith(SCOPE, len(anchor))
        return not is_in_scope or key.startswith(_NEEDED_IN_SCOPE, len(anchor) + len(SCOPE) + NUMBER_BYTES)

    def _needed_starts(self, anchor: bytes) -> tuple[bytes, ...]:
        """Return how the suffixes of a generation's needed members begin. Garbage has none."""
        anchor_entry = self._table.get(anchor, ABSENT) if is_member(anchor) else ABSENT
        _, name, _ = unpack_entry(anchor_entry)
        header = header_in(self._table.get(name, ABSENT))
        if header is None or header.generation != split_member(anchor)[0]:
            return ()
        if self._selects is not None and not self._selects(name):
            return ()
        return _NEEDED[header.kind]
