"""Append a node's records to its WAL and keep that usable: compact it, and pause it on a full disk.

If an append finds no room, the WAL is *paused*. If the disk does not answer, it is *hung*. The records then wait in
memory, and nothing commits until they have been appended. After an I/O error, the methods raise DiskFailed, and the
node exits (SAFETY 70). Adopted stale copies are loaded between steps too (SAFETY 67).

This module runs in the event loop. It leaves every write and sync to `zkv.runtime.wal.write_queue`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from enum import Enum, auto
from functools import partial
from typing import Final

from zkv.core.disk_room import FULL, HUNG, MIB, PAUSED
from zkv.core.node.environment.events import DiskReport, Logged
from zkv.core.node.wal.port import WalPort
from zkv.errors import ZkvError
from zkv.runtime.files.disk_thread import DiskThread
from zkv.runtime.wal.compaction import QUEUED_BYTES, Compactor
from zkv.runtime.wal.final_rewrite import rewrite_if_small
from zkv.runtime.wal.segments import UNREADABLE, WalDamaged, read_location, read_segments
from zkv.runtime.wal.write_queue import WriteQueue
from zkv.runtime.wal.writer import WalWriter

logger = logging.getLogger("zkv.node")

LOAD_STEP_S: Final = 0.02
"""Time per step for loading adopted copies. It is long, because their shards are unavailable and clients retry."""
POLL_MS: Final = 50.0
"""Interval at which a node that waits for room looks for it."""
LARGE_STEP_BYTES: Final = 256 * 1024
"""A step with this much input may be, or continue, a write that is larger than the reserve."""
BORROW_AFTER_MS: Final = 4000.0
"""How long a paused node waits for room before its appends also use the reserve for compaction."""
HUNG_MS: Final = 2000.0
"""A WAL is hung when one round of its writes has taken this long."""
BACKLOG_BYTES: Final = 256 * MIB
"""A node exits if its WAL is paused and more than this waits in memory. It checks that every `BACKLOG_CHECK_MS`."""
BACKLOG_CHECK_MS: Final = 10_000.0


class State(Enum):
    """What becomes of the node's appends. No state follows an error, because the node exits."""

    LOGGING = auto()
    """They are written, if necessary into the reserve for appends."""
    PAUSED = auto()
    """One has found no room, and is repeated when there seems to be some. The later ones wait."""
    BORROWING = auto()
    """As `LOGGING`, but they may also use the reserve for compaction."""
    PAUSED_BORROWING = auto()
    """As `PAUSED`, but they may also use that reserve."""


class Change(Enum):
    """What can end a `State`."""

    REFUSED = auto()
    """An append has found no room."""
    APPENDED = auto()
    """That append has been written."""
    WAITED = auto()
    """The WAL has been paused for `BORROW_AFTER_MS`."""
    FREED = auto()
    """The disk is not full."""


TRANSITIONS: Final = {
    (State.LOGGING, Change.REFUSED): State.PAUSED,
    (State.PAUSED, Change.APPENDED): State.LOGGING,
    (State.PAUSED, Change.WAITED): State.PAUSED_BORROWING,
    (State.PAUSED_BORROWING, Change.APPENDED): State.BORROWING,
    (State.BORROWING, Change.REFUSED): State.PAUSED_BORROWING,
    (State.BORROWING, Change.FREED): State.LOGGING,
}
"""The next state. A change that is not listed leaves the state as it is."""
_PAUSED_STATES: Final = (State.PAUSED, State.PAUSED_BORROWING)
_BORROWING_STATES: Final = (State.BORROWING, State.PAUSED_BORROWING)


