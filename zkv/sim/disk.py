"""The disk of a simulated node."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from zkv.core.node.entries import WalLocation
from zkv.core.node.node import Node

EMPTY_APPEND: Final = b"\x90"
"""The placeholder for an append that compaction has removed."""


class SimDisk(list[bytes]):
    """A node's WAL, as a list with the records of each append. Compaction does not change the indexes."""

    def __init__(self) -> None:
        super().__init__()
        self.segments: list[int] = []
        """The index at which each segment starts. The first item of a segment is its header."""
        self.is_failing = False
        """Whether appends fail. Scenario tests set this."""
        self.takes_mark = True
        """Whether a failing disk can still be marked as incomplete."""
        self.is_marked = False
        """Whether the WAL is marked as incomplete, because appends have failed or it is being rewritten."""
        self.is_restored = False
        """Whether this is a copy that has replaced its original, and no node has started on it yet."""
        self.retired: dict[int, bytes] = {}
        """The appends that a restart does not replay, but that stale copies needed when they were retired."""

    def replay(self, core: Node, now_ms: float, *, is_torn: bool) -> None:
        """Recover a new core from this disk. `is_torn` means that a power failure may have lost the last appends."""
        core.wal.recover(
            [(place, 0, records) for place, records in enumerate(self)],
            now_ms,
            newest=next(((place, self[place]) for place in reversed(self.segments)), None),
            is_restored=self.is_restored,
            whole=not (is_torn or self.is_restored or self.is_marked),
            is_incomplete=self.is_marked,
            read=self.read_value,
        )

    def retire(self, end: int, held: Collection[range]) -> None:
        """Remove the appends before index `end` from the WAL, and delete those that are not `held`."""
        for place in range(self.segments[0], end):
            if any(place in numbers for numbers in held):
                self.retired[place] = self[place]
            self[place] = EMPTY_APPEND
        self.segments = [begin for begin in self.segments if begin >= end]

    def read_segments(self, numbers: range, skips_damage: bool) -> Iterator[tuple[int, int, bytes]]:
        """Yield the appends of a stale copy."""
        return ((place, 0, self.retired.get(place, self[place])) for place in numbers)

    def read_value(self, place: WalLocation) -> bytes:
        """Return the bytes at a location."""
        return self[place.segment][place.begin : place.begin + place.length]

    def backup(self) -> SimDisk:
        """Return a copy of the WAL as it is now."""
        copy = SimDisk()
        copy += self
        copy.segments += self.segments
        copy.retired |= self.retired
        return copy

    def lose(self, first: int) -> None:
        """Discard the appends from index `first` on."""
        del self[first:]
        self.segments = [begin for begin in self.segments if begin < first]
