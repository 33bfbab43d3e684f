"""The base of the parts whose programs run on hosts.

A program repeats *activities*, which are coroutines. They `require` what must hold under all faults, and `expect` what
must hold in a healthy cluster. A *trial* is an activity that must also meet its expectations after healing. It gets
one attempt. Under faults, only `LIMIT_MS` bounds the time of a call; `tests/sim/test_deadlines.py` checks the timeouts.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count, product
from typing import Any, ClassVar, Final

from tests.checkers import serializability
from tests.checkers.serializability import Transaction
from tests.checkers.violations import Violation
from tests.simulator.bandwidth import ThrottledNetwork
from tests.simulator.faults.rare_schedules import has_high_latency
from tests.simulator.hosts.host import Host, current_host
from tests.simulator.hosts.substitutes import simulated
from tests.simulator.patch import Patch
from tests.simulator.run import Part
from tests.simulator.transactions.commit_groups import has_committed_several
from tests.simulator.variants.transaction_run import ClientPart
from zkv.client.transactions.group_commit.committer import GroupCommitter
from zkv.client.transactions.group_commit.groups import CommitGroup
from zkv.core.settings import ClusterSettings
from zkv.errors import OutOfMemory, TimedOut, Unavailable

Activity = Callable[[], Coroutine[Any, Any, object]]
PAUSES: Final = 35
"""How many pauses between two activities would fill the fault phase. This bounds the work of a long run."""
LIMIT_MS: Final = 90_000.0
"""Time limit after healing for the activities in progress, and then for the trials."""
MAX_TIMEOUT_S: Final = 3.9
"""The longest timeout that the clusters of the simulator allow."""


class Disturbed(Exception):
    """An activity has met something that only a fault can justify."""


FAILURES: Final = Disturbed, TimedOut, Unavailable, OutOfMemory


def expect(condition: object, problem: str) -> None:
    """Raise Disturbed unless the condition holds."""
    if not condition:
        raise Disturbed(problem)


class HostPart(Part):
    """A part whose hosts are killed, paused and cut off from the cluster."""

    companions: ClassVar = {"": 8, "disks": 1, "standbys": 1}
    allows_restores = False
    noun: str
    """What the counters call its hosts."""

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        return replace(settings, memory_limit_bytes=0) if settings.overflow != "disk" else settings

    def prepare(self) -> None:
        sim = self.sim
        run = self.run
        self.rng = random.Random(f"{sim.seed} {self.noun}")
        self.hosts: list[Host] = []
        self.targets: list[Host] = []
        """The two hosts that suffer faults. One that has ended is replaced."""
        self.history: list[Transaction] = []
        self._tasks: list[tuple[Host, asyncio.Task[None]]] = []
        self._commit_groups: list[tuple[Host, CommitGroup]] = []
        self._numbers = count(10_000)
        self.timeout_s = min(max(0.3, 0.06 * sim.network.latency_ms[1], 0.3 * sim.work_ms), 3.0)
        """Enough for a call in a healthy cluster, but so short that many outages last longer."""
        if has_high_latency(sim.seed) or isinstance(sim.network, ThrottledNetwork):
            self.timeout_s = 3.0
        self._is_full = bool(sim.settings.memory_limit_bytes) and sim.settings.overflow != "disk"
        run.workload.extra_pause_ms = 250.0
        if self is run.parts_of(HostPart)[0] and not run.parts_of(ClientPart):
            run.fault_phase_ms *= 0.6
            run.faults.mean_ms *= self.rng.choice((1, 2, 4))  # a transaction needs several shards at once

    @contextmanager
    def overrides(self) -> Iterator[Patch]:
        def record(committer: GroupCommitter, shards: int, *, is_joint: bool) -> Any:
            if Host.current is not None and Host.current in self.hosts:
                self._commit_groups.append((Host.current, committer.group))
            return run(committer, shards, is_joint=is_joint)

        with simulated(self.sim.seed, self.hosts) as patch:
            run = patch.set(GroupCommitter, "run", record)
            yield patch

    def start(self) -> None:
        self.targets += self.start_target(), self.start_target()
        self._schedule_fault()

    def start_target(self) -> Host:
        """Start a host with the program under test."""
        raise NotImplementedError

    def new_host(self) -> Host:
        """Return a host without a program."""
        self.hosts.append(Host(self.sim, f"client-{self.noun}{len(self.hosts)}"))
        return self.hosts[-1]

    def repeat(self, host: Host, activities: Sequence[Activity]) -> None:
        """Start a task that runs random activities until the faults end."""

        async def work() -> None:
            while self.run.in_fault_phase:
                with suppress(*FAILURES):
                    await self.rng.choice(activities)()
                await asyncio.sleep(self.rng.expovariate(1000 * PAUSES / self.run.fault_phase_ms))

        self._tasks.append((host, host.start(work())))

    def once(self, host: Host, activity: Activity) -> asyncio.Task[None]:
        """Run an activity in a new task, and ignore the failures that faults can cause."""

        async def work() -> None:
            with suppress(*FAILURES):
                await activity()

        task = host.start(work())
        self._tasks.append((host, task))
        return task

    # --- For activities -----------------------------------------------------------------------------------------------

    async def crowd(self, activities: Sequence[Activity]) -> None:
        """Run some of these activities at once, so that their transactions form commit groups (SAFETY 68)."""
        chosen = self.rng.choices(activities, k=self.rng.randint(4, 7))
        await asyncio.gather(*(self.once(current_host(), activity) for activity in chosen))

    @property
    def now_ms(self) -> float:
        """The true time."""
        return self.sim.clock.now_ms

    @property
    def has_all_data(self) -> bool:
        """Whether no shard has been reset, and no key can have been evicted. Results are checked only until then."""
        return not self.sim.counters["shards reset"] and not (self._is_full and self.sim.settings.eviction != "none")

    @property
    def has_steady_time(self) -> bool:
        """Whether cluster time has never followed a wall clock that is wrong by hours."""
        return self.sim.has_steady_time

    def unique(self) -> str:
        """Return a new word. All words have the same length."""
        return f"w{next(self._numbers)}"

    def moment_s(self) -> float:
        """Return a random delay that often ends in the middle of a call."""
        return self.rng.uniform(0, self.rng.choice((1, 3, 10))) * (self.sim.network.latency_ms[1] + 0.4) / 1000

    def require(self, condition: object, kind: str, problem: str) -> None:
        """Raise `Violation` unless the condition holds."""
        if not condition and self.has_all_data:
            raise Violation(kind, f"{problem} (at {self.now_ms:.1f} ms)")

    def begin(self, client: str) -> Transaction:
        """Add a transaction to the history. Its outcome is unknown until `finish` is called."""
        self.history.append(Transaction(client, self.now_ms))
        return self.history[-1]

    def finish(self, transaction: Transaction, outcome: str) -> None:
        """Record the outcome of a transaction."""
        if self.has_all_data:
            transaction.outcome = outcome
            transaction.end_ms = self.now_ms

    # --- Faults -------------------------------------------------------------------------------------------------------

    def _schedule_fault(self) -> None:
        def inject() -> None:
            if self.run.in_fault_phase:
                self.rng.choice((self.end, self.pause, self.cut_off, self.cut_off))(self.rng.choice(self.targets))
                self._schedule_fault()

        self.sim.clock.after(self.rng.expovariate(2.5 / self.run.fault_phase_ms), inject)

    def end(self, host: Host) -> None:
        """Stop a host, and start its successor."""
        self.stop(host)
        self.targets[self.targets.index(host)] = self.start_target()

    def stop(self, host: Host) -> None:
        """Kill a host."""
        self.sim.counters[f"{self.noun} killed"] += 1
        host.kill()

    def pause(self, host: Host) -> None:
        """Pause a host for a while, unless the faults have ended."""
        if self.run.in_fault_phase:
            self.sim.counters[f"{self.noun} paused"] += 1
            host.pause()
            self.sim.clock.after(self.rng.choice((30.0, 80.0, 200.0, 450.0, 1100.0)), host.resume)

    def cut_off(self, host: Host) -> None:
        """Partition a host from most nodes, for longer than a timeout."""
        self.sim.counters[f"{self.noun} cut off"] += 1
        duration_s = self.timeout_s * self.rng.uniform(1.0, 3.0)
        self.block(host, self.rng.choice(("requests", "replies")), duration_s, 0.8, drops=self.rng.random() < 0.4)

    def block(self, host: Host, frames: str, duration_s: float, share: float = 1.0, *, drops: bool = False) -> None:
        """Delay or drop the "requests" of a host to a share of the nodes, or their "replies"."""
        network = self.sim.network
        nodes = [node.pid for node in self.sim.nodes.values() if self.rng.random() < share]
        chosen = product(host.link_pids, nodes) if frames == "requests" else product(nodes, host.link_pids)
        links = [link for link in chosen if link not in network.partitioned]
        for link in links:
            network.partition(link, hold=not drops)
        self.sim.clock.after(1000 * duration_s, lambda: network.heal(links))

    # --- After healing ------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        for host in self.hosts:
            host.resume()

    def trials(self) -> tuple[Host, Sequence[Activity]]:
        """Return the trials, and the host on which they run."""
        raise NotImplementedError

    def check_healed(self) -> None:
        sim = self.sim
        copies = min(sum(sim.by_boot[boot].alive for boot in shard.replicas) for shard in sim.map.shards)
        if copies >= sim.settings.resolved().min_in_sync and not self._is_full:
            host, trials = self.trials()
            self._wait_for_tasks()
            self.complete(host, self.run_trials(trials))
            sim.counters[f"{self.noun} that passed their trials"] += 1
            self._check_commit_groups()
        for host in self.hosts:
            host.kill()

    def _check_commit_groups(self) -> None:
        groups = self._commit_groups
        if not self.run.wait(lambda: all(group.ended.is_set for host, group in groups if host.alive), LIMIT_MS):
            raise Violation("no-convergence", f"a commit group of the {self.noun} does not end after healing")
        self.sim.counters[f"commit groups of {self.noun}"] += sum(has_committed_several(group) for _, group in groups)

    def complete(self, host: Host, work: Coroutine[Any, Any, None]) -> None:
        """Run the simulation until a coroutine has ended."""
        self._tasks.append((host, host.start(work)))
        self._wait_for_tasks()

    def _wait_for_tasks(self) -> None:
        def running() -> list[asyncio.Task[None]]:
            return [task for host, task in self._tasks if host.alive and not task.done()]

        if not self.run.wait(lambda: not running(), LIMIT_MS):
            raise Violation("stuck-call", f"after healing, a task still waits in {_call_chain(running()[0])}")
        for _, task in self._tasks:
            if task.done():
                task.result()

    async def run_trials(self, trials: Sequence[Activity]) -> None:
        """Run each trial once, and raise `Violation` if it fails."""
        for trial in trials:
            try:
                await trial()
            except FAILURES as error:
                raise Violation("unexpected-error", f"{trial} has failed after healing: {error!r}") from error

    def check(self) -> None:
        serializability.check(self.history)


def _call_chain(task: asyncio.Task[None]) -> str:
    names = []
    coroutine: Any = task.get_coro()
    while getattr(coroutine, "cr_frame", None):
        names.append(f"{coroutine.__qualname__}:{coroutine.cr_frame.f_lineno}")
        coroutine = coroutine.cr_await
    return " > ".join(names)
