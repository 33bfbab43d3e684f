"""Run programs on a machine that is so slow that no lease arrives in time, and check that all their calls succeed.

The cluster has the default timers, and every check of safety. The other faults only require progress after healing,
whereas this one is never healed. Its only companion is the crash and restart of a node, which must delay the calls but
not fail them.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.cluster import SimCluster
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.substitutes import MANAGER_ADDRESS, simulated
from zkv import AsyncClient, AsyncTransaction
from zkv.core.settings import ClusterSettings
from zkv.errors import ZkvError

SEED_INTERVAL: Final = 4
"""One in this many seeds without parts also has a `SlowRun`."""
GAPS_MS: Final = (300.0, 600.0, 900.0)
"""The mean times for which a process waits for the processor. A round trip takes about two, and a write about five."""
RAMP_STEPS: Final = 8
RAMP_STEP_MS: Final = 1000.0
"""The load grows in this many steps, so that the failure detector can follow it."""
CALL_GAPS: Final = 25
LONG_CALL_S: Final = 120.0
"""The timeout of a plain call, in gaps, and that of a call which takes several steps or waits for other callers."""
ROUNDS: Final = 2
LIMIT_MS: Final = 600_000.0
NAMESPACE: Final = "slow"
ACCOUNTS: Final = ("a", "b", "c", "d")
SLOW_COUNTERS: Final = ("calls on a slow machine", "repairs on a slow machine")

Activity = Callable[[AsyncClient], Coroutine[Any, Any, None]]


class SlowCluster(SimCluster):
    """A cluster whose nodes restart from their disks."""

    has_drives = True
    has_wrong_clocks = False


class SlowRun:
    """One cluster with two programs. The seed chooses the layout, and the gap unless `gap_ms` is given."""

    def __init__(self, seed: int, gap_ms: float | None = None, shards: int | None = None) -> None:
        rng = self._rng = random.Random(f"{seed} slow run")
        self._gap_ms = gap_ms or rng.choice(GAPS_MS)
        settings = ClusterSettings(nodes=rng.choice((3, 4)), replicas=3, shards=shards or rng.choice((1, 8)))
        self.sim = SlowCluster(seed, settings)
        self.sim.separate_namespaces.add(NAMESPACE)
        if seed % 5:
            self.sim.direct.enable_at_random()
            self.sim.direct.fault_rate = 0.0
        self._hosts: list[Host] = []
        self._numbers = count(1)
        self.activities: list[Activity] = [
            self.put_and_get,
            self.run_pipeline,
            self.transfer,
            self.transfer,
            self.run_job,
            self.follow_stream,
            self.wait_for_key,
        ]

    def check(self) -> Counter[str]:
        """Execute the run, and return its counters. Raise `Violation` if a check fails."""
        sim = self.sim
        with simulated(sim.seed, self._hosts):
            self._wait(lambda: bool(sim.map.version), "the cluster does not form")
            self._hosts += Host(sim, "client-slow1"), Host(sim, "client-slow2")
            clients = [self._new_client() for _ in self._hosts]
            self._run_programs(clients, rounds=1)
            self._wait(lambda: not sim.manager.core.roster.is_unstable, "the new cluster does not settle")
            self._slow_down()
            epochs = [shard.epoch for shard in sim.map.shards]
            self._run_programs(clients, ROUNDS)
            if epochs != [shard.epoch for shard in sim.map.shards]:
                raise Violation("false-death", f"replicas have changed on a machine with gaps of {self._gap_ms:g} ms")
            self._replace_node(clients)
        return Counter({name: sim.counters[name] for name in SLOW_COUNTERS})

    def _new_client(self) -> AsyncClient:
        return AsyncClient(MANAGER_ADDRESS, namespace=NAMESPACE, secret="", timeout_s=CALL_GAPS * self._gap_ms / 1000)

    def _slow_down(self) -> None:
        for step in range(1, RAMP_STEPS + 1):
            self.sim.slow_machine.gap_ms = self._gap_ms * step / RAMP_STEPS
            self.sim.run(self.sim.clock.now_ms + RAMP_STEP_MS)

    def _replace_node(self, clients: list[AsyncClient]) -> None:
        """Crash and restart a primary. The takeover and the backfill must finish, and the calls go on."""
        sim = self.sim
        name = sim.by_boot[sim.map.shards[0].primary].name
        sim.crash_node(name)

        def restart() -> None:
            sim.start_node(name)

        sim.clock.after(self._rng.uniform(0.0, 10 * self._gap_ms), restart)
        for client in clients:
            client.timeout_s = LONG_CALL_S
        self._run_programs(clients, rounds=1)
        self._wait(self._is_replicated, "shards do not regain their replicas")
        sim.counters["repairs on a slow machine"] += 1

    def _is_replicated(self) -> bool:
        sim = self.sim
        alive = (sum(sim.by_boot[boot].alive for boot in shard.replicas) for shard in sim.map.shards)
        return min(alive) == sim.settings.replicas

    def _wait(self, is_over: Callable[[], bool], problem: str) -> None:
        sim = self.sim
        until_ms = sim.clock.now_ms + LIMIT_MS
        while not is_over():
            if sim.clock.now_ms > until_ms:
                raise Violation("no-convergence", f"{problem} on a machine with gaps of {self._gap_ms:g} ms")
            sim.run(sim.clock.now_ms + 100.0)

    def _run_programs(self, clients: list[AsyncClient], rounds: int) -> None:
        """Run each activity in a task of its own on each host."""
        tasks = [
            host.start(self._repeat(activity, client, rounds))
            for host, client in zip(self._hosts, clients, strict=True)
            for activity in self.activities
        ]
        self._wait(lambda: all(task.done() for task in tasks), "the programs do not finish")
        for task in tasks:
            task.result()

    async def _repeat(self, activity: Activity, kv: AsyncClient, rounds: int) -> None:
        for _ in range(rounds):
            try:
                await activity(kv)
            except ZkvError as error:
                where = f"on a machine with gaps of {self.sim.slow_machine.gap_ms:g} ms"
                raise Violation("unavailable", f"{activity.__name__} has failed {where}: {error!r}") from error
            self.sim.counters["calls on a slow machine"] += bool(self.sim.slow_machine.gap_ms)

    # --- Activities ---------------------------------------------------------------------------------------------------

    def _new_key(self) -> str:
        return f"key{next(self._numbers)}"

    async def put_and_get(self, kv: AsyncClient) -> None:
        """Write several keys, and read them in each way that promises the latest value."""
        items = {self._new_key(): "value" for _ in range(4)}
        await kv.mput(items, ack=self._rng.choice(("all", "primary")))
        for read in ("primary", "any", "cached"):
            _expect(await kv.mget(list(items), read=read), list(items.values()))

    async def run_pipeline(self, kv: AsyncClient) -> None:
        """Send different operations on one key. The client cannot use a late reply to them."""
        key = self._new_key()
        pipeline = kv.pipeline()
        pipeline.get(key)
        pipeline.incr(key)
        pipeline.get(key)
        _expect(await pipeline.execute(), [None, 1, 1])

    async def transfer(self, kv: AsyncClient) -> None:
        """Commit a transaction on keys that the other tasks and the other program use too."""
        source, target = self._rng.sample(ACCOUNTS, 2)

        async def move(tx: AsyncTransaction) -> None:
            balances = await tx.mget([source, target], 0)
            await tx.put(source, balances[0] - 1)
            await tx.put(target, balances[1] + 1)

        await kv.transact(move, timeout_s=LONG_CALL_S)

    async def run_job(self, kv: AsyncClient) -> None:
        """Put, take and complete a job."""
        jobs = kv.queue(self._new_key())
        await jobs.put("job")
        job = await jobs.take(timeout_s=LONG_CALL_S)
        assert job is not None
        await jobs.done(job)

    async def follow_stream(self, kv: AsyncClient) -> None:
        """Receive an entry that is added while a follower waits."""
        stream = kv.stream(self._new_key())
        async with stream.follow(from_start=True) as follower:
            _, entry = await asyncio.gather(stream.add("entry"), anext(follower))
        _expect(entry.value, "entry")

    async def wait_for_key(self, kv: AsyncClient) -> None:
        """Wait for a key that is written meanwhile."""
        key = self._new_key()
        await asyncio.gather(kv.wait([key], timeout_s=LONG_CALL_S), kv.put(key, 1))


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise Violation("wrong-result", f"a call on a slow machine has returned {found!r} instead of {expected!r}")
