"""Reads values from a node's log that are not in memory any more, while the node goes on (`zkv.core.node.storage.overflow`).

What the system still has in its page cache is read at once. For the rest there are a few threads, so that a node never
waits for its disk.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from zkv.core.node.storage.entries import WalLocation
from zkv.runtime.system import nonblocking_pipe, read_cached

THREADS: Final = 4


class OverflowReader:
    """The values that one node has asked for."""

    def __init__(self, open_segment: Callable[[int], int]) -> None:
        """`open_segment` returns a new descriptor of a segment, in any thread."""
        self._open_segment = open_segment
        self._threads = ThreadPoolExecutor(THREADS, "log-read")
        self._done: deque[tuple[bytes, bytes | None]] = deque()
        self.fd, self._wakeup_fd = nonblocking_pipe()
        """Readable when a thread has read something."""

    def submit(self, wanted: Iterable[tuple[bytes, WalLocation]]) -> None:
        """Read these values, each with its name."""
        for name, location in wanted:
            content = self._read(location, read_cached)
            if content is not None:
                self._done.append((name, content))
            else:
                self._threads.submit(self._fetch, name, location)

    def _fetch(self, name: bytes, location: WalLocation) -> None:
        self._done.append((name, self._read(location, os.pread)))
        with suppress(BlockingIOError):  # the bell has rung already
            os.write(self._wakeup_fd, b"!")

    def _read(self, location: WalLocation, read: Callable[[int, int, int], bytes]) -> bytes | None:
        """The bytes at a place; None if they cannot be read, or not in this way."""
        try:
            file = self._open_segment(location.segment)
            try:
                content = read(file, location.length, location.begin)
            finally:
                os.close(file)
        except OSError:
            return None
        return content if len(content) == location.length else None

    @property
    def has_results(self) -> bool:
        """Whether `take` has something."""
        return bool(self._done)

    def take_results(self) -> list[tuple[bytes, bytes | None]]:
        """What was read since the last call: (name, value); None: it cannot be read."""
        with suppress(BlockingIOError):
            os.read(self.fd, 4096)
        return [self._done.popleft() for _ in range(len(self._done))]

    def close(self) -> None:
        """End the threads."""
        self._threads.shutdown(cancel_futures=True)
        os.close(self.fd)
        os.close(self._wakeup_fd)
