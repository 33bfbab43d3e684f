"""Keep the segments that a replay no longer needs, until they may be deleted.

A retired segment is kept until the synced extent no longer includes it, and for as long as it holds a stale copy
(SAFETY 67).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from zkv.runtime.wal.directory import WalDirectory
from zkv.runtime.wal.extent_file import ExtentFile


class RetiredSegments:
    """The retired segments of one WAL. The writing thread adds them. It and the background thread delete them."""

    def __init__(self, directory: WalDirectory, extent: ExtentFile, lock: threading.Lock) -> None:
        """`lock` is that of the `NeededSegments`."""
        self._directory = directory
        self._extent = extent
        self._lock = lock
        self._segments: deque[int] = deque()
        """Their numbers, oldest first."""
        self.held: frozenset[range] = frozenset()
        """The segments of stale copies, as of the last append. They are not deleted."""
        self.synced_held: frozenset[range] = frozenset()
        """The same as of the last sync, to which a power failure would return."""

    def add(self, number: int) -> None:
        """Retire a segment. Hold the lock once the sync thread runs."""
        self._segments.append(number)

    def hold(self, held: frozenset[range]) -> None:
        """Keep these segments of stale copies, instead of the former ones."""
        self.held = held

    def _deletable(self) -> list[int]:
        """Return the segments that neither a restart nor a stale copy needs. This takes no lock."""
        unneeded = [number for number in self._segments.copy() if number < self._extent.recorded.first]
        held = self.held | self.synced_held
        return [number for number in unneeded if not any(number in numbers for numbers in held)]

    def delete_unneeded(self, on_deleted: Callable[[], None]) -> None:
        """Delete the segments that are no longer needed. Raises OSError.

        `on_deleted` is called after each one. The caller must not hold the lock.
        """
        for number in self._deletable():
            self._directory.file(number).unlink(missing_ok=True)
            with self._lock:
                self._segments.remove(number)
            on_deleted()
