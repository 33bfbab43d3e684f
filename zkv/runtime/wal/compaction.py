"""Compact a node's WAL incrementally, keeping it below twice the size of the live data plus one segment.

Compaction reads the oldest segment, appends again those entries that are still the newest for their keys, and retires
the segment. It starts when the WAL exceeds `SIZE_RATIO` times the live data. A node with little data appends all its
entries from memory instead, and retires the finished segments unread.

In the worst case all old segments are live, and must be copied before any space is reclaimed. Compaction therefore
processes `PACE` bytes for each byte that is written in the meantime. If it falls behind, large requests and batches
wait for a few steps. Small requests do not, because most of them are reads. After each step, compaction then continues
until it has made up for the writes among them and those of cleanup. It then works for its usual time, so that it
catches up even if every step writes. While it owes little, it yields to clients (see
`zkv.core.node.environment.pacing`).

On a disk that is short of space, any garbage is worth a *pass* over all segments. Compaction asks for room before each
append, and waits if there is none (SAFETY 71).

The segments of a WAL that was found incomplete are all compacted at once, so that its mark can be removed (SAFETY 35).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Generator, Iterator, Sequence
from math import inf
from typing import Final

from zkv.core.node.entries.sizes import size_of
from zkv.core.node.storage.wal_records import EntryRow, entries_in
from zkv.core.node.wal.port import WalPort
from zkv.runtime.wal import writer
from zkv.runtime.wal.segments import WalDamaged, readable_records
from zkv.runtime.wal.write_queue import WriteQueue
from zkv.runtime.wal.writer import WalWriter

logger = logging.getLogger("zkv.node")

SIZE_RATIO: Final = 1.4
"""Compaction starts when the WAL exceeds this multiple of the live data, plus half a segment."""
LIVE_SHARE: Final = 0.25
"""If the live data is at most this part of a segment, compaction copies it from memory."""
PACE: Final = 4
"""Bytes to compact for each byte of new writes while compaction is in progress."""
STEP_S: Final = 0.002
"""Time budget per step. No new work starts after it is used up."""
LONG_STEP_S: Final = 0.05
"""The budget for making up for the writes of one step while compaction is behind."""
BATCH_BYTES: Final = 32 * 1024
"""Short records are compacted in batches of up to this size."""
QUEUED_BYTES: Final = 4 * 1024 * 1024
"""Compaction waits for the disk while this much is queued for it."""
SEGMENTS_SPARE: Final = 8
"""More short segments than this also start compaction. Each restart leaves one, and must read all their headers."""
CHECK_MS: Final = 1000.0
CHECK_BYTES: Final = 1024 * 1024
"""The WAL's size is checked again after this time or this many written bytes."""
PASS_BYTES: Final = 1024 * 1024
"""The least garbage that starts a pass on a disk that is short of space."""
STUCK_S: Final = 2.0
"""If compaction has waited this long for room, no deletion of a segment is about to provide it."""


