"""Hold commands while the cluster is unavailable, so that a client sees what it would see of a paused Redis.

No error keeps every worker alive. Celery recovers from a closed connection and from LOADING, but exits on TRYAGAIN. RQ
recovers from the first two only while it is idle, and arq from none. All of them wait for a reply that is late. Other
programs rely on getting TRYAGAIN before their timeout ends, so by default the gateway holds only blocking commands, the
commands of `task_queues`, and all commands of a connection that has proved to belong to a worker. With
`--hold always`, every connection counts as a worker's.
"""

from __future__ import annotations

import asyncio
from typing import Final, Literal

from zkv.gateway import limits
from zkv.gateway.outages.resends import AbandonedWrites

HoldMode = Literal["auto", "always", "never"]
_PATIENCE_TICKS: Final = 4
TICK_S: Final = limits.PATIENCE_S / _PATIENCE_TICKS


class Dropped(Exception):
    """A command ends without a reply. Its connection must be closed, and must execute nothing more."""


class Ticks:
    """A clock that stands still while the gateway is too busy to read, which would look like a client that waits."""

    def __init__(self) -> None:
        self._now = self._until = 0

    def mark(self) -> int:
        """Return the tick at which `limits.PATIENCE_S` will have passed, and keep the clock running until then."""
        if self._now == self._until:
            asyncio.get_running_loop().call_later(TICK_S, self._advance)
        self._until = self._now + _PATIENCE_TICKS
        return self._until

    def is_old(self, mark: int) -> bool:
        """Return whether the clock has reached a mark."""
        return self._now >= mark

    def _advance(self) -> None:
        self._now += 1
        if self._now < self._until:
            asyncio.get_running_loop().call_later(TICK_S, self._advance)


class Holds:
    """The state of holding that all connections of a gateway share."""

    def __init__(self, mode: HoldMode = "auto") -> None:
        self.mode = mode
        self.is_stopping = False
        """Whether the gateway is shutting down, so that no command may wait any longer."""
        self.abandoned = AbandonedWrites()
        self.ticks = Ticks()
        self.finishing: dict[asyncio.Task[object], object] = {}
        """The task of each connection whose client may just have timed out -> its database, oldest first."""
