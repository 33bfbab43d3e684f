"""Recognize a write that a client sends again after its own timeout, while the gateway was holding the first copy.

The protocol of Redis has no ids for commands, so a copy is the same command from the same address shortly afterwards.
It is executed, as by Redis, but stays in the gateway until its keys can be written. Otherwise each timeout of a client
would leave another copy at a paused node, and all would take effect when the outage ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from zkv.gateway import limits, table
from zkv.gateway.execution.plans import Plan
from zkv.gateway.resp.requests import Request


class Write(NamedTuple):
    """One command, or the commands of an EXEC, that a client would send again."""

    address: str
    database: int
    requests: Sequence[Request]

    def fingerprint(self) -> Hashable:
        """Return what it shares with its copies, without keeping its arguments."""
        return self.address.rpartition(":")[0], self.database, hash(tuple(map(tuple, self.requests)))


def may_conflict(first: Iterable[Write], second: Iterable[Write]) -> bool:
    """Return whether two groups of writes may use the same key."""
    first_names = _names_in(first)
    second_names = _names_in(second)
    if first_names is None or second_names is None:
        return first_names != set() and second_names != set()
    return not first_names.isdisjoint(second_names)


def _names_in(writes: Iterable[Write]) -> set[bytes] | None:
    """Return the keys that writes use, or None if they may use any, as a script or a flush does."""
    names: set[bytes] = set()
    for write in writes:
        for request in write.requests:
            command = table.find(request)
            if command.keys == table.NO_KEYS or command.name == "sort":  # its options can name further keys
                return None
            first, last, step = command.keys
            names.update(request[first : last + 1 or None : step])
            if command.name.endswith("store"):  # its sources follow their number
                names.update(request[first:])
    return names


class AbandonedWrites:
    """The held writes whose clients have recently left."""

    def __init__(self) -> None:
        self.expiries: dict[Hashable, list[asyncio.TimerHandle]] = {}
        """Fingerprint -> a timer for each such write, oldest first. Read-only for other classes."""

    def add(self, write: Hashable) -> None:
        """Expect one copy of a write."""
        timer = asyncio.get_running_loop().call_later(limits.RESEND_S, self.take, write)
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
    """The writes of one connection that its client may send again if it gives up."""

    def __init__(self, abandoned: AbandonedWrites) -> None:
        self._abandoned = abandoned
        self.planned: list[tuple[Plan, Write]] = []
        self.running: list[Write] = []
        self._may_have_effect = True

    def take_copies(self) -> list[Write]:
        """Return the running writes that repeat abandoned ones, which are then forgotten."""
        abandoned = self._abandoned
        if not abandoned.expiries:
            return []
        return [write for write in self.running if abandoned.take(write.fingerprint())]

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
        self._may_have_effect = len(self.running) > 1
        yield
        self._may_have_effect = True

    def unfinished(self) -> list[Write]:
        """Return the writes that have been parsed and not answered."""
        return [*self.running, *(write for _, write in self.planned)]

    def abandon(self) -> None:
        """Expect a copy of each write that may have an effect."""
        if self._may_have_effect:
            for write in self.running:
                self._abandoned.add(write.fingerprint())
        self.running = []
