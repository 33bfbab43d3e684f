"""Decides how long a start waits: for as long as it makes progress, unless the user has given a timeout.

Progress is a step that has not happened before, such as a process that listens or a node that joins. There are finitely
many steps, so a process that keeps crashing does not prolong the wait. The time for which a busy machine starves the
processes does not count as time without progress (`zkv.runtime.deadlines`).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from math import inf
from typing import Any, Final

from zkv.runtime.deadlines import Pids, Starvation

STALL_S: Final = 30.0
"""The least time without progress after which a start gives up."""
LOAD_S: Final = 600.0
"""How long a running process may take to listen. It cannot report any progress while Python loads it."""


class StartWait:
    """The progress of one start. Times are seconds of `time.monotonic`."""

    def __init__(
        self, now_s: float, timeout_s: float | None, pids: Pids, *, is_resuming: bool, timers_s: float = 0.0
    ) -> None:
        """`pids` are the processes that start. `timers_s` is how long the cluster's own timers may delay a step.

        `timeout_s` counts from now, or, if the cluster resumes, from the time when a process last began to listen.
        """
        self.began_s = self._progress_s = now_s
        self._pids = pids
        self._starvation = Starvation(pids)
        """Since the last progress."""
        self._timeout_s = timeout_s
        self._is_resuming = is_resuming
        self._timers_s = timers_s
        self._steps: set[Hashable] = set()
        self._inactive_shards = inf
        self.process_start_s = 0.0
        """How long the first process took to start, which shows how slow the machines are."""

    def record_ready(self, name: str, now_s: float) -> None:
        """Record that a process has started to listen."""
        self.process_start_s = self.process_start_s or min(now_s - self.began_s, LOAD_S)
        if self._timeout_s is None or self._is_resuming:
            self._record(("listens", name), now_s)

    def record_exit(self, name: str, now_s: float) -> None:
        """Record that a process has failed. The others may have waited for it until now."""
        if self._timeout_s is None:
            self._record(("exited", name), now_s)

    def record_status(self, status: Mapping[str, Any], now_s: float) -> None:
        """Record the progress that the manager's status shows."""
        if self._timeout_s is not None:
            return
        for node in status["nodes"]:
            self._record((node["state"], node["name"]), now_s)
        if status["health"] != "forming" and status["inactive_shards"] < self._inactive_shards:
            self._inactive_shards = status["inactive_shards"]
            self.record_progress(now_s)

    def record_progress(self, now_s: float) -> None:
        """Begin the time without progress again."""
        self._progress_s = now_s
        self._starvation = Starvation(self._pids)

    def _record(self, step: Hashable, now_s: float) -> None:
        if step not in self._steps:
            self._steps.add(step)
            self.record_progress(now_s)

    def limit_s(self, *, is_loading: bool) -> float:
        """Return the time allowed without progress. `is_loading` says whether some process does not listen yet."""
        if self._timeout_s is not None:
            return self._timeout_s
        return (LOAD_S if is_loading else STALL_S) + self._timers_s + self.process_start_s

    def left_s(self, now_s: float, *, is_loading: bool) -> float:
        """Return the time until the start gives up, if nothing happens."""
        starved_s = self._starvation.longest_s() if self._timeout_s is None else 0.0
        return self._progress_s + self.limit_s(is_loading=is_loading) + starved_s - now_s
