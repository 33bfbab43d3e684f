"""Record the copies that a node keeps of shards of which it is no longer an in-sync replica (SAFETY 67).

Such a *stale copy* is not in the store, so it cannot be served, and a backfill does not change it. With a WAL, the
copy is the range of segments that a restart would have replayed at the moment at which it was set aside. It takes no
memory, and the runtime does not delete those segments. Without a WAL, the copy is the table's former entries.

Invariant: while a node has a stale copy of a shard, its store has no complete copy of that shard. The record that ends
a backfill therefore also ends the stale copy, and no crash can separate the two.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from zkv.core.node.entries.stored import StoredEntry
from zkv.core.protocol.messages import CopyReport, Session

STALE: Final = "stale_copies"
SEALED: Final = "sealed"
"""Entries in `NodeStarted.settings`."""


class Portion(NamedTuple):
    """Some entries of a table."""

    keys: Sequence[Any]
    entries: Sequence[StoredEntry]


@dataclass(slots=True)
class MemoryCopy:
    """The contents of a stale copy that is not in the WAL. The chore that frees the table fills it."""

    sessions: Sequence[Session]
    portions: list[Portion] = field(default_factory=list)
    bytes: int = 0

    def add(self, keys: Sequence[Any], entries: Sequence[StoredEntry], size: int) -> None:
        """Take over some entries, which use `size` bytes."""
        self.portions.append(Portion(keys, entries))
        self.bytes += size


@dataclass(slots=True)
class StaleCopy:
    """One stale copy."""

    report: CopyReport
    first: int | None = None
    """Its first segment, or None if it is not in the WAL."""
    last: int | None = None
    """The segment with the first header that lists this copy, where it ends. None until that has been appended."""
    memory: MemoryCopy | None = None

    @property
    def segments(self) -> range:
        """The segments that the copy needs. A shard that was never written needs none."""
        if self.first is None or self.last is None or not self.report.position:
            return range(0)
        return range(self.first, self.last + 1)


class StaleCopies:
    """The stale copies of one node, and the complete backfills that replace them."""

    def __init__(self) -> None:
        self.copies: dict[int, StaleCopy] = {}
        """By shard."""
        self.sealed: dict[int, int] = {}
        """Shard -> the epoch of the backfill whose last chunk this node has."""
        self.loading: set[int] = set()
        """The shards whose stale copies an operator has adopted, until these are back in the store."""
        self.has_open_ends = False
        """Whether the `last` of some copy is not known yet."""

    def add(self, copy: StaleCopy) -> None:
        """Keep a copy. The caller must log a header before it clears the shard."""
        self.copies[copy.report.shard] = copy
        if copy.last is None:
            self.has_open_ends = True

    def open_ends(self) -> list[StaleCopy]:
        """Return the copies whose `last` is not known yet."""
        return [copy for copy in self.copies.values() if copy.last is None]

    def on_appended(self, segment: int, listed: Iterable[StaleCopy]) -> None:
        """Record the segment that has received a header which lists these copies."""
        for copy in listed:
            if copy.last is None:
                copy.last = segment
        self.has_open_ends = bool(self.open_ends())

    def held_segments(self) -> frozenset[range]:
        """Return the segments that must not be deleted."""
        distinct = {(copy.first, copy.last): copy for copy in self.copies.values() if copy.report.position}
        return frozenset(copy.segments for copy in distinct.values())

    def check_segments(self, existing: Container[int]) -> None:
        """Forget the copies whose segments are all gone, and mark those that lack some as incomplete."""
        counts = {held: sum(number in existing for number in held) for held in self.held_segments()}
        for shard, copy in list(self.copies.items()):
            count = counts.get(copy.segments, 0)
            if count < len(copy.segments) and shard not in self.loading:
                copy.report = copy.report._replace(is_incomplete=True)
                if not count:
                    del self.copies[shard]

    def as_settings(self) -> dict[str, Any]:
        """Return the entries that record this object in a header."""
        rows = [[copy.first, copy.last, *copy.report] for copy in self.copies.values()]
        return {name: items for name, items in ((STALE, rows), (SEALED, list(self.sealed.items()))) if items}

    def read_header(self, settings: Mapping[str, Any]) -> None:
        """Continue from a replayed header."""
        self.copies = {}
        for copy in copies_in(settings):
            self.add(copy)
        self.sealed.update(settings.get(SEALED, ()))


def copies_in(settings: Mapping[str, Any]) -> list[StaleCopy]:
    """Return the stale copies that a header lists."""
    return [StaleCopy(CopyReport(*report), first, last) for first, last, *report in settings.get(STALE, ())]
