"""Notice when a process's writes to its disk hang or are slow, and log that while it happens.

A thread that is blocked in a system call can report nothing, so a thread of its own looks at the writers once a second.
It counts its observations instead of reading the clock, so a process that was paused does not blame its disk.
"""

from __future__ import annotations

import logging
import threading
from math import inf
from typing import Final

from zkv.runtime.clock import now_ms

OBSERVE_MS: Final = 1000
SLOW_MS: Final = 1000.0
"""An operation that takes this long is slow."""
RECENT_MS: Final = 2000.0
"""For how long the last operation still describes the disk. It exceeds the interval between the syncs of a WAL."""
LOG_INTERVAL_MS: Final = 10_000


class DiskTimer:
    """Times one kind of disk operation of one thread, each in a `with` statement."""

    __slots__ = ("began_ms", "slow_until_ms")

    def __init__(self) -> None:
        self.began_ms = inf
        """When the running operation began, or inf if there is none."""
        self.slow_until_ms = -inf
        """Until when the disk counts as slow because of the last operation."""

    def __enter__(self) -> None:
        self.began_ms = now_ms()

    def __exit__(self, *_: object) -> None:
        time_ms = now_ms()
        self.slow_until_ms = time_ms + RECENT_MS if time_ms - self.began_ms >= SLOW_MS else -inf
        self.began_ms = inf

    def hangs(self, time_ms: float) -> bool:
        """Return whether the running operation is slow already."""
        return time_ms - self.began_ms >= SLOW_MS


class DiskWatchdog:
    """Watches the operations on one disk, from `start` until `close`."""

    def __init__(self, logger: logging.Logger, subject: str, consequence: str) -> None:
        """`subject` names the files in log lines, and `consequence` says what a slow disk means for the cluster."""
        self._logger = logger
        self._subject = subject
        self._consequence = consequence
        self.event_loop = DiskTimer()
        """Times the syncs of the event loop."""
        self.writes = DiskTimer()
        """Times the writes and syncs that a thread makes for it."""
        self.background = DiskTimer()
        """Times the syncs of another thread."""
        self.checks = DiskTimer()
        """Times the inspection of files."""
        self.slow_ms = 0
        """For how long the disk has been slow without interruption, or 0 if it is not."""
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="disk-watchdog", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def _run(self) -> None:
        while not self._is_closing.wait(OBSERVE_MS / 1000):
            self.observe(now_ms())

    def observe(self, time_ms: float) -> None:
        """Update `slow_ms`, and log when the disk becomes slow, stays slow, or recovers."""
        timers = self.event_loop, self.writes, self.background, self.checks
        hangs = any(timer.hangs(time_ms) for timer in timers)
        if not hangs and all(time_ms >= timer.slow_until_ms for timer in timers):
            if self.slow_ms > OBSERVE_MS:
                self._logger.info("syncs of %s are fast again after %d s", self._subject, self.slow_ms // 1000)
            self.slow_ms = 0
            return
        self.slow_ms += OBSERVE_MS
        if self.slow_ms % LOG_INTERVAL_MS == 2 * OBSERVE_MS:
            state = "a sync hangs" if hangs else "syncs take more than a second"
            self._logger.warning(
                "the disk of %s has been slow for %d s (%s): %s",
                *(self._subject, self.slow_ms // 1000, state, self._consequence),
            )

    def close(self) -> None:
        """Stop the thread."""
        self._is_closing.set()
        if self._thread.ident is not None:
            self._thread.join()
