"""A single-threaded event loop for file descriptors, signals and timers.

asyncio could do the same, but takes 40 ms longer to import.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import os
import selectors
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable

__all__ = ["Loop", "Timer"]


class Timer:
    """A scheduled callback. `cancel` may be called at any time, and more than once."""

    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class Loop:
    """The event loop. It must run in the main thread, which handles signals. Only `post` is thread-safe."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._timers: list[tuple[float, int, Timer]] = []
        self._order = itertools.count()
        self._signals: dict[int, Callable[[], None]] = {}
        self._previous: dict[int, object] = {}
        self._posted: deque[Callable[[], None]] = deque()
        # One pipe for signals (one byte each, the signal's number) and for `post` (a zero byte).
        self._wake_read, self._wake_write = os.pipe()
        self._post_lock = threading.Lock()
        self._closed = False
        os.set_blocking(self._wake_read, False)
        os.set_blocking(self._wake_write, False)
        self._previous_wakeup = signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        self.add(self._wake_read, self._drain_wake)

    def add(self, fd: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever `fd` is readable."""
        self._selector.register(fd, selectors.EVENT_READ, callback)

    def remove(self, fd: int) -> None:
        """Stop watching `fd`. Call this before closing `fd`."""
        self._selector.unregister(fd)

    def on_signals(self, numbers: Iterable[int], callback: Callable[[], None]) -> None:
        """Call `callback` from the loop whenever one of the signals has arrived."""
        for number in numbers:
            self._signals[number] = callback
            self._previous.setdefault(number, signal.signal(number, lambda *_: None))

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` from any thread. Callbacks run in the order of posting. Does nothing after `close`."""
        with self._post_lock:  # after `close` the descriptor's number may belong to another file
            if self._closed:
                return
            self._posted.append(callback)
            with contextlib.suppress(BlockingIOError):  # the pipe is full: the loop will wake up anyway
                os.write(self._wake_write, b"\0")

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Call `callback` once, `delay_s` seconds from now."""
        timer = Timer(callback)
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), timer))
        return timer

    def run_once(self) -> None:
        """Block until there is an event or a timer is due, and run the callbacks."""
        for key, _ in self._selector.select(self._until_next_timer_s()):
            callback: Callable[[], None] = key.data
            # An earlier callback of this round may have removed it.
            if self._selector.get_map().get(key.fd) is key:
                callback()
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            _, _, timer = heapq.heappop(self._timers)
            if timer.callback is not None:
                timer.callback()

    def close(self) -> None:
        """Restore the previous signal handlers, and close the loop's own descriptors."""
        for number, handler in self._previous.items():
            signal.signal(number, handler if handler is not None else signal.SIG_DFL)  # type: ignore[arg-type]
        signal.set_wakeup_fd(self._previous_wakeup)
        self._selector.close()
        with self._post_lock:
            self._closed = True
            os.close(self._wake_read)
            os.close(self._wake_write)

    def _until_next_timer_s(self) -> float | None:
        while self._timers and self._timers[0][2].callback is None:
            heapq.heappop(self._timers)
        return max(0.0, self._timers[0][0] - time.monotonic()) if self._timers else None

    def _drain_wake(self) -> None:
        try:
            numbers = set(os.read(self._wake_read, 4096))
        except BlockingIOError:
            return
        for number in sorted(numbers):
            if number == 0:
                for _ in range(len(self._posted)):
                    self._posted.popleft()()
            elif number in self._signals:
                self._signals[number]()
