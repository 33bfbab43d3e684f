"""Keep a node's WAL usable: compact it in normal operation, and rewrite it from memory after it has failed.

A rewrite starts a new segment and appends every entry again. It runs for a few milliseconds per step, interleaved with
the records of new writes. The directory is marked as incomplete until the whole rewrite is on disk (SAFETY 35).
Adopted stale copies are loaded between steps too (SAFETY 67).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from zkv.core.node.events import DiskReport
from zkv.core.node.wal.disk_health import FAILED, FULL, REWRITING
from zkv.core.node.wal.port import WalPort
from zkv.errors import UsageError, ZkvError
from zkv.runtime.wal import writer
from zkv.runtime.wal.compaction import STEP_S, Compactor
from zkv.runtime.wal.segments import UNREADABLE, WalDamaged, read_location, read_segments, segment_files
from zkv.runtime.wal.writer import WalWriter

logger = logging.getLogger("zkv.node")

LOAD_STEP_S: Final = 0.02
"""Time per step for loading adopted copies. It is long, because their shards are unavailable and clients retry."""
RETRY_MS: Final = 1000.0
"""Backoff between a failure and the next attempt to rewrite."""
RETRY_MAX_MS: Final = 30_000.0
"""The backoff doubles up to this limit while rewrites start and then fail."""


class Maintenance:
    """Compacts and repairs the WAL of one node, and reports its health to the core."""

    def __init__(self, wal: WalWriter, node: WalPort) -> None:
        self._wal = wal
        self._node = node
        self.compactor = Compactor(wal, node)
        self._trouble = FAILED if wal.is_incomplete else ""
        """FAILED, REWRITING, or empty if the WAL is healthy. A WAL that was replayed with gaps starts as FAILED."""
        self._work: Iterator[None] | None = None
        self._loader: Iterator[None] | None = None
        self._readers = partial(read_segments, wal.path), partial(read_location, wal.path)
        self._retry_ms = float("-inf")
        self._pause_ms = RETRY_MS
        self._logged = ""
        self._report = DiskReport()

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow without a wait."""
        return bool(self._work or self._loader) or (not self._trouble and self.compactor.is_busy)

    @property
    def is_up_to_date(self) -> bool:
        """Whether the WAL contains everything that the node holds."""
        return not self._trouble and self._wal.failure is None

    def retry_now(self, now_ms: float) -> bool:
        """Start rewriting a failed WAL without waiting for the backoff. Return False if the rewrite cannot start."""
        self.report(now_ms)
        if self._trouble == FAILED:
            self._start(now_ms)
        return self._trouble != FAILED

    def report(self, now_ms: float) -> DiskReport:
        """Return the condition of the WAL for the node. Call this before each step, and again after a failed append."""
        wal = self._wal
        if wal.failure is not None and self._trouble != FAILED:
            self._trouble, self._work, self._retry_ms = FAILED, None, now_ms + self._pause_ms
            self.compactor.abandon()
            wal.mark_incomplete()
            self._warn(f"cannot write the WAL in {wal.path}: {wal.failure}. The node serves from memory")
        trouble = self._trouble or (FULL if wal.is_full else "")
        if trouble == FULL != self._report.trouble:
            logger.warning("the disk of %s is full: writes are refused until there is space", wal.path)
        is_strict, is_behind = wal.durability == "disk", self.compactor.is_behind
        fields = trouble, wal.is_full, wal.is_incomplete, is_strict, wal.synced_appends, is_behind, wal.watchdog.slow_ms
        if fields != self._report:  # this runs before every reply, and the fields rarely change
            self._report = DiskReport(*fields)
        return self._report

    def step(self, written_bytes: int, now_ms: float) -> None:
        """Do a bounded amount of work. Called after each step of the core, with the size of its WAL records."""
        wal = self._wal
        if self._node.reads_values:
            wal.pin()
        wal.held = self._node.held_segments()
        self._loader = self._loader or self._node.load_from_segments(*self._readers)
        if self._loader is not None:
            written_bytes += self._load(self._loader)
        if self._trouble == FAILED:
            if now_ms >= self._retry_ms:
                self._start(now_ms)
        elif wal.failure is not None:
            return  # the next `report` handles the failure
        elif self._work is not None:
            until_s = time.monotonic() + STEP_S
            for _ in self._work:
                if time.monotonic() >= until_s:
                    break
            else:
                self._work = None
        elif self._trouble == REWRITING:
            if wal.is_rewritten:
                self._trouble, self._pause_ms, self._logged = "", RETRY_MS, ""
                logger.info("the WAL in %s was rewritten and is up to date", wal.path)
                self._mark_complete()
        elif self._node.needs_header and not wal.is_full:
            wal.roll(self._node.segment_header())
        else:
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

    def _append(self) -> int:
        """Append the node's records, for which no frame waits, and return their size."""
        node = self._node
        if records := node.take_records():
            node.on_appended(self._wal.append(records, node.segment_header, is_awaited=False))
        return len(records or b"")

    def _mark_complete(self) -> None:
        # Shards that were recovered from an incomplete WAL stay incomplete even after a successful rewrite.
        recovery = self._node.recovered
        if self._wal.is_incomplete and not (recovery.is_incomplete and recovery.shards):
            self._wal.mark_complete()

    def _start(self, now_ms: float) -> None:
        wal, node = self._wal, self._node
        try:
            node.check_held_segments(segment_files(wal.path))
            wal.start_rewrite(node.segment_header(), node.live_bytes() + writer.SEGMENT_BYTES)
        except (OSError, UsageError) as error:
            wal.fail(str(error))
            self._retry_ms = now_ms + RETRY_MS
            if not self._logged.startswith("cannot rewrite"):
                self._warn(f"cannot rewrite the WAL in {wal.path} yet: {getattr(error, 'strerror', None) or error}")
            return
        self._trouble, self._work = REWRITING, self._rewrite(wal.number)
        self._pause_ms = min(2 * self._pause_ms, RETRY_MAX_MS)

    def _rewrite(self, first: int) -> Iterator[None]:
        """Append all entries again, yielding between batches. `first` is the segment with which the rewrite begins."""
        wal, node = self._wal, self._node
        for _ in node.rewrite():
            self._append()
            if wal.failure is not None:
                return
            yield
        node.on_segments_dropped(first)
        wal.finish_rewrite()

    def _warn(self, text: str) -> None:
        self._logged = text
        logger.error("%s", text)
