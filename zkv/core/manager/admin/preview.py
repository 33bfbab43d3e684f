"""Spread the computation of a rebalancing preview over several requests.

Nodes treat a manager that blocks for long as failed. In a large cluster, each request of the operator therefore
computes only one more slice of the preview, and the operator's command repeats the request until it is finished.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

PREVIEW_MS: Final = 2000.0
"""An unfinished preview is discarded unless it is requested again within this time."""


class PlanPreview:
    """The preview that an operator is waiting for."""

    def __init__(self) -> None:
        self._replies: Iterator[dict[str, Any]] = iter(())
        self._requested_ms = 0.0

    def advance(self, start: Callable[[], Iterator[dict[str, Any]]], awake_ms: float) -> dict[str, Any]:
        """Return the next reply of the computation in progress. If there is none, call `start` to begin one."""
        previous_ms = self._requested_ms
        self._requested_ms = awake_ms
        if awake_ms - previous_ms < PREVIEW_MS:
            reply = next(self._replies, None)
            if reply:
                return reply
        self._replies = start()
        return next(self._replies)
