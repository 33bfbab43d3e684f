"""Keep the WAL of a simulated node, as `zkv.runtime.wal` does for a real one.

An append takes a *round*: some time passes before it is written, and more before it is synced. The node goes on
meanwhile, and its further records wait in the core. A crash loses what is not written, and a power failure also what
is not synced. After an error of the disk, the node exits.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from tests.simulator.disk import SimDisk, Volume
from tests.simulator.network import VirtualClock
from zkv.core.disk_room import FULL, HUNG, PAUSED, Room
from zkv.core.node.environment.events import DiskReport, Logged
from zkv.core.node.storage.wal_records import entries_in
from zkv.core.node.wal.port import Append, WalPort

MAX_LOST_APPENDS: Final = 30
"""The most WAL appends that a power failure can lose."""
ROLL_RATE: Final = 0.02
"""Probability that a new WAL segment starts after an append."""
READ_MS: Final = (0.05, 20.0)
"""Range of the time that a disk takes to read a value or to sync."""
WRITE_MS: Final = (0.01, 0.1)
SYNC_MS: Final = (0.02, 0.4)
"""Ranges of the time that a disk usually takes for the two halves of a round."""
HUNG_MS: Final = 250.0
"""A round that takes this long is reported as hung. It is shorter than in production, as the runs are."""
RETRY_MS: Final = 10.0
"""The shortest interval between the attempts of a paused append."""


class DiskEnvironment(Protocol):
    """What a WAL needs from the simulated cluster."""

    clock: VirtualClock
    counters: Counter[str]
    disk_rng: random.Random
    durability: str
    volumes: dict[str, Volume]


@dataclass
class Round:
    """An append on its way to the disk."""

    append: Append
    number: int
    positions: dict[int, int]
    """The position of each shard after these records."""
    header: bytes | None
    """The header of the segment that is started after them."""
    needs_sync: bool
    began_ms: float = 0.0
    place: int | None = None
    """Its index on the disk, once it has been written."""
    has_failed: bool = False
    has_ended: bool = False


class WalDriver:
    """Appends to and compacts the WAL of one node process, which has just replayed it."""

    def __init__(
        self, sim: DiskEnvironment, name: str, port: WalPort, drive: SimDisk, wake: Callable[[], None]
    ) -> None:
        """`wake` schedules a step of the node, which must call `take_logged`."""
        self._wake = wake
        self._sim = sim
        self._name = name
        self._port = port
        self._drive = drive
        self.trouble = ""
        self._has_failed = False
        self._first_without_gaps = len(drive) if drive.is_marked else 0
        self.logged = dict(port.state.storage.store.positions)
        """The position of each shard up to which the WAL has been as durable as the durability demands."""
        self._round: Round | None = None
        self._logged_appends = self._reported_appends = 0
        self._compacted = 0
        """How many appends of the oldest segment have been compacted."""
        self._droppable_at = 0
        """The length of the WAL at which the oldest segment can be dropped safely."""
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
        return self._round is None and self._loader is not None

    @property
    def has_ended_round(self) -> bool:
        """Whether `take_logged` has a result to handle."""
        return self._round is not None and self._round.has_ended

    @property
    def has_logged_all(self) -> bool:
        """Whether no record of the node waits for the disk."""
        return self._round is None and not self._port.state.wal.records and not self.trouble

    @property
    def must_exit(self) -> bool:
        """Whether the runtime would raise `DiskFailed`."""
        return self._has_failed or self._port.is_disqualified

    def report(self) -> DiskReport:
        """Return the condition of the WAL, for the next step."""
        room = self._room()
        trouble = self.trouble
        if not trouble and self._is_hung():
            trouble = HUNG
        if not trouble and room.is_full:
            trouble = FULL
        return DiskReport(
            trouble, room.is_full, self._synced_appends, is_short=room.is_short, backfill_bytes=room.backfill_bytes
        )

    def _is_hung(self) -> bool:
        return self._round is not None and self._sim.clock.now_ms >= self._round.began_ms + HUNG_MS

    def _room(self) -> Room:
        volume = self._sim.volumes.get(self._name)
        return Room() if volume is None else volume.room(self._name)

    def _take_room(self, size: int) -> bool:
        volume = self._sim.volumes.get(self._name)
        return volume is None or volume.take(self._name, size)

    def append_step(self) -> None:
        """Start a round with the node's records unless one is in progress."""
        port = self._port
        self._held_until.update(dict.fromkeys(port.held_segments(), len(self._drive) + 2))
        append = port.take_append() if self._round is None else None
        if append is None:
            return
        must_roll = port.needs_header and not port.state.wal.disk.is_full
        header = port.segment_header() if must_roll or self._sim.disk_rng.random() < ROLL_RATE else None
        positions = dict(port.state.storage.store.positions)
        self._round = Round(append, port.state.wal.appends, positions, header, port.take_sync_request())
        self._start(self._round)

    def _start(self, round: Round) -> None:
        round.began_ms = self._sim.clock.now_ms
        round.has_ended = False
        self._after(WRITE_MS, round, self._write, may_stall=self._drive.stalls_writes)

    def _after(
        self, range_ms: tuple[float, float], round: Round, half: Callable[[Round], None], *, may_stall: bool
    ) -> None:
        """Schedule one half of a round."""
        clock = self._sim.clock

        def run() -> None:
            if self.is_closed or round is not self._round:
                return
            if may_stall and clock.now_ms < self._drive.stalls_until_ms:
                clock.after(min(HUNG_MS, self._drive.stalls_until_ms - clock.now_ms) + WRITE_MS[0], run)
            else:
                half(round)

        clock.after(self._sim.disk_rng.uniform(*range_ms) * self._drive.slowness, run)

    def _write(self, round: Round) -> None:
        drive = self._drive
        round.has_failed = drive.is_failing
        if round.has_failed or not self._take_room(len(round.append.body)):
            self._end(round)
            return
        round.place = len(drive)
        drive.append(round.append.body)
        if round.header is not None:
            self._roll(round.header)
        if self._sim.durability == "disk":
            self._after(SYNC_MS, round, self._sync_round, may_stall=True)
            return
        if round.needs_sync:
            self._sim.clock.after(self._sim.disk_rng.uniform(*READ_MS), partial(self._sync, len(drive), round.number))
        self._end(round)

    def _sync_round(self, round: Round) -> None:
        drive = self._drive
        assert round.place is not None
        round.has_failed = drive.is_failing
        if round.has_failed:
            if self._sim.disk_rng.random() < 0.5:  # otherwise the kernel keeps the pages, and a start writes them again
                drive.lose(round.place)
            self._sim.counters["failed syncs"] += 1
        else:
            self.synced = len(drive)
            self._sync(len(drive), round.number)
        self._end(round)

    def _end(self, round: Round) -> None:
        round.has_ended = True
        self._wake()

    def take_logged(self) -> Logged | None:
        """Handle the end of a round. Return the event for the core if more appends have been logged."""
        round = self._round
        if round is not None and round.has_ended:
            self._finish(round)
        if self._logged_appends == self._reported_appends:
            return None
        self._reported_appends = self._logged_appends
        return Logged(self._logged_appends)

    def _finish(self, round: Round) -> None:
        if round.has_failed:
            self._has_failed = True
        elif round.place is None:
            self.trouble = PAUSED
        else:
            self._round = None
            self._port.on_appended(round.append, (round.place, 0))
            self._sim.counters["paused WALs resumed"] += self.trouble == PAUSED
            self.trouble = ""
            self._record_logged(round.number, round.positions)

    def _record_logged(self, appends: int, positions: dict[int, int]) -> None:
        self._logged_appends = appends
        self.logged |= {
            shard: position for shard, position in positions.items() if position > self.logged.get(shard, 0)
        }

    def run_upkeep(self) -> None:
        """Advance the work in the background: loads and compaction."""
        port = self._port
        drive = self._drive
        round = self._round
        if self.trouble == PAUSED:
            if round is not None and round.has_ended and self._sim.clock.now_ms >= round.began_ms + RETRY_MS:
                self._start(round)
            return
        self._load()
        if drive.is_failing:
            return
        if port.needs_header and not port.state.wal.disk.is_full and self.has_logged_all:
            self._roll(port.segment_header())
        if drive.is_marked and self.has_logged_all:
            self._remove_gaps()
        if len(drive.segments) > 1:
            self._compact()
        if port.state.wal.disk.is_short and drive.retired and self.has_logged_all:
            self._sync(len(drive), port.state.wal.appends)
            drive.delete_retired(port.held_segments())

    def _remove_gaps(self) -> None:
        """Retire the oldest segment of a marked WAL as soon as it is compacted, and at last remove the mark."""
        drive = self._drive
        self._sync(len(drive), self._port.state.wal.appends)
        if drive.segments[0] < self._first_without_gaps:
            self._droppable_at = 0
        elif not self._port.recovered.shards:
            drive.is_marked = False

    def _roll(self, header: bytes) -> None:
        """Start a new segment if there is room for its header."""
        if self._take_room(len(header)):
            self._drive.roll(header)

    def _sync(self, upto: int, appends: int) -> None:
        """Complete a sync of the first `upto` appends."""
        if not self.is_closed:
            self.synced = max(self.synced, upto)
            self._synced_appends = max(self._synced_appends, appends)

    def _retire(self, end: int) -> None:
        """Drop the appends before `end`, but keep the stale copies that a power failure could bring back."""
        self._held_until.update(dict.fromkeys(self._port.held_segments(), len(self._drive) + 2))
        safe = max(self.synced, len(self._drive) - MAX_LOST_APPENDS)
        self._drive.retire(end, [numbers for numbers, length in self._held_until.items() if length >= safe])
        self._port.on_segments_dropped(end)
        self._compacted = 0

    def _load(self) -> None:
        """Advance the load of adopted copies."""
        self._loader = self._loader or self._port.load_from_segments(self._drive.read_segments, self._drive.read_value)
        if self._loader is not None and next(self._loader, True):
            self._loader = None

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
                self._droppable_at = len(drive) + 3 + MAX_LOST_APPENDS  # a round with a header may come first
        elif len(drive) >= self._droppable_at and not self._port.has_unended_copies:
            self._retire(end)
            self._sim.counters["segments dropped"] += 1
