"""Recognize a write that a client sends again after its own timeout, while the gateway was holding the first copy.

The first copy may wait at a paused node, and take effect when the outage ends. The second copy therefore gets UNKNOWN
and is not executed. The protocol of Redis has no ids for commands, so a copy is the same command from the same address
shortly afterwards. If another client has sent it, that client gets UNKNOWN instead, which is never a wrong reply.

The writes of a worker are exempt. A worker exits on UNKNOWN, and its library expects to repeat commands, as with Redis.
With `--hold always`, every connection counts as a worker's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from typing import Final

from zkv.gateway import limits
from zkv.gateway.resp.requests import Request

RESENT: Final = (
    "UNKNOWN the command may or may not have been executed: the same command was waiting for the cluster when its "
    "client disconnected, so it is not executed again"
)


def fingerprint(machine: str, database: int, requests: Sequence[Request]) -> Hashable:
    """Return what identifies one command, or the commands of an EXEC, without keeping their arguments."""
    return machine, database, hash(tuple(map(tuple, requests)))


class AbandonedWrites:
    """The held writes whose clients have left in the last `limits.RESEND_S` seconds."""

    def __init__(self) -> None:
        self.expiries: dict[Hashable, list[asyncio.TimerHandle]] = {}
        """Fingerprint -> a timer for each such write, oldest first. Read-only for other classes."""

    def add(self, write: Hashable) -> None:
        """Expect one copy of a write."""
        timer = asyncio.get_running_loop().call_later(limits.RESEND_S, self.take, write)
        self.expiries.setdefault(write, []).append(timer)

    def take(self, write: Hashable) -> bool:
        """Return whether a copy of this write is expected, and expect one fewer."""
        if (timers := self.expiries.get(write)) is None:
            return False
        timers.pop(0).cancel()
        if not timers:
            del self.expiries[write]
        return True
