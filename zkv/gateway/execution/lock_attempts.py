"""Spread out the attempts of many clients to take one lock with `SET NX` and a time to live.

Such a client sleeps for a fixed time after a refusal. If a crowd is refused together, it wakes together, only one of
them wins, and the lock is then idle until the next round. Its attempts also take the processor from the holder. The
attempts on a key therefore wait in line. After one has won, the next waits for about as long as a brief use of the lock
takes. If none has won lately, each refusal lets one more run at a time, so a key that stays taken is served at full
speed.

This concerns only progress: every attempt is executed, and one that has waited for too long goes ahead.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from zkv.gateway.formats.data import Name
from zkv.gateway.resp.replies import OK, Reply
from zkv.runtime.clock import now_s

MAX_WAIT_S: Final = 1.0
LATELY_S: Final = 0.25
"""For so long after an attempt has won, the others run one at a time."""
USE_ROUND_TRIPS: Final = 4
MAX_USE_S: Final = 0.02
"""The time that a winner is given to use and release the lock, as a multiple of its attempt's duration, and at most."""


@dataclass(slots=True)
class _Line:
    """The attempts on one key."""

    running: int = 0
    width: int = 1
    """How many may run at a time."""
    won_s: float = -inf
    waiting: deque[asyncio.Future[None]] = field(default_factory=deque)
    """The future of an attempt is cancelled if that has stopped waiting."""


class LockAttempts:
    """The attempts in one database."""

    def __init__(self) -> None:
        self._lines: dict[Name, _Line] = {}
        """The keys that have a running attempt."""

    async def run(self, key: Name, attempt: Callable[[], Awaitable[Reply]]) -> Reply:
        """Make an attempt when it is its turn, and return its reply."""
        line = self._lines.setdefault(key, _Line())
        if line.running < line.width:
            line.running += 1
        elif not await self._wait(key, line):
            return await attempt()
        began_s = now_s()
        reply = None
        try:
            reply = await attempt()
            return reply
        finally:
            if reply is OK:
                line.won_s = now_s()
            line.width = 1 if now_s() < line.won_s + LATELY_S else line.width + 1
            if reply is OK and line.waiting:
                use_s = min(USE_ROUND_TRIPS * (now_s() - began_s), MAX_USE_S)
                asyncio.get_running_loop().call_later(use_s, self._end_turn, key, line)
            else:
                self._end_turn(key, line)

    async def _wait(self, key: Name, line: _Line) -> bool:
        """Wait in line, and return whether the attempt has been given a turn."""
        turn = asyncio.get_running_loop().create_future()
        line.waiting.append(turn)
        try:
            await asyncio.wait([turn], timeout=MAX_WAIT_S)
        except asyncio.CancelledError:
            if not turn.cancel():  # it has just been given its turn
                self._end_turn(key, line)
            raise
        return not turn.cancel()

    def _end_turn(self, key: Name, line: _Line) -> None:
        line.running -= 1
        while line.waiting and line.running < line.width:
            turn = line.waiting.popleft()
            if not turn.cancelled():
                line.running += 1
                turn.set_result(None)
        if not line.running:
            del self._lines[key]
