"""Describes the progress of a start that takes long, because nodes replay their WALs or do not join, or shards move."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

INTERVAL_S: Final = 1.0
"""Minimum time between two lines."""
PATIENCE_S: Final = 15.0
"""Until then, only the replay of a WAL is reported, so that an ordinary start prints nothing."""


def describe_start(status: Mapping[str, Any]) -> str:
    """Return what a start is waiting for. The percentage is that of the slowest node."""
    from zkv.core.manager.event_log import join_names

    reading = status["reading"]
    if reading:
        who = "1 node is replaying its" if len(reading) == 1 else f"{len(reading)} nodes are replaying their"
        return f"{who} WAL ({100 * min(reading.values()):.0f} %)"
    up = {node["name"] for node in status["nodes"] if node["state"] == "up"}
    absent = sorted({node["name"] for node in status["nodes"]} - up)
    return f"waiting for {join_names(absent) or 'the nodes'} to join"


class StartProgress:
    """Passes a line to `show` when the progress has changed. Times are on the monotonic clock."""

    def __init__(self, show: Callable[[str], None], now_s: float) -> None:
        self._show = show
        self._began_s = self._due_s = now_s
        self._line = ""
        self._is_resizing = False

    def update(self, status: Mapping[str, Any], now_s: float) -> None:
        """Consider the manager's `status` of a cluster that is not ready yet."""
        is_late = now_s - self._began_s >= PATIENCE_S and any(node["state"] != "up" for node in status["nodes"])
        if status["reading"] or is_late:
            self._report(describe_start(status), now_s)

    def update_loading(self, names: Sequence[str], now_s: float) -> None:
        """Consider the processes that do not listen yet."""
        if names and now_s - self._began_s >= PATIENCE_S:
            from zkv.core.manager.event_log import join_names

            self._report(f"waiting for {join_names(list(names))} to start", now_s)

    def update_resize(self, status: Mapping[str, Any], now_s: float) -> None:
        """Consider the `status` of a cluster that serves, but has not reached its new size yet."""
        if not self._is_resizing:
            self._is_resizing = True
            self._due_s = now_s
            self._report("the data is served, and is moving to its new nodes and replicas", now_s)
            self._due_s = now_s + PATIENCE_S
        elif now_s >= self._due_s:
            work = f"draining {', '.join(status['draining'])}" if status["draining"] else "moving shards"
            self._report(f"{work} ({now_s - self._began_s:.0f} s)", now_s)
            self._due_s = now_s + PATIENCE_S

    def _report(self, progress: str, now_s: float) -> None:
        line = f"starting: {progress}"
        if now_s >= self._due_s and line != self._line:
            self._line = line
            self._due_s = now_s + INTERVAL_S
            with suppress(OSError):  # the terminal may have been closed
                self._show(line)
