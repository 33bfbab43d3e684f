"""Track the segments that a replay would need, and their open descriptors."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.directory_lock import close_all


class NeededSegments:
    """The *finished* segments of one WAL, and the *active* one, to which records are appended.

    The writing thread makes all changes, except that a sync takes over `unsynced`. It holds `lock` while the list
    changes, but not while `active_bytes` grows. The background thread holds `lock` to read. The event loop does not
    take it, because its holder may be waiting for the disk.
    """

    def __init__(self, directory: Path, sizes: dict[int, int]) -> None:
        """`sizes` has the bytes of each segment of earlier runs, oldest first."""
        self._directory = directory
        self.lock = threading.Lock()
        self.finished = deque(sizes.items())
        """(number, bytes) of each finished segment, oldest first."""
        self.active = 0
        """The number of the active segment."""
        self.active_bytes = 0
        self.fd = -1
        """The descriptor of the active segment. While it is -1, `active` names the predecessor of the next one."""
        self.unsynced: list[int] = []
        """Descriptors of finished segments that are not synced yet."""
        self._pinned: dict[int, int] | None = None
        """A read descriptor for each segment, or None until `pin` is called."""
        self._pin_lock = threading.Lock()
        """Held while such a descriptor is duplicated or removed."""

    def oldest(self) -> int:
        """Return the number of the oldest segment."""
        active = self.active  # first, because a segment is listed as finished before the next one becomes active
        try:
            number, _ = self.finished[0]
        except IndexError:
            return active
        return number

    def size(self) -> int:
        """Return the total size of the segments. Without `lock`, it may count one that is being finished twice."""
        return self.active_bytes + sum(size for _, size in self.finished.copy())

    def largest_bytes(self) -> int:
        """Return the size of the largest segment."""
        return max([self.active_bytes, *(size for _, size in self.finished.copy())])

    def follow_finished(self) -> None:
        """Make the last segment of earlier runs, if there is one, the predecessor of the next segment."""
        self.active, self.active_bytes = self.finished[-1] if self.finished else (0, 0)

    def start_next(self, fd: int, size: int) -> None:
        """Finish the active segment, and continue with the next one, which is open as `fd` and has `size` bytes."""
        with self.lock:
            if self.fd >= 0:
                self.finished.append((self.active, self.active_bytes))
                self.unsynced.append(self.fd)
            self.fd = fd
            self.active += 1
            self.active_bytes = size
            self._pin(self.active)

    def take_before(self, before: int) -> Iterator[tuple[int, int]]:
        """Remove and yield (number, bytes) of the finished segments below `before`. The caller must hold `lock`."""
        while self.finished and self.oldest() < before:
            number, size = self.finished.popleft()
            yield number, size
            if self._pinned is not None:
                with self._pin_lock:
                    fd = self._pinned.pop(number, -1)
                close_all(fd)

    @property
    def is_pinned(self) -> bool:
        """Whether `pin` has been called."""
        return self._pinned is not None

    def pin(self) -> None:
        """Keep every segment open from now on, so that its values stay readable if its file is deleted."""
        if self._pinned is not None:
            return
        self._pinned = {}
        for number, _ in self.finished:
            self._pin(number)
        self._pin(self.active)

    def _pin(self, number: int) -> None:
        if self._pinned is not None:
            with suppress(OSError):  # on failure, `open_segment` opens it by name
                self._pinned[number] = layout.open_segment(self._directory, number)

    def open_segment(self, number: int) -> int:
        """Return a new descriptor for reading a segment. May be called from any thread. Raises OSError."""
        with self._pin_lock:
            if self._pinned is not None and number in self._pinned:
                return os.dup(self._pinned[number])
        return layout.open_segment(self._directory, number)

    def close(self) -> None:
        """Close all descriptors."""
        close_all(self.fd, *self.unsynced)
        if self._pinned is not None:
            close_all(*self._pinned.values())
        self.fd = -1
        self.unsynced = []
        self._pinned = None
