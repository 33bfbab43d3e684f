"""Hold commands while the cluster is unavailable, so that a client sees what it would see of a paused Redis.

No error keeps every worker alive. Celery recovers from a closed connection and from LOADING, but exits on TRYAGAIN. RQ
recovers from the first two only while it is idle, and arq from none. All of them wait for a reply that is late.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from zkv.gateway.outages.resends import AbandonedWrites

if TYPE_CHECKING:
    from zkv.gateway.outages.holder import Holder

HoldMode = Literal["always", "never"]


class Dropped(Exception):
    """A connection must be closed after the replies that it has, and must execute nothing more."""


class Holds:
    """The state of holding that all connections of a gateway share."""

    def __init__(self, mode: HoldMode) -> None:
        self.mode = mode
        self.is_stopping = False
        """Whether the gateway is shutting down, so that no command may wait any longer."""
        self.abandoned = AbandonedWrites()
        self.finishing: dict[Holder, None] = {}
        """The connections whose clients may just have timed out, oldest first."""
