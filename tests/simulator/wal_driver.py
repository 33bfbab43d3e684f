"""Keep the WAL of a simulated node, as `zkv.runtime.wal` does for a real one."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final, Protocol

from tests.simulator.disk import SimDisk, Volume
from tests.simulator.network import VirtualClock
from zkv.core.disk_room import FAILED, FULL, NOT_DURABLE, PAUSED, REWRITING, Room
from zkv.core.node.events import DiskReport
from zkv.core.node.storage.wal_records import entries_in
from zkv.core.node.wal.port import WalPort

MAX_LOST_APPENDS: Final = 30
"""The most WAL appends that a power failure can lose."""
ROLL_RATE: Final = 0.02
"""Probability that a new WAL segment starts after an append."""
READ_MS: Final = (0.05, 20.0)
"""Range of the time that a disk takes to read a value or to sync."""
IN_PLACE_SHARE: Final = 0.7
"""The fraction of rewrites on a disk of limited size that make no second copy, although there is room for one."""


class DiskEnvironment(Protocol):
    """What a WAL needs from the simulated cluster."""

    clock: VirtualClock
    counters: Counter[str]
    disk_rng: random.Random
    volumes: dict[str, Volume]


class WalDriver:
    """Appends, compacts and repairs the WAL of one node process, which has just replayed it."""

    def __init__(self, sim: DiskEnvironment, name: str, port: WalPort, drive: SimDisk) -> None:
        self._sim = sim
        self._name = name
        self._port = port
        self._drive = drive
        self.trouble = FAILED if drive.is_marked else ""
        self.logged = dict(port.state.storage.store.positions)
        """The position of each shard when the WAL last had all of the node's data."""
        self._compacted = 0
        """How many appends of the oldest segment have been compacted."""
        self._droppable_at = 0
        """The length of the WAL at which the oldest segment can be dropped safely."""
        self._rewriting: Iterator[None] | None = None
        self._loader: Iterator[None] | None = None
        self._held_until: dict[range, int] = {}
        """The segments of each stale copy -> the length of the WAL when the node last had that copy."""
        self._synced_appends = 0
        self.is_closed = False
        drive.roll(port.segment_header())
        port.on_segments_dropped(drive.segments[0])
        self.synced = len(drive)
        """Number of WAL appends that have been synced."""

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow at once."""
        return self._loader is not None or self._rewriting is not None

    def report(self) -> DiskReport:
        """Return the condition of the WAL, for the next step."""
        room = self._room()
        return DiskReport(
            self.trouble or (FULL if room.is_full else ""),
            room.is_full,
            self._drive.is_marked,
            self._synced_appends,
            is_short=room.is_short,
            backfill_bytes=room.backfill_bytes,
        )

    def _room(self) -> Room:
        volume = self._sim.volumes.get(self._name)
        return Room() if volume is None else volume.room(self._name)

    def _take_room(self, size: int) -> bool:
        volume = self._sim.volumes.get(self._name)
        return volume is None or volume.take(self._name, size)

    def append_step(self, records: bytes | None) -> None:
        """Append the records of a step."""
        port = self._port
        drive = self._drive
        rng = self._sim.disk_rng
        if self._append(records):
            if port.take_sync_request():
                self._sim.clock.after(rng.uniform(*READ_MS), partial(self._sync, len(drive), port.state.wal.appends))
            if rng.random() < ROLL_RATE:
                self._roll()
        self._held_until.update(dict.fromkeys(port.held_segments(), len(drive)))

    def run_upkeep(self) -> None:
        """Advance the work in the background: loads, rewrites and compaction."""
        port = self._port
        drive = self._drive
        if self.trouble != PAUSED:
            self._load()
        if drive.is_failing or self.trouble == PAUSED:
            return
        if self.trouble:
            self._advance_rewrite()
            return
        if port.needs_header and not port.state.wal.disk.is_full:
            self._roll()
        if not port.recovered.is_incomplete or not port.recovered.shards:
            drive.is_marked = False
        if len(drive.segments) > 1:
            self._compact()
        if port.state.wal.disk.is_short and drive.retired and not port.state.wal.records:
            self._sync(len(drive), port.state.wal.appends)
            drive.delete_retired(port.held_segments())

    def _append(self, records: bytes | None) -> bool:
        """Append records, keep them for later, or drop them. Return whether they were appended."""
        port = self._port
        drive = self._drive
        if not records:
            return False
        has_failed = drive.is_failing or self.trouble == FAILED or port.is_excused
        if not has_failed and self._take_room(len(records)):
            drive.append(records)
            port.on_appended((len(drive) - 1, 0))
            if self.trouble != REWRITING:
                self._sim.counters["paused WALs resumed"] += self.trouble == PAUSED
                self.trouble = ""
                self.logged = dict(port.state.storage.store.positions)
            return True
        if has_failed or self.trouble == REWRITING:
            self._sim.counters["paused WALs excused"] += port.is_excused
            port.on_appended(None)
            self.trouble = FAILED
            self._rewriting = None
            drive.is_marked |= drive.takes_mark
        else:
            port.put_back()
            self.trouble = PAUSED
        port.on_failure(self.report())
        return False

    def _roll(self) -> bool:
        """Start a new segment if there is room for its header, and return whether there was."""
        header = self._port.segment_header()
        has_room = self._take_room(len(header))
        if has_room:
            self._drive.roll(header)
        return has_room

    def _sync(self, upto: int, appends: int) -> None:
        """Complete a sync of the first `upto` appends."""
        if not self.is_closed and self.trouble not in NOT_DURABLE:
            self.synced = max(self.synced, upto)
            self._synced_appends = max(self._synced_appends, appends)

    def _retire(self, end: int) -> None:
        """Drop the appends before `end`, but keep the stale copies that a power failure could bring back."""
        safe = max(self.synced, len(self._drive) - MAX_LOST_APPENDS)
        self._drive.retire(end, [numbers for numbers, length in self._held_until.items() if length >= safe])
        self._port.on_segments_dropped(end)
        self._compacted = 0

    def _load(self) -> None:
        """Advance the load of adopted copies."""
        self._loader = self._loader or self._port.load_from_segments(self._drive.read_segments, self._drive.read_value)
        if self._loader is not None:
            if next(self._loader, True):
                self._loader = None
            self._append(self._port.take_records())

    def _compact(self) -> None:
        """Compact one append of the oldest segment, or drop that segment once it is no longer needed."""
        drive = self._drive
        begin, end = drive.segments[:2]
        if begin + self._compacted < end:
            old = drive[begin + self._compacted]
            if self._take_room(len(old)):
                for entries in entries_in([old]):
                    self._port.compact(entries)
                self._compacted += 1
                self._droppable_at = len(drive) + 1 + MAX_LOST_APPENDS
        elif len(drive) >= self._droppable_at:
            self._retire(end)
            self._sim.counters["segments dropped"] += 1

    def _advance_rewrite(self) -> None:
        drive = self._drive
        room = self._room()
        if self._rewriting is None:
            if room.backfill_bytes == 0 or not self._roll():
                return
            in_place = self._name in self._sim.volumes and (
                room.is_short or self._sim.disk_rng.random() < IN_PLACE_SHARE
            )
            self._port.on_rewrite_started(len(drive) - 1)
            rewriting = self._rewrite(in_place=in_place)
            self.trouble = REWRITING
            self._rewriting = rewriting
            drive.is_marked = True
        next(self._rewriting, None)
        self._append(self._port.take_records())

    def _rewrite(self, *, in_place: bool) -> Iterator[None]:
        """Replace all segments but the newest, and declare the WAL healthy."""
        port = self._port
        drive = self._drive
        first = self._drive.segments[-1]
        while in_place and drive.segments[0] < first:
            begin, end = drive.segments[:2]
            for entries in entries_in(drive[begin:end]):
                port.compact(entries)
                yield
            self.synced = len(drive)
            self._retire(end)
        yield from port.add_unlogged() if in_place else port.rewrite()
        self._retire(first)
        self.trouble = ""
        self._rewriting = None
        self.logged = dict(port.state.storage.store.positions)
        self._sync(len(drive), port.state.wal.appends)
        self._sim.counters["WALs repaired in place"] += in_place
