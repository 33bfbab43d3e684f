"""Keep the segments that a replay no longer needs, until they may be deleted.

A retired segment is kept for a while, because a file backup in progress may still need it, and for as long as it holds
a stale copy (SAFETY 67).
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from zkv.runtime.wal.directory import WalDirectory
from zkv.runtime.wal.extent_file import ExtentFile

RETIRED_S: Final = 600.0
"""How long a retired segment is kept for file backups in progress."""


class RetiredSegment(NamedTuple):
    """A segment that waits for its deletion."""

    number: int
    size: int
    until_s: float
    """When it may be deleted."""


class RetiredSegments:
    """The retired segments of one WAL. The writing thread adds them. It and the background thread delete them."""

    def __init__(self, directory: WalDirectory, extent: ExtentFile, lock: threading.Lock) -> None:
        """`lock` is that of the `NeededSegments`."""
        self._directory = directory
        self._extent = extent
        self._lock = lock
        self._segments: deque[RetiredSegment] = deque()
        """Oldest first."""
        self.held: frozenset[range] = frozenset()
        """The segments of stale copies, as of the last append. They are not deleted."""
        self.synced_held: frozenset[range] = frozenset()
        """The same as of the last sync, to which a power failure would return."""

    def add(self, number: int, size: int, *, keep: bool) -> None:
        """Retire a segment, and with `keep`, keep it for `RETIRED_S`. Hold the lock once the sync thread runs."""
        kept_s = RETIRED_S if keep else 0.0
        self._segments.append(RetiredSegment(number, size, time.monotonic() + kept_s))

    def hold(self, held: frozenset[range]) -> None:
        """Keep these segments of stale copies, instead of the former ones."""
        self.held = held

    def deletable(self) -> list[RetiredSegment]:
        """Return the segments that neither a restart nor a stale copy needs. This takes no lock."""
        unneeded = [segment for segment in self._segments.copy() if segment.number < self._extent.recorded.first]
        held = self.held | self.synced_held
        return [segment for segment in unneeded if not any(segment.number in numbers for numbers in held)]

    def unlink_deletable(self) -> bool:
        """Delete the files that are kept only for file backups, and return whether there were any. Raises OSError.

        The caller may hold any lock, so the segments stay in the list until `delete_due` removes them.
        """
        if not self._directory.lock.is_held():  # the path may now lead to the files of another node
            return False
        has_deleted = False
        for segment in self.deletable():
            with suppress(FileNotFoundError):
                self._directory.file(segment.number).unlink()
                has_deleted = True
        return has_deleted

    def delete_due(
        self, deletable: list[RetiredSegment], most_bytes: int, on_deleted: Callable[[], None], *, everything: bool
    ) -> None:
        """Delete those of `deletable` whose time is up, and the oldest until `most_bytes` are left. Raises OSError.

        `on_deleted` is called after each one. The caller must not hold the lock.
        """
        kept_bytes = sum(segment.size for segment in deletable)
        for segment in deletable:
            if everything or kept_bytes > most_bytes or time.monotonic() >= segment.until_s:
                self._directory.file(segment.number).unlink(missing_ok=True)
                kept_bytes -= segment.size
                with self._lock:
                    self._segments.remove(segment)
                on_deleted()