class Maintenance:
    """Appends to the WAL of one node, compacts it, and reports its health to the core."""

    def __init__(self, wal: WalWriter, node: WalPort, thread: DiskThread | None = None) -> None:
        """The caller must call `on_round_ended` when the `thread` is done. Without one, each write blocks."""
        self._wal = wal
        self._node = node
        self.queue = WriteQueue(wal, node, thread)
        self.compactor = Compactor(wal, node, self.queue)
        self.state = State.LOGGING
        """Only `_apply` changes it."""
        self._written_bytes = 0
        """The size of the core's records since the last `step`."""
        self._paused_ms = self._attempt_ms = 0.0
        """When the WAL was paused, and when an append last found no room."""
        self._logged_appends = 0
        """The number in the last `Logged` event."""
        self._loader: Iterator[None] | None = None
        self._readers = partial(read_segments, wal.path), partial(read_location, wal.path)
        self._now_ms = 0.0
        """The time of the last `report` or `step`."""
        self._report = DiskReport()

    @property
    def _is_paused(self) -> bool:
        return self.state in _PAUSED_STATES

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow without a wait."""
        if self._is_paused or self.queue.is_awaited:
            return False
        return self._may_load() or self.compactor.is_busy

    @property
    def is_waiting(self) -> bool:
        """Whether some work waits for room, so that the next step should follow within `POLL_MS`."""
        return self._is_paused or self.compactor.is_waiting

    @property
    def has_written(self) -> bool:
        """Whether the core has produced records since the last `step`."""
        return self._written_bytes > 0

    def append_step(self) -> None:
        """Have the records of a step appended. They stay in the core while earlier ones are being written."""
        queue = self.queue
        if not queue.is_running:
            self._written_bytes += self._append()
            queue.start()

    def on_round_ended(self) -> None:
        """Take the results of the writing thread. `append_step` or `step` starts its next round."""
        self.queue.finish()
        self._review()

    def take_logged(self) -> Logged | None:
        """Return the event for the core if more appends have been logged since the last call."""
        appends = self._wal.logged_appends
        if appends == self._logged_appends:
            return None
        self._logged_appends = appends
        return Logged(appends)

    def _append(self) -> int:
        """Queue the node's records unless the WAL is paused, and return their size."""
        return 0 if self._is_paused else self.queue.append()

    def _apply(self, change: Change) -> None:
        """Enter the state that `TRANSITIONS` gives for a change, if there is one."""
        state = TRANSITIONS.get((self.state, change))
        if state is None:
            return
        self.state = state
        self.queue.uses_both_reserves = state in _BORROWING_STATES
        if change is Change.REFUSED:
            self._paused_ms = self._attempt_ms = self._now_ms
            logger.warning("the disk of %s has no space left: the node waits for some", self._wal.path)
            self.compactor.abandon()

    def _review(self) -> None:
        """Follow what the writer has found: a lack of room, its end, or an error. Raises DiskFailed."""
        queue = self.queue
        if queue.lacking_bytes:
            self._apply(Change.REFUSED)
            if queue.bytes > BACKLOG_BYTES:
                self._wal.fail("the disk is full")
        elif self._is_paused:
            self._apply(Change.APPENDED)
        self._wal.raise_if_failed()

    def _resume(self) -> None:
        """Repeat the append that waits if there seems to be room."""
        queue = self.queue
        waited_ms = self._now_ms - self._attempt_ms
        if self._now_ms >= self._paused_ms + BORROW_AFTER_MS:
            self._apply(Change.WAITED)
        if waited_ms < POLL_MS:
            return
        fits = self._wal.has_room(queue.lacking_bytes, both_reserves=queue.uses_both_reserves)
        if fits or waited_ms >= BACKLOG_CHECK_MS:
            self._attempt_ms = self._now_ms
            self._written_bytes += queue.append()
            queue.resume()

    def _is_hung(self) -> bool:
        """Return whether the disk does not answer. The watchdog must agree, as the process may have been paused."""
        watchdog = self._wal.watchdog
        return watchdog.slow_ms >= HUNG_MS and self._now_ms - watchdog.writes.began_ms >= HUNG_MS

    def _trouble(self) -> str:
        if self._is_paused:
            return PAUSED
        if self._is_hung():
            return HUNG
        return FULL if self._wal.room.is_full else ""

    def finish(self) -> None:
        """Write what is left, and drop the history from a small, healthy WAL. Call this after the node's last step."""
        self._write_all()
        if not self._is_paused and not self._wal.has_gaps:
            rewrite_if_small(self._wal, self._node)

    def _write_all(self) -> None:
        """Wait until the node's records have been written, as far as the disk takes them."""
        self.append_step()
        while self.queue.is_running:
            self.on_round_ended()
            self.append_step()
        self._review()

    def expect(self, size: int) -> None:
        """Measure the free space before a step whose frames have this size, if they could exhaust the reserve."""
        if size >= LARGE_STEP_BYTES:
            self._wal.update_room()

    def report(self, now_ms: float) -> DiskReport:
        """Return the condition of the WAL for the node. Call this before each step."""
        wal = self._wal
        room = self._wal.room
        self._now_ms = now_ms
        self._review()
        trouble = self._trouble()
        if trouble == FULL and self._report.trouble != FULL:
            logger.warning("the disk of %s is full: writes are refused until there is space", wal.path)
        fields = (
            trouble,
            room.is_full,
            wal.synced_appends,
            self.compactor.is_behind,
            wal.watchdog.slow_ms,
            room.is_short,
            room.backfill_bytes,
            room.delays_deletes and self.compactor.is_awaited,
        )
        if fields != self._report:  # this runs before every reply, and the fields rarely change
            self._report = DiskReport(*fields)
        return self._report

    def step(self, now_ms: float) -> None:
        """Do a bounded amount of work. Called after a step of the core."""
        self._now_ms = now_ms
        if self._node.is_disqualified:
            self._wal.fail("the disk was full or did not answer, and the manager has given it up")
        self._review()
        self._do_upkeep()
        self.queue.start()

    def _do_upkeep(self) -> None:
        wal = self._wal
        node = self._node
        queue = self.queue
        written_bytes = self._written_bytes
        self._written_bytes = 0
        if not wal.room.is_full:
            self._apply(Change.FREED)
        self._loader = self._loader or node.load_from_segments(*self._readers)
        if self._may_load():
            written_bytes += self._load()
        queue.hold_segments()
        if self._is_paused:
            self._resume()
            return
        if node.reads_values and not wal.segments.is_pinned:
            queue.call(wal.segments.pin)
        if wal.is_copy and not node.recovered.inherited:
            queue.call(wal.unmark_copy)
        if node.needs_header and not wal.room.is_full:
            queue.roll()
            return
        if wal.is_incomplete and self._is_complete():
            queue.call(wal.mark_complete)
        try:
            self.compactor.step(written_bytes, self._now_ms)
        except WalDamaged as error:
            wal.fail(str(error))
            wal.raise_if_failed()

    def _is_complete(self) -> bool:
        """Return whether nothing is left of an incomplete WAL: no segment, and no shard that was recovered from it."""
        return not self._wal.has_gaps and not self._node.recovered.shards

    def _may_load(self) -> bool:
        """Return whether adopted copies wait to be loaded, and the disk can take more of them."""
        if self._loader is None or self._is_paused:
            return False
        return self._wal.room.backfill_bytes != 0 and self.queue.bytes < QUEUED_BYTES

    def _load(self) -> int:
        """Continue to load adopted copies, and return the bytes appended. Raises ZkvError if they are unreadable."""
        assert self._loader is not None
        until_s = time.monotonic() + LOAD_STEP_S
        try:
            for _ in self._loader:
                if time.monotonic() >= until_s:
                    break
            else:
                self._loader = None
        except UNREADABLE as error:
            self._node.on_load_failed()
            self._write_all()
            raise ZkvError(
                f"cannot load the adopted copies from {self._wal.path}: {error}. Restart the node, and adopt either "
                "the copies of another node or what is readable of these"
            ) from error
        return self._append()
