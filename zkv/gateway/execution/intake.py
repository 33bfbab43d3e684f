"""Spread the requests of a burst over several iterations of the event loop.

Thousands of connections can have input in one iteration. Parsing and planning all of it would take seconds, in which
the commands that have begun could read no reply from the cluster, and would run out of time.

Invariant: connections are served in the order in which they have asked.
"""

from __future__ import annotations

import asyncio
from collections import deque

from zkv.gateway import limits
from zkv.runtime.clock import now_s


class Intake:
    """The connections of a gateway whose input waits for a later iteration."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._unserved = 0
        """The connections that wait, and those that have been woken but have not yet run."""
        self._full_s: float | None = None
        """When the current iteration has served enough, or None if it has not served any connection."""

    def must_wait(self) -> bool:
        """Return whether a connection must `wait` before it is served."""
        if self._full_s is None:  # the first connection of this iteration starts its time budget
            self._full_s = now_s() + limits.INTAKE_S
            asyncio.get_running_loop().call_soon(self._begin_iteration)
            return self._unserved > 0
        return self._unserved > 0 or now_s() > self._full_s

    async def wait(self) -> None:
        """Wait for the turn of a connection for which `must_wait` has just returned True."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        self._unserved += 1
        try:
            await turn
        finally:
            self._unserved -= 1

    def _begin_iteration(self) -> None:
        """Wake the next few waiting connections, and repeat that in each iteration of the loop until none is left."""
        for _ in range(min(len(self._waiting), limits.INTAKE_CONNECTIONS)):
            turn = self._waiting.popleft()
            if not turn.cancelled():
                turn.set_result(None)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._begin_iteration)
        else:
            self._full_s = None
