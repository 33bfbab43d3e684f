"""Give background work the time that clients leave free. Scans, dumps, flushes and all cleanup follow this one rule.

Such work is done in *slices*, and a request that arrives during a slice waits for its end. While requests are rare,
slices have their full size and follow each other at once. The more requests arrive, the smaller a slice becomes, and
the longer the node rests after it. Both are bounded, so background work finishes under any load.

The load is estimated from counts and not from a clock, so the simulator sees the same pace as a real node.
"""

from __future__ import annotations

from math import ceil, inf
from typing import Final

from zkv.core.node.context import NodeContext

WINDOW_MS: Final = 500.0
"""The load is that of the present or the previous window of this length, whichever is higher. In much shorter windows,
a client that waits for other nodes would seem to have stopped.
"""
QUIET_REQUESTS: Final = 4
"""So many requests in a window slow nothing down. Twice as many halve the slices, and so on."""
MAX_DIVISOR: Final = 8
"""The smallest slice is this many times smaller than a full one."""
FULL_SLICE_MS: Final = 8.0
"""Each kind of work chooses the size of its full slice so that it takes about this long on a slow processor."""
BUSY_SHARE: Final = 0.25
"""The part of the free time that one kind of work gets beside frequent requests. The rest is for what a slice causes at
the backups and at its client, and for the slices of other primaries.
"""
MIN_FREE_SHARE: Final = 0.25
"""At least this part of the time counts as free."""
REQUEST_MS: Final = 0.1
OPERATION_MS: Final = 0.01
"""The estimated time that a node needs for a request, and for each further operation in it."""
BACKLOGGED_MS: Final = 16.0
"""The shortest interval after a slice whose writes queue behind earlier ones. Waiting until none is left would starve
the cleanup, because busy writers always have some.
"""


class ClientLoad:
    """The recent requests of one node's clients, other than those that are themselves background work."""

    __slots__ = ("_context", "_previous_operations", "_previous_requests", "_since_ms", "operations", "requests")

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._since_ms = -inf
        self.requests = self.operations = 0
        """The counts of the present window, to which the components add. A request's first operation is not counted."""
        self._previous_requests = self._previous_operations = 0.0

    def tick(self) -> None:
        """Begin a new window if the present one is over."""
        if (windows := (self._context.now_ms - self._since_ms) / WINDOW_MS) >= 1:
            self._previous_requests, self._previous_operations = self.requests / windows, self.operations / windows
            self._since_ms, self.requests, self.operations = self._context.now_ms, 0, 0

    @property
    def recent_requests(self) -> float:
        """The number of requests in a window."""
        return max(self.requests, self._previous_requests)

    @property
    def is_busy(self) -> bool:
        """Whether background work is slowed down at all."""
        return self.recent_requests > QUIET_REQUESTS

    @property
    def _divisor(self) -> float:
        return min(max(1, self.recent_requests / QUIET_REQUESTS), MAX_DIVISOR)

    def slice_of(self, full_size: int) -> int:
        """Return the size that a slice may have now, which is at least 1."""
        return ceil(full_size / self._divisor)

    def interval_ms(self) -> float:
        """Return the time from the start of one slice to that of the next."""
        if not self.is_busy:
            return 0.0
        used_ms = REQUEST_MS * self.recent_requests + OPERATION_MS * max(self.operations, self._previous_operations)
        share = max(1 / self._divisor, BUSY_SHARE) * max(1 - used_ms / WINDOW_MS, MIN_FREE_SHARE)
        return FULL_SLICE_MS / self._divisor / share


class Pace:
    """Decides when one kind of background work runs its next slice. Each kind has its own, so none starves another."""

    __slots__ = ("_context", "_load", "due_ms")

    def __init__(self, context: NodeContext, load: ClientLoad) -> None:
        self._context = context
        self._load = load
        self.due_ms = -inf
        """The earliest time of the next slice. Read-only for other classes."""

    @property
    def is_due(self) -> bool:
        """Whether this step may run a slice."""
        return self._context.now_ms >= self.due_ms

    def begin(self, *, is_backlogged: bool = False) -> None:
        """Record that this step runs a slice. `is_backlogged` means that the backups lag behind earlier writes."""
        self.due_ms = self._context.now_ms + max(self._load.interval_ms(), BACKLOGGED_MS if is_backlogged else 0.0)
