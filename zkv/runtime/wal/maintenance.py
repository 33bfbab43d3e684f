"""Append a node's records to its WAL and keep that usable: compact it, pause it on a full disk, and repair it.

If an append finds no room, the WAL is *paused*. The records wait in the core, and nothing commits until they have been
appended. If the manager excuses the node meanwhile, or after any other I/O error, the WAL has *failed*, and records are
dropped (SAFETY 70).

A rewrite then starts a new segment and appends every entry again. Without room for such a second copy, it compacts the
old segments one by one, and adds the entries that they lack. It runs for a few milliseconds per step, interleaved with
the records of new writes. The directory is marked as incomplete until the whole rewrite is on disk (SAFETY 35).
Adopted stale copies are loaded between steps too (SAFETY 67).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from zkv.core.disk_room import FAILED, FULL, LEAVE_FREE, MIB, NOT_DURABLE, PAUSED, REWRITING
from zkv.core.node.events import DiskReport
from zkv.core.node.wal.port import WalPort
from zkv.errors import UsageError, ZkvError
from zkv.runtime.wal import writer
from zkv.runtime.wal.compaction import STEP_S, Compactor
from zkv.runtime.wal.final_rewrite import rewrite_if_small
from zkv.runtime.wal.segments import UNREADABLE, WalDamaged, read_location, read_segments, segment_files
from zkv.runtime.wal.space import APPEND_RESERVE_BYTES, NoRoom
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
BACKLOG_BYTES: Final = 256 * MIB
"""A paused WAL fails if more than this waits in memory. The size is checked every `BACKLOG_CHECK_MS`."""
BACKLOG_CHECK_MS: Final = 10_000.0


class Maintenance:
    """Compacts and repairs the WAL of one node, and reports its health to the core."""

    def __init__(self, wal: WalWriter, node: WalPort) -> None:
        self._wal = wal
        self._node = node
        self.compactor = Compactor(wal, node, partial(self._append, both_reserves=True))
        self._trouble = FAILED if wal.is_incomplete else ""
        """PAUSED, FAILED, REWRITING, or empty. A WAL that was replayed with gaps starts as FAILED."""
        self._written_bytes = 0
        """The size of the core's records since the last `step`."""
        self._backlog_bytes = 0
        """The size of the last append that found no room."""
        self._paused_ms = self._attempt_ms = 0.0
        """When the WAL was paused, and when an append last found no room."""
        self._uses_both_reserves = False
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
        if self._trouble == PAUSED:
            return False
        if self._loader is not None and self._wal.room.backfill_bytes != 0:
            return True
        if self._trouble:
            return self._work is not None and not self.compactor.is_waiting
        return self.compactor.is_busy

    @property
    def is_waiting(self) -> bool:
        """Whether some work waits for room, so that the next step should follow within `POLL_MS`."""
        return self._trouble == PAUSED or self.compactor.is_waiting

    @property
    def has_written(self) -> bool:
        """Whether the core has produced records since the last `step`."""
        return self._written_bytes > 0

    @property
    def is_up_to_date(self) -> bool:
        """Whether the WAL contains every committed write that the node holds."""
        return self._trouble not in NOT_DURABLE and self._wal.failure is None

    def append_step(self, send_batches: Callable[[], None]) -> None:
        """Append the records of a step, before its frames are sent (SAFETY 34).

        `send_batches` is called if the step's batches may be sent early, so that the backups sync at the same time.
        """
        self._written_bytes += self._append(send_batches, both_reserves=self._uses_both_reserves)

    def _append(self, send_batches: Callable[[], None] | None = None, *, both_reserves: bool = False) -> int:
        """Append the node's records, and return their size. No frame waits for them if `send_batches` is None."""
        wal = self._wal
        node = self._node
        if self._trouble == PAUSED:
            return 0
        records = node.take_records()
        if not records:
            return 0
        try:
            location = wal.append(records, node.segment_header, both_reserves=both_reserves)
        except NoRoom:
            if not self._trouble and len(records) <= BACKLOG_BYTES:
                self._pause(len(records))
                return 0
            wal.fail("the disk is full")
            location = wal.append(records, node.segment_header)  # this counts the append as dropped
        if send_batches is not None and wal.durability == "disk" and location is not None:
            if node.may_send_before_sync:
                send_batches()
            wal.sync()
        if wal.failure:
            location = None
        node.on_appended(location)
        if location is None:
            node.on_failure(self.report(self._now_ms))
        elif node.take_sync_request():
            wal.request_sync()
        return len(records)

    def _pause(self, size: int) -> None:
        """Keep the records for which there was no room in the core."""
        self._trouble = PAUSED
        self._backlog_bytes = size
        self._attempt_ms = self._now_ms
        if self._report.trouble != PAUSED:
            self._paused_ms = self._now_ms
            logger.warning("the disk of %s has no space left: the node waits for some", self._wal.path)
        self.compactor.abandon()
        self._node.put_back()
        self._node.on_failure(self.report(self._now_ms))

    def _resume(self) -> None:
        """Append the records that wait if there seems to be room, or drop them if the node is excused."""
        wal = self._wal
        waited_ms = self._now_ms - self._attempt_ms
        if self._now_ms >= self._paused_ms + EXCUSE_MS:
            self._uses_both_reserves = True
        fits = waited_ms >= POLL_MS and wal.has_room(self._backlog_bytes, both_reserves=self._uses_both_reserves)
        if self._node.is_excused:
            wal.fail("the disk is full")
        elif fits or waited_ms >= BACKLOG_CHECK_MS:
            self._trouble = ""
            self.append_step(lambda: None)

    def retry_now(self, now_ms: float) -> bool:
        """Start rewriting a failed WAL without waiting for the backoff. Return False if the rewrite cannot start."""
        self.report(now_ms)
        if self._trouble == FAILED:
            self._start(now_ms)
        return self._trouble != FAILED

    def finish(self) -> None:
        """Drop the history from a small, healthy WAL. Call this after the node's last step."""
        self._append()
        if not self._trouble:
            rewrite_if_small(self._wal, self._node)

    def expect(self, size: int) -> None:
        """Measure the free space before a step whose frames have this size, if they could exhaust the reserve."""
        if size >= LARGE_STEP_BYTES:
            self._wal.measure()

    def report(self, now_ms: float) -> DiskReport:
        """Return the condition of the WAL for the node. Call this before each step."""
        wal = self._wal
        room = self._wal.room
        self._now_ms = now_ms
        if wal.failure is not None and self._trouble != FAILED:
            self._trouble = FAILED
            self._work = None
            self._retry_ms = now_ms + self._pause_ms
            self.compactor.abandon()
            wal.mark_incomplete()
            self._warn(f"cannot write the WAL in {wal.path}: {wal.failure}. The node serves from memory")
        trouble = self._trouble
        if not trouble and room.is_full:
            trouble = FULL
        if trouble == FULL and self._report.trouble != FULL:
            logger.warning("the disk of %s is full: writes are refused until there is space", wal.path)
        fields = (
            trouble,
            room.is_full,
            wal.is_incomplete,
            wal.synced_appends,
            self.compactor.is_behind,
            wal.watchdog.slow_ms,
            room.is_short,
            room.backfill_bytes,
            room.delays_deletes and self.compactor.is_awaited,
            room.write_bytes,
        )
        if fields != self._report:  # this runs before every reply, and the fields rarely change
            self._report = DiskReport(*fields)
        return self._report

    def step(self, now_ms: float) -> None:
        """Do a bounded amount of work. Called after a step of the core."""
        wal = self._wal
        self._now_ms = now_ms
        if not wal.room.is_full:
            self._uses_both_reserves = False
        if self._trouble == PAUSED:
            self._resume()
        written_bytes = self._written_bytes
        self._written_bytes = 0
        if self._node.reads_values:
            wal.segments.pin()
        if wal.is_copy and not self._node.recovered.inherited:
            wal.unmark_copy()
        wal.retired.held = self._node.held_segments()
        self._loader = self._loader or self._node.load_from_segments(*self._readers)
        if self._loader is not None and self._trouble != PAUSED and wal.room.backfill_bytes != 0:
            written_bytes += self._load(self._loader)
        if self._trouble == FAILED:
            if now_ms >= self._retry_ms:
                self._start(now_ms)
        elif wal.failure is not None or self._trouble == PAUSED:
            return  # the next `report` handles a failure
        elif self._work is not None:
            until_s = time.monotonic() + STEP_S
            for _ in self._work:
                if time.monotonic() >= until_s or self.compactor.is_waiting or wal.failure is not None:
                    break
            else:
                self._work = None
        elif self._trouble == REWRITING:
            if wal.is_rewritten:
                self._trouble = ""
                self._logged = ""
                self._is_damaged = False
                logger.info("the WAL in %s was rewritten and is up to date", wal.path)
                self._mark_complete()
        elif self._node.needs_header and not wal.room.is_full:
            wal.roll(self._node.segment_header())
        else:
            if not wal.room.is_full:
                self._pause_ms = RETRY_MS
            self._mark_complete()
            try:
                self.compactor.step(written_bytes, now_ms)
            except WalDamaged as error:
                wal.fail(str(error))

    def _load(self, loader: Iterator[None]) -> int:
        """Continue to load adopted copies, and return the bytes appended. Raises ZkvError if they are unreadable."""
        until_s = time.monotonic() + LOAD_STEP_S
        try:
            for _ in loader:
                if time.monotonic() >= until_s:
                    break
            else:
                self._loader = None
        except UNREADABLE as error:
            self._node.on_load_failed()
            self._append()
            raise ZkvError(
                f"cannot load the adopted copies from {self._wal.path}: {error}. Restart the node, and adopt either "
                "the copies of another node or what is readable of these"
            ) from error
        return self._append()

    def _mark_complete(self) -> None:
        # Shards that were recovered from an incomplete WAL stay incomplete even after a successful rewrite.
        recovery = self._node.recovered
        if self._wal.is_incomplete and not (recovery.is_incomplete and recovery.shards):
            self._wal.mark_complete()

    def _start(self, now_ms: float) -> None:
        wal = self._wal
        node = self._node
        self._append()  # the records of a pause precede the new header, and must be dropped
        try:
            node.check_held_segments(segment_files(wal.path))
            wal.start_rewrite(node.segment_header(), self._needed_bytes())
        except (OSError, UsageError) as error:
            wal.fail(str(error))
            self._retry_ms = now_ms + RETRY_MS
            if not self._logged.startswith("cannot rewrite"):
                self._warn(f"cannot rewrite the WAL in {wal.path} yet: {getattr(error, 'strerror', None) or error}")
            return
        node.on_rewrite_started(wal.segments.active)
        self._trouble = REWRITING
        self._work = self._rewrite(wal.segments.active)
        self._pause_ms = min(2 * max(self._pause_ms, RETRY_MS), RETRY_MAX_MS)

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
                self._append()
                yield
                if wal.room.is_short and not self._is_damaged:  # other nodes may be rewriting on the same disk
                    yield from self._rewrite_in_place(first)
                    break
        else:
            yield from self._rewrite_in_place(first)
        if wal.failure is None:
            node.on_segments_dropped(first)
            wal.finish_rewrite()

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
            self._append(both_reserves=True)
            yield

    def _warn(self, text: str) -> None:
        self._logged = text
        logger.error("%s", text)
