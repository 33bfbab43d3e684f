"""Rewrite a small WAL when its node stops, so that the next start replays the entries and not their history.

Compaction leaves up to a segment of history, which is most of the WAL of a node with little data. The rewrite is
optional: the WAL is complete at every point of it, so neither a crash nor an I/O error disqualifies it (SAFETY 34).
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from zkv.core.disk_room import LEAVE_FREE, MIB
from zkv.core.node.wal.port import WalPort
from zkv.runtime.wal.compaction import SIZE_RATIO
from zkv.runtime.wal.space import NoRoom
from zkv.runtime.wal.writer import WalWriter

MAX_LIVE_BYTES: Final = 16 * MIB
"""More data would delay the stop, and compaction keeps its history in proportion."""
MIN_HISTORY_BYTES: Final = MIB // 2
"""Less history is replayed in a fraction of the time that the interpreter needs to start."""
LIMIT_S: Final = 1.0
"""The rewrite is abandoned after this time."""


def rewrite_if_small(wal: WalWriter, node: WalPort) -> None:
    """Append all entries to a new segment and retire the older ones, if that is quick and shortens the WAL.

    The node must not be stepped afterwards, because it is not told where its values have moved.
    """
    if not _is_worthwhile(wal, node):
        return
    until_s = time.monotonic() + LIMIT_S
    first = wal.segments.active + 1
    wal.sync()  # an error below would prevent the sync of the last writes
    if wal.failure is None:
        wal.roll(node.segment_header())
    if wal.segments.active == first and _append_entries(wal, node, until_s):
        wal.retired.held = node.held_segments()
        wal.retire(first)


def _is_worthwhile(wal: WalWriter, node: WalPort) -> bool:
    live_bytes = node.live_bytes()
    if live_bytes > MAX_LIVE_BYTES or node.has_spilled or wal.watchdog.slow_ms:
        return False
    if wal.reserves.has_hidden_limit:  # the free space is unknown, and the copy could use up the reserve
        return False
    has_room = wal.free_bytes() - live_bytes >= LEAVE_FREE.copies_bytes
    return has_room and wal.segments.size() > SIZE_RATIO * live_bytes + MIN_HISTORY_BYTES


def _append_entries(wal: WalWriter, node: WalPort, until_s: float) -> bool:
    """Append the node's entries, and return whether the WAL has received all of them."""
    with suppress(NoRoom):
        for _ in node.rewrite():
            append = node.take_append()
            if append is not None:
                wal.append(append.body, node.segment_header)
            if wal.failure is not None or time.monotonic() >= until_s:
                return False
        return True
    return False
