"""Divide a worker's concurrency among its queues. A job needs a slot from before its take until its function ends."""

from __future__ import annotations

import asyncio
import math


class Slots:
    """A semaphore from which the queues reserve several slots at once, in turn, so that none starves."""

    def __init__(self, count: int, queues: int) -> None:
        self.free = count
        self._share = math.ceil(count / queues)
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()

    async def reserve(self) -> int:
        """Wait for free slots, reserve up to one queue's share of them, and return their number."""
        async with self._turn:
            while self.free <= 0:
                self._released.clear()
                await self._released.wait()
            count = min(self.free, self._share)
            self.free -= count
            return count

    def borrow(self) -> None:
        """Occupy a slot for a job that already has a child, even if none is free. The next take then waits longer."""
        self.free -= 1

    def release(self, count: int) -> None:
        """Give slots back."""
        self.free += count
        self._released.set()
