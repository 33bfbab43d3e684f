"""Keeps cluster time at a node: the manager's clock, as an offset to this machine's boot clock (SAFETY 28).

The node regularly asks the manager for the time. The answer is made after the question was sent and before the answer
arrives, so it gives a lower and an upper bound of the offset (Cristian, "Probabilistic clock synchronization", 1989).
An offset within the bounds stays as it is. Otherwise it moves to the nearer bound, no faster than two clocks may drift
apart. So setting a wall clock changes nothing, a manager that is suddenly wrong changes little, and without the manager
time goes on.

The first offset is the lower bound: the question may have waited long for a manager that was not running yet, and a
clock that is a little behind expires nothing early.
"""

from __future__ import annotations

from typing import Final

SYNC_INTERVAL_MS: Final = 1000.0
"""Interval of the questions."""
LATE_REPLY_MS: Final = 5000.0
"""After a slow answer, the next question waits as long as the answer took, but no longer than this."""
RETRY_MS: Final = 100.0
"""Pause before the manager is asked again if it did not know the time, or if its answer was the first."""


class ClusterClock:
    """Cluster time: milliseconds since the Unix epoch, by a wall clock that was read when the cluster was created."""

    __slots__ = ("_drift", "_due_ms", "_offset_ms", "_requested_ms", "_synced_ms", "_uncertainty_ms")

    def __init__(self, drift_margin: float) -> None:
        self._drift = drift_margin
        self._offset_ms: float | None = None
        self._requested_ms: float | None = None
        """When the oldest unanswered question was sent."""
        self._due_ms = float("-inf")
        self._synced_ms = 0.0
        self._uncertainty_ms = 0.0
        """By how much the offset may be wrong because its answer was slow."""

    def at(self, now_ms: float) -> int:
        """Cluster time when this node's clock shows `now_ms`; 0: not known yet."""
        return 0 if self._offset_ms is None else int(now_ms + self._offset_ms)

    def is_due(self, now_ms: float) -> bool:
        """Whether the manager is to be asked now."""
        return now_ms >= self._due_ms

    @property
    def due_ms(self) -> float:
        """When the manager is to be asked next."""
        return self._due_ms

    def record_request(self, now_ms: float) -> None:
        """Note that a question is sent."""
        self._due_ms = now_ms + SYNC_INTERVAL_MS
        if self._requested_ms is None:
            self._requested_ms = now_ms

    def record_reply(self, cluster_ms: int, now_ms: float) -> None:
        """Take the manager's answer. 0: the manager does not know the time either."""
        sent_ms, self._requested_ms = self._requested_ms, None
        if sent_ms is None:
            return
        # Answers to earlier questions may still arrive. None of them may be taken for the answer to the next question.
        self._due_ms = max(self._due_ms, now_ms + min(now_ms - sent_ms, LATE_REPLY_MS))
        if not cluster_ms:
            self._due_ms = now_ms + max(RETRY_MS, min(now_ms - sent_ms, LATE_REPLY_MS))
            return
        lowest, highest = cluster_ms - now_ms, cluster_ms - sent_ms
        if self._offset_ms is None:
            # The first question may have waited for long, and then keys that expire soon would do so early.
            self._due_ms = now_ms + min(now_ms - sent_ms, RETRY_MS)
            self._offset_ms = lowest
            self._uncertainty_ms = highest - lowest
        else:
            error_ms = min(max(self._offset_ms, lowest), highest) - self._offset_ms
            max_step_ms = self._drift * (now_ms - self._synced_ms) + self._uncertainty_ms
            self._uncertainty_ms = min(self._uncertainty_ms, highest - lowest)
            self._offset_ms += min(max(error_ms, -max_step_ms), max_step_ms)
        self._synced_ms = now_ms
