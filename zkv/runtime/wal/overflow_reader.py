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

from zkv.core.node.storage.entries import Place
from zkv.runtime.system import nonblocking_pipe, read_cached

THREADS: Final = 4


class Reader:
    """The values that one node has asked for."""

    def __init__(self, open_segment: Callable[[int], int]) -> None:
        """`open_segment` returns a new descriptor of a segment, in any thread."""
        self._open_segment = open_segment
        self._threads = ThreadPoolExecutor(THREADS, "log-read")
        self._done: deque[tuple[bytes, bytes | None]] = deque()
        self.fd, self._bell = nonblocking_pipe()
        """Readable when a thread has read something."""

    def ask(self, wanted: Iterable[tuple[bytes, Place]]) -> None:
        """Read these values, each with its name."""
        for name, place in wanted:
            content = self._read(place, read_cached)
            if content is not None:
                self._done.append((name, content))
            else:
                self._threads.submit(self._fetch, name, place)

    def _fetch(self, name: bytes, place: Place) -> None:
        self._done.append((name, self._read(place, os.pread)))
        with suppress(BlockingIOError):  # the bell has rung already
            os.write(self._bell, b"!")

    def _read(self, place: Place, read: Callable[[int, int, int], bytes]) -> bytes | None:
        """The bytes at a place; None if they cannot be read, or not in this way."""
        try:
            file = self._open_segment(place.segment)
            try:
                content = read(file, place.length, place.begin)
            finally:
                os.close(file)
        except OSError:
            return None
        return content if len(content) == place.length else None

    @property
    def has_some(self) -> bool:
        """Whether `take` has something."""
        return bool(self._done)

    def take(self) -> list[tuple[bytes, bytes | None]]:
        """What was read since the last call: (name, value); None: it cannot be read."""
        with suppress(BlockingIOError):
            os.read(self.fd, 4096)
        return [self._done.popleft() for _ in range(len(self._done))]

    def close(self) -> None:
        """End the threads."""
        self._threads.shutdown(cancel_futures=True)
        os.close(self.fd)
        os.close(self._bell)
