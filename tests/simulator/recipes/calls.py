"""Append unique words to shared keys in every way that the client offers, and read them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from typing import Any, Final

from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN, Append, Read
from tests.simulator.hosts.host import current_host
from tests.simulator.hosts.part import FAILURES, MAX_TIMEOUT_S, Disturbed, expect
from tests.simulator.recipes.programs import Programs
from zkv import AsyncTransaction
from zkv.core.limits import ABANDONED_MS
from zkv.errors import ClosedError, ZkvError

KEYS: Final = "words1", "words2", "words3"


class Calls:
    """The activities on plain keys."""

    def __init__(self, part: Programs) -> None:
        self._part = part
        self._rng = part.rng

    @contextmanager
    def _recorded(self, name: str) -> Iterator[list[Append | Read]]:
        """Add the call in the block to the history. Yield the list of its steps."""
        part = self._part
        host = current_host()
        transaction = part.begin(f"{name} of {host.pid}")
        try:
            yield transaction.steps
        except (ZkvError, Disturbed) as error:
            part.finish(transaction, UNKNOWN if getattr(error, "outcome_unknown", False) else NOT_DONE)
            raise
        else:
            part.finish(transaction, OK)
            part.sim.counters[f"calls of {name}"] += 1

    async def single(self) -> None:
        """Append or read with one operation."""
        key = self._rng.choice(KEYS)
        word = self._part.unique()
        kv = self._part.kv
        with self._recorded("one operation") as steps:
            if self._rng.random() < 0.4:
                steps.append(Append(key, word))
                await kv.append(key, f" {word}")
            else:
                value = await kv.get(key, "", read=self._rng.choice(("primary", "cached")))
                steps.append(Read(key, value.split()))

    async def gather(self) -> None:
        """Start operations in one iteration of the loop, and close a client that shares their connection."""

        async def use_and_close() -> None:
            async with self._part.new_client() as other:
                read = asyncio.ensure_future(other.get(KEYS[0]))
                read.add_done_callback(lambda _: read.cancelled() or read.exception())
            with suppress(ClosedError):
                await read

        singles = [self._part.interrupt(self.single) for _ in range(4)]
        for result in await asyncio.gather(use_and_close(), *singles, return_exceptions=True):
            if isinstance(result, Exception) and not isinstance(result, FAILURES):
                raise result

    async def update(self) -> None:
        """Append with `update`."""
        key = self._rng.choice(KEYS[:2])
        word = self._part.unique()
        with self._recorded("update") as steps:
            steps.append(Append(key, word))
            value = await self._part.kv.update(key, lambda words: f"{words} {word}", "")
            steps.append(Read(key, value.split()))

    async def transact(self) -> None:
        """Read two keys and append to some of them, in a function that sometimes raises an exception."""
        rng = self._rng
        keys = self._rng.sample(KEYS, 2)
        written = keys[: rng.randrange(3)]
        fails = rng.random() < 0.1

        async def function(tx: AsyncTransaction) -> list[Append | Read]:
            steps.clear()
            for key in keys:
                value = await tx.get(key, "")
                steps.append(Read(key, value.split()))
                if key in written:
                    word = self._part.unique()
                    steps.append(Append(key, word))
                    await tx.put(key, f"{value} {word}")
            expect(not fails, "the function has given up")
            return steps.copy()

        with self._recorded("transact") as steps:
            result = await self._part.kv.transact(function)
            self._part.require(result == steps, "wrong-result", "transact has returned the result of an earlier run")

    async def batch(self) -> None:
        """Append to two keys in an atomic pipeline."""
        with self._recorded("an atomic pipeline") as steps:
            async with self._part.kv.pipeline(atomic=True) as pipeline:
                for key in self._rng.sample(KEYS, 2):
                    word = self._part.unique()
                    steps.append(Append(key, word))
                    pipeline.append(key, f" {word}")

    async def read_all(self) -> None:
        """Read all keys at one moment."""
        with self._recorded("an atomic mget") as steps:
            values = await self._part.kv.mget(KEYS, "", atomic=True)
            steps += [Read(key, value.split()) for key, value in zip(KEYS, values, strict=True)]

    async def cancel_write(self) -> None:
        """Cancel a write. It must take effect before the next call on its key, or never (SAFETY 24)."""
        part = self._part
        key = self._part.unique()
        is_dropped = self._rng.random() < 0.5
        if is_dropped:
            part.block(current_host(), "requests", 0.0001, drops=True)  # only a retry could then deliver the write
        await part.cancel_soon(part.kv.put(key, 1) if self._rng.random() < 0.6 else part.kv.mput({key: 1}))
        if is_dropped and not part.run.in_fault_phase:
            await asyncio.sleep(0.0002)  # a trial must not drop its own read
        first = await part.kv.get(key)
        await asyncio.sleep(self._rng.choice((0.01, 0.3)))
        part.require(await part.kv.get(key) == first, "out-of-order", f"a cancelled write of {key} came after a read")

    async def cancel_pop(self) -> None:
        """Cancel a pop, whose item must then be put back."""
        deque = self._part.kv.deque(self._part.unique())
        await deque.extend("ab")
        try:
            is_cancelled = await self._part.cancel_soon(deque.popleft(timeout_s=self._rng.choice((0, 1))))
        except IndexError as error:
            self._part.require(False, "lost-write", f"{error} after a push")  # unless it was evicted or its shard reset
            raise Disturbed(f"{error} after a push") from error
        left: Any = await deque.get(slice(None))
        expect(left == (["a", "b"] if is_cancelled else ["b"]), f"a pop has left {left}; cancelled: {is_cancelled}")

    async def stall(self) -> None:
        """Let both hosts increment some counters, and pause one until the nodes have taken its locks away."""
        part = self._part
        paused = self._rng.choice(self._part.targets)
        results: list[tuple[str, int]] = []

        async def count(key: str) -> None:
            for _ in range(6):
                result = key, await part.kv.update(key, lambda number: number + 1, 0, timeout_s=MAX_TIMEOUT_S)
                part.require(result not in results, "lost-write", f"two updates have stored {result}")
                results.append(result)
                if len(results) == 12:
                    paused.pause()
                    part.sim.clock.after(1.5 * ABANDONED_MS, paused.resume)

        for host, key in product(part.targets, [part.unique() for _ in range(4)]):
            part.once(host, partial(count, key))

    async def update_expiring(self) -> None:
        """Update a new key from two connections at once. No update may be lost, and the key must keep its TTL."""
        part = self._part
        key = self._part.unique()

        async def add_two() -> None:
            async with part.new_client(subscribe=False) as other:
                await other.update(key, lambda number: number + 2, 0, ttl_s=10**6)

        await asyncio.gather(add_two(), part.kv.update(key, lambda number: number + 1, 0))
        total = await part.kv.update(key, lambda number: number + 1, 0)
        part.require(total == 4, "lost-write", f"updates by 2, 1 and 1 have made {key} {total}")
        part.require(0 < (await part.kv.ttl(key) or 0) < 10**7, "wrong-ttl", f"an update has removed the TTL of {key}")
