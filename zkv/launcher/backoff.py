"""How soon a process that ended is started again: at once if it ran for a while, ever later if it did not."""

from __future__ import annotations

__all__ = ["Backoff"]


class Backoff:
    """The restart delays of one process and its successors. Times are seconds of `time.monotonic`."""

    def __init__(self, first_s: float, limit_s: float, steady_s: float) -> None:
        """The first restart, and any after a run of at least `steady_s`, is immediate. If the new process ends sooner,
        the delay is `first_s`, doubled each time it happens again, up to `limit_s`."""
        self._first_s = first_s
        self._limit_s = limit_s
        self._steady_s = steady_s
        self._started_s = 0.0
        self._next_s = 0.0

    def record_start(self, now_s: float) -> None:
        """The process has just been started."""
        self._started_s = now_s

    def delay_after_exit(self, now_s: float) -> float:
        """The process has just ended. Returns how many seconds to wait before it is started again."""
        if now_s - self._started_s >= self._steady_s:
            self._next_s = 0.0
        delay_s = self._next_s
        self._next_s = min(self._limit_s, max(self._first_s, 2 * delay_s))
        return delay_s
