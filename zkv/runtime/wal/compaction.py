"""Keeps a node's log below twice its live data and a segment, in steps that clients hardly notice.

The oldest segment is read, the entries in it that are still the newest of their keys are written again, and it is
retired. That begins when the log is `CROWDED`. At worst all old segments are alive, and have to be copied before the
first byte is won: so for each byte that is written meanwhile `PACE` bytes are cleaned. Where writers are faster than
that allows, they wait for some turns.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

from zkv.core.node.node import Node
from zkv.core.node.storage.wal_records import entries_in
from zkv.runtime.wal import writer as files
from zkv.runtime.wal.segments import WalDamaged
from zkv.runtime.wal.writer import WalWriter

SIZE_RATIO: Final = 1.4
"""The log is cleaned beyond this many times the size of the live data, and half a segment."""
PACE: Final = 4
STEP_S: Final = 0.002
"""A step that has taken this long begins no more work."""
BATCH_BYTES: Final = 32 * 1024
"""Short records are cleaned together, up to this size. It is also the least that a step does."""
SEGMENTS_SPARE: Final = 8
"""More short segments than this are cleaned, too: each start leaves one, and has to read the summaries of all."""
CHECK_MS: Final = 1000.0
CHECK_BYTES: Final = 1024 * 1024
"""After this time, or so many bytes, the log is measured again."""


class Compactor:
    """Cleans the log of one node."""

    def __init__(self, wal: WalWriter, core: Node) -> None:
        self._wal = wal
        self._core = core
        self._work: Iterator[None] | None = None
        self._owed_bytes = 0
        """What has to be cleaned to keep `PACE`."""
        self._written = wal.number
        """The last segment with other notes than ours. In later ones there is nothing to win."""
        self._forced = 0
        """Segments up to this one have values whose places are not known: they are cleaned however short the log is."""
        self._check_ms = float("-inf")

    @property
    def is_busy(self) -> bool:
        """Whether the next step should follow without a wait."""
        return self._work is not None

    def abandon(self) -> None:
        """Drop the work in progress, because the WAL has failed."""
        self._work, self._owed_bytes, self._core.work_queue.is_throttled = None, 0, False

    def step(self, written_bytes: int, now_ms: float) -> None:
        """Clean a little if that is necessary. Called at the end of each turn, with the size of its notes. Raises
        Damaged."""
        if written_bytes:
            self._written = self._wal.number
        if self._work is None:
            self._check_ms -= CHECK_MS * written_bytes / CHECK_BYTES
            if now_ms >= self._check_ms:
                self._check_ms = now_ms + CHECK_MS
                self._work = self._compact_segments() if self._is_due() else None
            return
        self._owed_bytes = max(0, self._owed_bytes) + PACE * written_bytes
        until_s = time.monotonic() + STEP_S
        for _ in self._work:
            if self._owed_bytes <= 0 or time.monotonic() >= until_s:
                break
        else:
            self._work, self._owed_bytes = None, 0
        self._core.work_queue.is_throttled = self._owed_bytes > files.SEGMENT_BYTES // 4

    def _is_due(self) -> bool:
        wal, state = self._wal, self._core.state
        oldest, size = wal.segments[0][0] if wal.segments else wal.number, wal.size()
        if state.overflow.lacks_locations:
            self._forced = self._forced or wal.number
            state.overflow.lacks_locations = oldest <= self._forced
        is_oversized = size > SIZE_RATIO * state.store.estimate_wal_bytes() + files.SEGMENT_BYTES / 2
        is_fragmented = len(wal.segments) > 2 * size / files.SEGMENT_BYTES + SEGMENTS_SPARE
        return state.overflow.lacks_locations or (
            bool(wal.segments) and oldest <= self._written and (is_oversized or is_fragmented)
        )

    def _compact_segments(self) -> Iterator[None]:
        """Clean segments as long as that is necessary. Yields where a step may end."""
        wal, core = self._wal, self._core
        while wal.failure is None and self._is_due():
            if not wal.segments:
                wal.roll(core.segment_header())
                continue
            number, size = wal.segments[0]
            fetching = wal.prefetch(number)
            while fetching.is_alive():
                fetching.join(STEP_S / 4)
                yield
            for bodies in self._read_batches(number, size):
                for entries in entries_in(bodies):
                    core.compact(entries)
                    if appended := core.take_wal_records():
                        core.on_wal_appended(wal.append(appended, core.segment_header, is_awaited=False))
                    yield
                self._owed_bytes -= sum(map(len, bodies))
            if wal.failure is None:
                core.state.overflow.oldest_segment = number + 1
                wal.retire(number + 1)
            yield

    def _read_batches(self, number: int, size: int) -> Iterator[list[bytes]]:
        """The records of a segment behind its summary, a few at a time. Raises Damaged."""
        bodies: list[bytes] = []
        began = end = 0
        records = self._wal.read(number)
        try:
            while True:
                _, begin, body = next(records)
                if end:
                    bodies.append(body)
                end = begin + len(body)
                if end - began >= BATCH_BYTES:
                    yield bodies
                    bodies, began = [], end
        except StopIteration as stop:
            end = stop.value
        except OSError as error:
            raise WalDamaged(f"segment {number} in {self._wal.path} cannot be read: {error.strerror}") from error
        if end != size:  # to delete it would hide from the next start that entries are missing
            raise WalDamaged(f"segment {number} in {self._wal.path} is damaged at byte {end:,}")
        yield bodies
