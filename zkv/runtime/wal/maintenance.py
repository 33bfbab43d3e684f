"""Append a node's records to its WAL and keep that usable: compact it, pause it on a full disk, and repair it.

If an append finds no room, the WAL is *paused*. If the disk does not answer, it is *hung*. The records then wait in
memory, and nothing commits until they have been appended. If the manager excuses the node meanwhile, or after an I/O
error, the WAL has *failed*, and records are dropped (SAFETY 70).

A rewrite then starts a new segment and appends every entry again. Without room for such a second copy, it compacts the
old segments one by one, and adds the entries that they lack. It runs for a few milliseconds per step, interleaved with
the records of new writes. The directory is marked as incomplete until the whole rewrite is on disk (SAFETY 35).
Adopted stale copies are loaded between steps too (SAFETY 67).

This module runs in the event loop. It leaves every write and sync to `zkv.runtime.wal.write_queue`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from zkv.core.backoff import doubled
from zkv.core.disk_room import FAILED, FULL, HUNG, LEAVE_FREE, MIB, NOT_DURABLE, PAUSED, REWRITING
from zkv.core.node.environment.events import DiskReport, Logged
from zkv.core.node.wal.port import WalPort
from zkv.errors import UsageError, ZkvError
from zkv.runtime.files.disk_thread import DiskThread
from zkv.runtime.wal import writer
from zkv.runtime.wal.compaction import QUEUED_BYTES, STEP_S, Compactor
from zkv.runtime.wal.final_rewrite import rewrite_if_small
from zkv.runtime.wal.segments import UNREADABLE, WalDamaged, read_location, read_segments, segment_files
from zkv.runtime.wal.space import APPEND_RESERVE_BYTES
from zkv.runtime.wal.write_queue import WriteQueue
from zkv.runtime.wal.writer import WalWriter

logger = logging.getLogger("zkv.node")

LOAD_STEP_S: Final = 0.02
"""Time per step for loading adopted copies. It is long, because their shards are unavailable and clients retry."""
RETRY_MS: Final = 1000.0
"""Backoff between a failure and the next attempt to rewrite."""
RETRY_MAX_MS: Final = 30_000.0
"""The backoff doubles up to this limit while rewrites start and then fail."""
POLL_MS: Final = 50.0
"""Interval at which a node that waits for room looks for it."""
LARGE_STEP_BYTES: Final = 256 * 1024
"""A step with this much input may be, or continue, a write that is larger than the reserve."""
EXCUSE_MS: Final = 4000.0
"""How long a paused node waits to be excused before its appends also use the reserve for compaction."""
HUNG_MS: Final = 2000.0
"""A WAL is hung when one round of its writes has taken this long."""
BACKLOG_BYTES: Final = 256 * MIB
"""A paused WAL fails if more than this waits in memory. The size is checked every `BACKLOG_CHECK_MS`."""
BACKLOG_CHECK_MS: Final = 10_000.0


class Maintenance:
    """Compacts and repairs the WAL of one node, and reports its health to the core."""

    def __init__(self, wal: WalWriter, node: WalPort, thread: DiskThread | None = None) -> None:
        """The caller must call `on_round_ended` when the `thread` is done. Without one, each write blocks."""
        self._wal = wal
        self._node = node
        self.queue = WriteQueue(wal, node, thread)
        self.compactor = Compactor(wal, node, self.queue)
        self._trouble = FAILED if wal.is_incomplete else ""
        """PAUSED, FAILED, REWRITING, or empty. A WAL that was replayed with gaps starts as FAILED."""
        self._written_bytes = 0
        """The size of the core's records since the last `step`."""
        self._paused_ms = self._attempt_ms = 0.0
        """When the WAL was paused, and when an append last found no room."""
        self._is_starting = False
        """Whether the start of a rewrite is queued. The WAL still counts as failed, but its records are kept."""
        self._start_error = ""
        """Why the last rewrite could not start. The writing thread sets this."""
        self._logged_appends = 0
        """The number in the last `Logged` event."""
        self._is_damaged = False
        """Whether an old segment is unreadable, so that only a second copy repairs the WAL."""
        self._work: Iterator[None] | None = None
        self._loader: Iterator[None] | None = None
        self._readers = partial(read_segments, wal.path), partial(read_location, wal.path)
        self._retry_ms = float("-inf")
        self._pause_ms = RETRY_MS
        self._logged = ""
        self._now_ms = 0.0
        """The time of the last `report` or `step`."""
        self._report = DiskReport()

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow without a wait."""
        if self._trouble == PAUSED or self.queue.is_awaited:
            return False
        if self._may_load():
            return True
        if self._trouble:
            return self._work is not None and not self.compactor.is_waiting
        return self.compactor.is_busy

    @property
    def is_waiting(self) -> bool:
        """Whether some work waits for room, so that the next step should follow within `POLL_MS`."""
        return self._trouble == PAUSED or self.compactor.is_waiting

    @property
    def has_given_up(self) -> bool:
        """Whether the WAL has failed, and the next attempt to rewrite it is not due yet."""
        return self._trouble == FAILED and not self._is_starting and self._now_ms < self._retry_ms

    @property
    def has_written(self) -> bool:
        """Whether the core has produced records since the last `step`."""
        return self._written_bytes > 0

    @property
    def is_up_to_date(self) -> bool:
        """Whether the WAL contains every committed write that the node holds."""
        return self._trouble not in NOT_DURABLE and self._wal.failure is None

    def append_step(self) -> None:
        """Have the records of a step appended. They stay in the core while earlier ones are being written."""
        queue = self.queue
        if not queue.is_running or self._trouble == FAILED:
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
        """Queue the node's records and return their size, or drop them if the WAL has failed."""
        if self._trouble == PAUSED:
            return 0
        if self._trouble == FAILED and not self._is_starting:
            self.queue.drop_records()
            return 0
        return self.queue.append()

    def _review(self) -> None:
        """Follow what the writer has found: a failure, a lack of room, or the end of either."""
        wal = self._wal
        queue = self.queue
        if self._is_starting:
            if queue.is_awaited:
                return
            self._on_started()
        if queue.lacking_bytes and (self._trouble == REWRITING or queue.bytes > BACKLOG_BYTES):
            wal.fail("the disk is full")
        if wal.failure is not None:
            if self._trouble != FAILED:
                self._on_failed()
        elif queue.lacking_bytes and not self._trouble:
            self._pause()
        elif self._trouble == PAUSED and not queue.lacking_bytes:
            self._trouble = ""

    def _on_failed(self) -> None:
        wal = self._wal
        self._trouble = FAILED
        self._is_starting = False
        self._work = None
        self._retry_ms = self._now_ms + self._pause_ms
        self.compactor.abandon()
        self.queue.drop_all()
        self.queue.call(wal.mark_incomplete)
        self.queue.start()
        self._warn(f"cannot write the WAL in {wal.path}: {wal.failure}. Its writes now need the disks of other nodes")

    def _pause(self) -> None:
        """Wait for the room that an append lacks."""
        self._trouble = PAUSED
        self._paused_ms = self._attempt_ms = self._now_ms
        logger.warning("the disk of %s has no space left: the node waits for some", self._wal.path)
        self.compactor.abandon()

    def _resume(self) -> None:
        """Repeat the append that waits if there seems to be room."""
        queue = self.queue
        waited_ms = self._now_ms - self._attempt_ms
        if self._now_ms >= self._paused_ms + EXCUSE_MS:
            queue.uses_both_reserves = True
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

    def _give_up_waiting(self) -> None:
        """Fail a paused or hung WAL that no commit waits for, so that its records do not pile up in memory."""
        is_hung = self._is_hung()
        if self._trouble == PAUSED and self._node.is_excused:
            self._wal.fail("the disk is full")
        elif is_hung and (self._node.is_excused or self._trouble == REWRITING or self._is_starting):
            self._wal.fail("the disk does not answer")
        else:
            return
        self._on_failed()

    def retry_now(self, now_ms: float) -> None:
        """Start rewriting a failed WAL without waiting for the backoff, as soon as the writing thread is free."""
        self.report(now_ms)
        self._retry_ms = now_ms
        self.step(now_ms)

    def finish(self) -> None:
        """Write what is left, and drop the history from a small, healthy WAL. Call this after the node's last step."""
        self._write_all()
        if not self._trouble:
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
        trouble = self._trouble
        if not trouble and self._is_hung():
            trouble = HUNG
        if not trouble and room.is_full:
            trouble = FULL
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
        self._review()
        self._give_up_waiting()
        self._do_upkeep()
        self.queue.start()

    def _do_upkeep(self) -> None:
        wal = self._wal
        node = self._node
        queue = self.queue
        written_bytes = self._written_bytes
        self._written_bytes = 0
        if not wal.room.is_full:
            queue.uses_both_reserves = False
        self._loader = self._loader or node.load_from_segments(*self._readers)
        if self._may_load():
            written_bytes += self._load()
        if self._trouble == FAILED:
            if not (self._is_starting or queue.is_running):
                self._append()  # the records must be dropped before anything is queued
                queue.hold_segments()
                if self._now_ms >= self._retry_ms:
                    self._start()
            return
        queue.hold_segments()
        if self._trouble == PAUSED:
            self._resume()
            return
        if node.reads_values and not wal.segments.is_pinned:
            queue.call(wal.segments.pin)
        if wal.is_copy and not node.recovered.inherited:
            queue.call(wal.unmark_copy)
        if self._work is not None:
            self._continue_rewrite(self._work)
        elif node.needs_header and not wal.room.is_full:
            queue.roll()
        else:
            if not wal.room.is_full:
                self._pause_ms = RETRY_MS
            self._mark_complete()
            try:
                self.compactor.step(written_bytes, self._now_ms)
            except WalDamaged as error:
                wal.fail(str(error))

    def _continue_rewrite(self, work: Iterator[None]) -> None:
        wal = self._wal
        until_s = time.monotonic() + STEP_S
        for _ in work:
            is_blocked = self.compactor.is_waiting or self.queue.is_awaited or wal.failure is not None
            if is_blocked or time.monotonic() >= until_s:
                return
        self._work = None
        if wal.failure is None:
            self._trouble = ""
            self._logged = ""
            self._is_damaged = False
            logger.info("the WAL in %s was rewritten and is up to date", wal.path)

    def _may_load(self) -> bool:
        """Return whether adopted copies wait to be loaded, and the disk can take more of them."""
        if self._loader is None or self._trouble == PAUSED:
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

    def _mark_complete(self) -> None:
        # Shards that were recovered from an incomplete WAL stay incomplete even after a successful rewrite.
        recovery = self._node.recovered
        if self._wal.is_incomplete and not (recovery.is_incomplete and recovery.shards):
            self.queue.call(self._wal.mark_complete)

    def _start(self) -> None:
        """Queue the start of a rewrite."""
        node = self._node
        with suppress(OSError):  # the start then fails too
            node.check_held_segments(segment_files(self._wal.path))
        header = node.first_append()
        self._is_starting = True
        self.queue.call(partial(self._begin_segment, header.body, self._needed_bytes(), node.appends), header)
        self.queue.await_all()

    def _begin_segment(self, header: bytes, needed_bytes: int, appends: int) -> tuple[int, int] | None:
        """Start a rewrite, and return the location of its header. This runs in the writing thread."""
        wal = self._wal
        self._start_error = ""
        try:
            wal.start_rewrite(header, needed_bytes, appends)
        except (OSError, UsageError) as error:
            wal.fail(str(error))
            self._start_error = getattr(error, "strerror", None) or str(error)
            return None
        return wal.segments.active, 0

    def _on_started(self) -> None:
        """Continue with the rewrite whose start was queued, or wait for the next attempt."""
        wal = self._wal
        self._is_starting = False
        if self._start_error:
            self.queue.drop_all()
            self._retry_ms = self._now_ms + RETRY_MS
            if not self._logged.startswith("cannot rewrite"):
                self._warn(f"cannot rewrite the WAL in {wal.path} yet: {self._start_error}")
            return
        self._trouble = REWRITING
        self._work = self._rewrite(wal.rewritten_from)
        self._pause_ms = doubled(max(self._pause_ms, RETRY_MS), RETRY_MAX_MS)

    def _needed_bytes(self) -> int:
        """Return the room that a rewrite needs. One that would leave no room for further appends is not worth it."""
        live_bytes = self._node.live_bytes()
        if self._is_damaged:
            return live_bytes + writer.SEGMENT_BYTES
        if not self._node.has_unlogged:
            return 0
        return live_bytes - self._wal.segments.size() + APPEND_RESERVE_BYTES

    def _rewrite(self, first: int) -> Iterator[None]:
        """Replace the segments before number `first`, yielding between batches."""
        wal = self._wal
        node = self._node
        if self._is_damaged or wal.free_bytes() - node.live_bytes() >= LEAVE_FREE.copies_bytes:
            for _ in node.rewrite():
                yield from self.compactor.append(both_reserves=False)
                if wal.room.is_short and not self._is_damaged:  # other nodes may be rewriting on the same disk
                    yield from self._rewrite_in_place(first)
                    break
        else:
            yield from self._rewrite_in_place(first)
        yield from self.queue.retire(first, wal.finish_rewrite)
        if wal.failure is None:
            self._mark_complete()
            yield from self.queue.until_done()

    def _rewrite_in_place(self, first: int) -> Iterator[None]:
        wal = self._wal
        try:
            while wal.segments.finished and wal.segments.oldest() < first:
                yield from self.compactor.compact_oldest()
        except UNREADABLE as error:
            self._is_damaged = True
            self._pause_ms = 0.0
            wal.fail(str(error))
            return
        for _ in self._node.add_unlogged():
            yield from self.compactor.append(both_reserves=True)

    def _warn(self, text: str) -> None:
        self._logged = text
        logger.error("%s", text)
