"""The WAL of a simulated node, and the file system that holds it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from zkv.core.disk_room import Room, Thresholds
from zkv.core.node.entries.stored import WalLocation
from zkv.core.node.node import Node

EMPTY_APPEND: Final = b"\x90"
"""The placeholder for an append that compaction has removed."""
THRESHOLDS: Final = Thresholds(copies_bytes=10_000, writes_bytes=8000, backfills_bytes=1000, deletes_bytes=800)
"""The rule for room, at the scale of the simulator's data."""


class SimDisk(list[bytes]):
    """A node's WAL, as a list with the records of each append. Compaction does not change the indexes."""

    def __init__(self) -> None:
        super().__init__()
        self.segments: list[int] = []
        """The index at which each segment starts. The first item of a segment is its header."""
        self.is_failing = False
        """Whether writes and syncs fail."""
        self.slowness = 1.0
        """The factor by which they take longer than usual."""
        self.stalls_until_ms = 0.0
        """No sync ends before this true time."""
        self.stalls_writes = False
        """Whether that also holds for writes, as while a file system commits its journal."""
        self.is_marked = False
        """Whether the WAL is marked as incomplete, by `zkv admin recover` or by a node of zkv 0.8."""
        self.is_restored = False
        """Whether this is a copy that has replaced its original, and no node has started on it yet."""
        self.is_copy = False
        """Whether this is a copy that nobody has adopted, and no node has started on it yet."""
        self.retired: dict[int, bytes] = {}
        """The appends that a restart does not replay, but that stale copies needed when they were retired."""

    def replay(self, core: Node, now_ms: float, *, is_torn: bool) -> None:
        """Recover a new core from this disk. `is_torn` means that a power failure may have lost the last appends."""
        core.wal.recover(
            [(place, 0, records) for place, records in enumerate(self)],
            now_ms,
            newest=next(((place, self[place]) for place in reversed(self.segments)), None),
            is_copy=self.is_copy,
            is_restored=self.is_restored,
            whole=not (is_torn or self.is_restored or self.is_marked),
            is_incomplete=self.is_marked,
            read=self.read_value,
        )

    def size(self) -> int:
        """Return the space that the WAL and its stale copies take."""
        return sum(map(len, self[self.segments[0] if self.segments else 0 :])) + sum(map(len, self.retired.values()))

    def roll(self, header: bytes) -> None:
        """Start a new segment."""
        self.segments.append(len(self))
        self.append(header)

    def delete_retired(self, held: Collection[range]) -> None:
        """Delete the retired appends that are no longer `held`."""
        self.retired = {at: body for at, body in self.retired.items() if any(at in numbers for numbers in held)}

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
        copy.is_marked = self.is_marked
        return copy

    def lose(self, first: int) -> None:
        """Discard the appends from index `first` on."""
        del self[first:]
        self.segments = [begin for begin in self.segments if begin < first]


class Volume:
    """A file system of a fixed size, which holds the WALs of some nodes and the files of another program."""

    def __init__(self, size: int, drives: Mapping[str, SimDisk], names: Iterable[str], reserve_bytes: int = 0) -> None:
        self._size = size
        self._drives = drives
        self._reserve_bytes = reserve_bytes
        self._reserves = dict.fromkeys(names, reserve_bytes)
        """Node name -> what is left of its reserve."""
        self._foreign_bytes = 0

    def free_bytes(self) -> int:
        """Return the free space."""
        used_bytes = sum(self._drives[name].size() for name in self._reserves if name in self._drives)
        return max(0, self._size - self._foreign_bytes - used_bytes - sum(self._reserves.values()))

    def fill(self, leave_bytes: int = 0) -> None:
        """Let the other program take the free space, except `leave_bytes`."""
        self._foreign_bytes += max(0, self.free_bytes() - leave_bytes)

    def free(self) -> None:
        """Delete the files of the other program."""
        self._foreign_bytes = 0

    def room(self, name: str) -> Room:
        """Refill the reserve of a node, and return what the free space allows it to do."""
        free_bytes = self.free_bytes()
        added_bytes = min(free_bytes, self._reserve_bytes - self._reserves[name])
        self._reserves[name] += added_bytes
        return THRESHOLDS.room(free_bytes - added_bytes, self._reserves[name])

    def take(self, name: str, size: int) -> bool:
        """Return whether a node can append `size` bytes, and release as much of its reserve as that needs."""
        lacking_bytes = max(0, size - self.free_bytes())
        fits = lacking_bytes <= self._reserves[name]
        if fits:
            self._reserves[name] -= lacking_bytes
        return fits
