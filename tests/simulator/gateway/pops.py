"""Push unique items, and take them with blocking pops. Each item must reach exactly one client."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import Final

from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.simulator.gateway.redis import CLOSED, Redis, outcome_of
from tests.simulator.gateway.servers import Servers
from tests.simulator.hosts.part import expect
from zkv.gateway import limits

PUSHES: Final = "RPUSH jobs1", "LPUSH jobs2", "ZADD ranked 1"
POPS: Final = "BLPOP jobs1", "BRPOP jobs2 jobs1", "BZPOPMIN ranked", "BLMOVE jobs1 jobs2 LEFT RIGHT"
CONTENTS: Final = "LRANGE jobs1 0 -1", "LRANGE jobs2 0 -1", "ZRANGE ranked 0 -1"


class Pops:
    """The activities of producers and consumers."""

    def __init__(self, part: Servers) -> None:
        self._part = part
        self._rng = part.rng
        self._pushed: dict[str, str] = {}
        """Item -> the outcome of its push."""
        self._popped: list[str] = []
        self._doubtful_pops = 0
        """How many pops may have lost an item."""

    async def push(self) -> None:
        """Push an item."""
        item = self._part.unique()
        with self._part.connect() as redis:
            (reply,) = await redis.pipeline(f"{self._rng.choice(PUSHES)} {item}")
        self._pushed[item] = outcome_of(reply)

    async def pop(self) -> None:
        """Wait for an item, and sometimes leave meanwhile."""
        part = self._part
        command = self._rng.choice(POPS)
        wait_s = self._rng.choice((0.02, 0.2))
        with part.connect() as redis:
            await redis("PING")
            began_ms = part.now_ms
            warnings = len(redis.server.warnings)
            leaves = self._rng.random() < 0.4
            if leaves:
                redis.leave_after(part.moment_s())
            (reply,) = await redis.pipeline(f"{command} {wait_s}")
        taken_s = part.seconds_since(redis.server, began_ms)
        problem = f"{command} {wait_s} got {reply!r} after {taken_s:.3f} s"
        part.require(reply is not None or taken_s >= wait_s, "wrong-result", problem)
        if part.hold != "never":
            is_early = reply == "TRYAGAIN" and taken_s < 2 * limits.DEADLINE_S
            part.require(reply != "UNKNOWN" and not is_early, "unexpected-error", problem)
        has_warned = any("put back" in text for text in redis.server.warnings[warnings:])
        if reply is not None and outcome_of(reply) == OK and not has_warned:
            part.require(not redis.tcp.has_written_after_eof, "lost-write", f"{problem}, when its client had left")
        if isinstance(reply, list) and has_warned:
            self._doubtful_pops += 1
        elif isinstance(reply, list):
            part.require(reply[1] not in self._popped, "duplicate-write", f"{problem}, as another pop did")
            self._popped.append(reply[1])
            part.sim.counters["items of blocking pops"] += 1
        elif reply is CLOSED and leaves and redis.server.alive and taken_s < limits.DEADLINE_S and part.has_steady_time:
            part.sim.counters["blocking pops abandoned"] += 1
        elif outcome_of(reply) == UNKNOWN and "MOVE" not in command:
            self._doubtful_pops += 1

    async def wait_in_line(self) -> None:
        """Let three clients wait, of which one leaves. The others must be woken in the order of their arrival."""
        part = self._part
        key = self._part.unique()
        with part.connect() as producer, ExitStack() as stack:
            server = self._rng.choice(part.targets)
            waiters = [stack.enter_context(Redis(server)) for _ in range(3)]
            for waiter in waiters:
                waiter.send(f"BLPOP {key} {4 * part.timeout_s}")
                await asyncio.sleep(part.timeout_s / 8)
            waiters.pop(self._rng.randrange(3)).tcp.leave()
            await asyncio.sleep(0.002)
            await producer(f"RPUSH {key} first second")
            pushed_ms = part.now_ms
            replies = [await waiter.read() for waiter in waiters]
        expect(replies == [[key, "first"], [key, "second"]], f"the waiters of a list got {replies}")
        expect(part.now_ms - pushed_ms < 1000 * part.timeout_s, "the waiters of a list were woken late")

    async def leave_during_pop(self) -> None:
        """Leave during a pop. Its item must return to its place, and the next command must not be executed."""
        part = self._part
        key = self._part.unique()
        with part.connect() as redis, part.connect() as leaving:
            await redis(f"RPUSH {key} a b")
            leaving.leave_after(0.0005)
            command = self._rng.choice(("BLPOP @", "BRPOP @", "BLMOVE @ @active LEFT RIGHT")).replace("@", key)
            reply, _ = await leaving.pipeline(f"{command} 1", f"DEL {key}")
            left = await redis(f"LRANGE {key} 0 -1")
        expect(reply is not CLOSED or left == ["a", "b"], f"an abandoned pop has left {left} of a and b")

    async def count_items(self) -> None:
        """Compare what was pushed with what was popped or is left."""
        with self._part.connect() as redis:
            contents = await redis("MULTI", *CONTENTS, "EXEC")
        found = self._popped + [item for items in contents for item in items]
        require = self._part.require
        for item in found:
            require(found.count(item) == 1, "duplicate-write", f"the item {item} exists twice")
            require(self._pushed[item] != NOT_DONE, "failed-write-applied", f"the push of {item} had failed")
        lost = [item for item, outcome in self._pushed.items() if outcome == OK and item not in found]
        require(len(lost) <= self._doubtful_pops, "lost-write", f"{self._doubtful_pops} failed pops have lost {lost}")