class Compactor:
    """Compacts the WAL of one node."""

    def __init__(self, wal: WalWriter, node: WalPort, queue: WriteQueue) -> None:
        self._queue = queue
        self._wal = wal
        self._node = node
        self._work: Iterator[None] | None = None
        self._owed_bytes = 0
        """Bytes that must be compacted to keep up with `PACE`."""
        self._written = wal.segments.active
        """The last segment with new writes. Later ones hold only the output of compaction, so they have nothing to
        reclaim.
        """
        self._forced = 0
        """Segments up to this one hold values with unknown disk locations, and are compacted regardless of the WAL's
        size.
        """
        self._check_ms = float("-inf")
        self._pass_end = 0
        """The last segment of the latest pass."""
        self._logged_bytes = wal.segments.size()
        """The live data at the start of that pass, plus all later writes. What exceeds the live data is garbage. Unlike
        the WAL's size, this is not misled by a constant error in the estimate of the live data.
        """
        self._waits_since_s = inf

    @property
    def is_waiting(self) -> bool:
        """Whether compaction waits for room."""
        return self._waits_since_s < inf

    @property
    def is_awaited(self) -> bool:
        """Whether deletes must wait for the room that compaction is making."""
        is_needed = self._wal.room.delays_deletes and self._work is not None
        return is_needed and time.monotonic() < self._waits_since_s + STUCK_S

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow without a wait."""
        if self._work is None or self.is_waiting or self._queue.is_awaited:
            return False
        return self._is_urgent or self._node.compaction_pace.is_due

    @property
    def is_behind(self) -> bool:
        """Whether writes arrive faster than they are compacted, so that the node must slow them down."""
        return self._owed_bytes > writer.SEGMENT_BYTES // 4 and not self.is_waiting

    @property
    def _is_urgent(self) -> bool:
        """Whether compaction must not rest, because writers would soon have to wait for it, or the WAL has gaps."""
        if self._wal.has_gaps:
            return True
        return self._owed_bytes > writer.SEGMENT_BYTES // 8 or self._node.lacks_locations or self.is_awaited

    def abandon(self) -> None:
        """Drop the work in progress, because the WAL is paused."""
        self._work = None
        self._owed_bytes = 0
        self._waits_since_s = inf

    def step(self, written_bytes: int, now_ms: float) -> None:
        """Do a bounded amount of compaction if any is due. Raises WalDamaged.

        Called after each step of the core, with the size of the records that the step has appended.
        """
        if written_bytes:
            self._written = self._wal.segments.active
            self._logged_bytes += written_bytes
        if self._work is None:
            self._check_ms -= CHECK_MS * written_bytes / CHECK_BYTES
            if now_ms >= self._check_ms:
                self._check_ms = now_ms + CHECK_MS
                self._work = self._compact_segments() if self._is_due() else None
            return
        most_owed_bytes = self._owed_bytes if self.is_behind else inf
        self._owed_bytes = max(0, self._owed_bytes) + PACE * written_bytes
        pace = self._node.compaction_pace
        step_s = STEP_S if self._is_urgent else pace.allowed_ms(1000 * STEP_S) / 1000
        if not step_s:
            return
        began_s = now_s = time.monotonic()
        until_s = began_s + step_s
        is_making_up = self._owed_bytes > most_owed_bytes
        for _ in self._work:
            now_s = time.monotonic()
            if is_making_up:
                until_s = min(now_s + STEP_S, began_s + LONG_STEP_S)
                is_making_up = self._owed_bytes > most_owed_bytes
            if self._owed_bytes <= 0 or now_s >= until_s:
                break
            if self.is_waiting or self._queue.is_awaited or self._wal.failure is not None:
                break
        else:
            self._work = None
            self._owed_bytes = 0
        pace.end(1000 * (now_s - began_s))

    def _is_due(self) -> bool:
        wal = self._wal
        node = self._node
        oldest = wal.segments.oldest()
        size = wal.segments.size()
        if node.lacks_locations:
            self._forced = self._forced or wal.segments.active
            if oldest > self._forced:
                node.on_locations_known()
        if wal.room.is_short and oldest > self._pass_end:
            live_bytes = node.live_bytes()
            if self._logged_bytes - live_bytes >= max(PASS_BYTES, min(size // 20, wal.free_bytes() // 4)):
                self._pass_end = wal.segments.active
                self._logged_bytes = live_bytes
        if wal.has_gaps or node.lacks_locations or oldest <= self._pass_end:
            return True
        if not wal.segments.finished or oldest > self._written:
            return False
        is_fragmented = len(wal.segments.finished) > 2 * size / writer.SEGMENT_BYTES + SEGMENTS_SPARE
        return is_fragmented or size > SIZE_RATIO * node.live_bytes() + writer.SEGMENT_BYTES / 2

    def _compact_segments(self) -> Iterator[None]:
        """Compact segments for as long as compaction is due, yielding wherever the work can be paused."""
        wal = self._wal
        while wal.failure is None and self._is_due():
            if not wal.segments.finished or wal.segments.active == self._pass_end:
                self._queue.roll()
                yield from self._queue.until_done()
            if not wal.segments.finished:
                return  # there is no room for a header
            if self._has_little_data():
                yield from self._replace_finished()
            else:
                yield from self._compact_oldest()

    def _has_little_data(self) -> bool:
        """Return whether it is much less work to append all entries than to search the finished segments for them."""
        wal = self._wal
        node = self._node
        if node.reads_values:  # some values may be only in those segments
            return False
        if node.has_chains:  # only `_compact_oldest` makes the node forget them
            return False
        if wal.room.is_short or wal.reserves.has_hidden_limit:  # `_compact_oldest` asks for room before each append
            return False
        _, oldest_bytes = wal.segments.finished[0]
        return node.live_bytes() <= LIVE_SHARE * min(oldest_bytes, writer.SEGMENT_BYTES)

    def _replace_finished(self) -> Iterator[None]:
        """Append all entries, and then retire the segments that were finished before that began."""
        wal = self._wal
        first = wal.segments.active
        for _ in self._node.rewrite():
            size = yield from self._append()
            self._owed_bytes -= int(size / LIVE_SHARE)
            if self._node.reads_values:  # overflow was turned on, and `rewrite` needs every value in memory
                return
        yield from self._queue.retire(first)
        yield

    def _compact_oldest(self) -> Iterator[None]:
        """Compact and retire the oldest segment. Raises WalDamaged.

        If an append does not succeed, the caller must not resume this generator.
        """
        wal = self._wal
        node = self._node
        number, size = wal.segments.finished[0]
        fetching = wal.prefetch(number)
        while fetching.is_alive():
            fetching.join(STEP_S / 4)
            yield
        batches = self._read_around_gaps(number) if wal.has_gaps else self._read_batches(number, size)
        for bodies in batches:
            for entries in entries_in(bodies):
                yield from self._wait_for_room(entries)
                node.compact(entries)
                yield from self._append()
            self._owed_bytes -= sum(map(len, bodies))
        yield from self._queue.retire(number + 1)
        yield

    def _append(self) -> Generator[None, None, int]:
        """Queue the node's records, yield until more may follow, and return their size.

        If room is short, they are written first.
        """
        size = self._queue.append(both_reserves=True)
        yield
        if self._queue.bytes >= QUEUED_BYTES or self._wal.room.is_short:
            yield from self._queue.until_done()
        return size

    def _wait_for_room(self, entries: Sequence[EntryRow]) -> Iterator[None]:
        has_warned = False
        while self._lacks_room(entries):
            self._waits_since_s = min(self._waits_since_s, time.monotonic())
            if not has_warned and time.monotonic() >= self._waits_since_s + STUCK_S:
                has_warned = True
                logger.warning("deletes free no space in %s until 20 MiB are free for compaction", self._wal.path)
            yield
        self._waits_since_s = inf

    def _lacks_room(self, entries: Sequence[EntryRow]) -> bool:
        """Return whether compaction would leave less than a margin for deletes, if all these entries are current."""
        if not self._wal.room.is_full:
            return False
        size = sum(size_of(key) + size_of(value) for _, key, _, value in entries)
        return not self._wal.has_room(size + PASS_BYTES, both_reserves=True) and self._node.has_any(entries)

    def _read_around_gaps(self, number: int) -> Iterator[list[bytes]]:
        """Yield each record that the replay has found in a segment of an incomplete WAL. Raises WalDamaged."""
        try:
            for _, _, body in readable_records(number, self._wal.directory.file(number)):
                yield [body]
        except OSError as error:
            raise WalDamaged(f"cannot read segment {number} in {self._wal.path}: {error.strerror}") from error

    def _read_batches(self, number: int, size: int) -> Iterator[list[bytes]]:
        """Yield the records of a segment in batches, skipping its header. Raises WalDamaged."""
        bodies: list[bytes] = []
        began = end = 0
        records = self._wal.read(number)
        try:
            while True:
                _, begin, body = next(records)
                if end:  # the first record is the header
                    bodies.append(body)
                end = begin + len(body)
                if end - began >= BATCH_BYTES:
                    yield bodies
                    bodies = []
                    began = end
        except StopIteration as stop:
            end = stop.value
        except OSError as error:
            raise WalDamaged(f"cannot read segment {number} in {self._wal.path}: {error.strerror}") from error
        if end != size:  # retiring this segment would hide from the next replay that entries are missing
            raise WalDamaged(f"segment {number} in {self._wal.path} is damaged at byte {end:,}")
        yield bodies
