"""Recognize a write that a client sends again after its own timeout, while the gateway was holding the first copy.

The first copy may wait at a paused node, and take effect when the outage ends. The second copy therefore gets UNKNOWN
and is not executed. The protocol of Redis has no ids for commands, so a copy is the same command from the same address
shortly afterwards. If another client has sent it, that client gets UNKNOWN instead, which is never a wrong reply.

A worker exits on UNKNOWN, and its library expects to repeat commands, as with Redis. Its copy is executed, but stays in
the gateway until its keys can be written. Otherwise each of its timeouts would leave another copy at a node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from zkv.gateway import limits
from zkv.gateway.execution.plans import Plan
from zkv.gateway.resp.requests import Request

RESENT: Final = (
    "UNKNOWN the command may or may not have been executed: the same command was waiting for the cluster when its "
    "client disconnected, so it is not executed again"
)


class Write(NamedTuple):
    """One command, or the commands of an EXEC, that a client would send again."""

    address: str
    database: int
    requests: Sequence[Request]

    def fingerprint(self, is_worker: bool) -> Hashable:
        """Return what it shares with its copies, without keeping its arguments."""
        return self.address.rpartition(":")[0], self.database, is_worker, hash(tuple(map(tuple, self.requests)))


class AbandonedWrites:
    """The held writes whose clients have recently left."""

    def __init__(self) -> None:
        self.expiries: dict[Hashable, list[asyncio.TimerHandle]] = {}
        """Fingerprint -> a timer for each such write, oldest first. Read-only for other classes."""

    def add(self, write: Hashable, within_s: float) -> None:
        """Expect one copy of a write."""
        timer = asyncio.get_running_loop().call_later(within_s, self.take, write)
        self.expiries.setdefault(write, []).append(timer)

    def take(self, write: Hashable) -> bool:
        """Return whether a copy of this write is expected, and expect one fewer."""
        timers = self.expiries.get(write)
        if timers is None:
            return False
        timers.pop(0).cancel()
        if not timers:
            del self.expiries[write]
        return True


class OpenWrites:
    """The held writes of one connection that its client will send again if it gives up."""

    def __init__(self, abandoned: AbandonedWrites) -> None:
        self._abandoned = abandoned
        self.planned: list[tuple[Plan, Write]] = []
        self.running: list[Write] = []
        self.copies: list[Write] = []
        """The writes of the current pipeline that were refused as copies."""

    def is_copy(self, write: Write, is_worker: bool) -> bool:
        """Return whether a write repeats an abandoned one, which is then forgotten."""
        return bool(self._abandoned.expiries) and self._abandoned.take(write.fingerprint(is_worker))

    def begin(self, following: Plan) -> None:
        """Note that the planned writes begin, except that of the plan which follows their run."""
        begun = self.planned
        self.planned = []
        if begun:
            last_plan, _ = begun[-1]
            if last_plan is following:
                self.planned.append(begun.pop())
        self.running = [write for _, write in begun]

    @contextmanager
    def without_effect(self) -> Iterator[None]:
        """Expect no copy of a single write if its client leaves within the block."""
        running = self.running
        if len(running) <= 1:
            self.running = []
        yield
        self.running = running

    def abandon(self, is_worker: bool) -> None:
        """Expect a copy of each write that may have an effect."""
        within_s = limits.WORKER_RESEND_S if is_worker else limits.RESEND_S
        for write in self.running + self.copies:
            self._abandoned.add(write.fingerprint(is_worker), within_s)
        self.running = []
        self.copies = []
