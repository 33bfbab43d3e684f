"""Run clients that make transactions beside the workload of any run, and check the cluster and their history."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import combinations
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.bandwidth import ThrottledNetwork
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.chosen_ids import ChosenIdFollowers
from tests.simulator.transactions.clients import HESITATION_MS, SETTLE_MS, ClientWorkload, Wait
from tests.simulator.transactions.collection_actions import CollectionActions
from tests.simulator.transactions.crowds import Crowds, SmallCrowds
from tests.simulator.transactions.followers import StreamFollowers
from tests.simulator.transactions.functions import Action
from tests.simulator.transactions.history import check_lists
from tests.simulator.transactions.interpreter import Interpreter
from tests.simulator.transactions.scans import scan_in_every_way, scan_keys
from tests.simulator.transactions.stopped_jobs import stop_every_worker
from tests.simulator.transactions.waiters import Waiters
from tests.simulator.transactions.watched_reads import WatchedReads
from zkv.client.plans import Many, One, Procedure
from zkv.core import operations
from zkv.core.client.replies import RESULT_LOST
from zkv.core.node.storage import sessions
from zkv.core.protocol import wire
from zkv.errors import OutOfMemory, ZkvError

FINAL_TIMEOUT_S: Final = 3.9
EXERCISE_MS: Final = 1000.0
"""The time after healing during which one client begins further actions."""
MAX_RUNNING: Final = 5
"""The most actions that one client runs at a time."""
CALM_RANGES: Final = 6
"""The number of ranges that are read after healing."""
CALM_CROWDS: Final = 3
"""The number of small crowds after healing."""


class TransactionWorkload(ClientWorkload):
    """The transactions of one run."""

    def __init__(self, sim: SimCluster, in_fault_phase: Callable[[], bool], *, expires: bool = True) -> None:
        super().__init__(sim, in_fault_phase, expires=expires)
        rng = self.rng
        transactions = self.actions.transactions
        plain = self.actions.plain
        self._mix = 2 * rng.sample(transactions, rng.choice((2, 4, 8))) + rng.sample(plain, rng.choice((2, 4, 6)))
        self._mix += [partial(scan_keys, self.actions)] * rng.choice((0, 1, 3))
        self.collections = CollectionActions(self.actions, self._run)
        self._mix += self.collections.all * rng.choice((0, 1, 1, 3, 10))
        self.streams = StreamFollowers(self.actions, self._run_in_background)
        self.chosen_ids = ChosenIdFollowers(self.streams)
        self._following_clients = rng.choice((0, 1, 2))
        self._mix += [self.streams.produce] * (len(self._mix) // 4 if self._following_clients else 0)
        self.crowds = Crowds(self.actions, self._run)
        producers = [self.streams._add_in_transaction] * self._following_clients
        self.small_crowds = SmallCrowds(self.actions, self.collections, self._run, producers)
        self._mix += [self.small_crowds.gather] * (1 + len(self._mix) // 25)
        self.waiters = Waiters(self.actions)
        self.pause_ms = rng.choice((15.0, 25.0, 40.0)) * (3 if isinstance(sim.network, ThrottledNetwork) else 1)
        """Mean pause between two actions of one client."""
        self._choose_faults()
        self._exercises: list[Action] = [self._exercise]
        """The actions that run side by side after healing."""

    # --- Clients ------------------------------------------------------------------------------------------------------

    def favour_transfers(self) -> None:
        """Make half of the actions transfers."""
        self._mix += [self.actions.transfer] * len(self._mix)

    def favour_watched_reads(self) -> None:
        """Let about half of the actions watch keys or read without locks, also after healing."""
        added = WatchedReads(self.actions, self.collections)
        self._mix += added.all * (1 + len(self._mix) // len(added.all))
        self._exercises.append(added.exercise)

    def start(self) -> None:
        """Start the clients, which act until the fault phase is over."""
        for _ in range(self.rng.choice((2, 3))):
            self._start_client()
        self.crowds.schedule(self._new_client, self._in_fault_phase)
        self.waiters.start()
        self.chosen_ids.start(self._new_client)
        for _ in range(self._following_clients):
            client = self._new_client()
            self.streams.follow(client)
            self.sim.clock.after(self.rng.uniform(0.0, 1000.0), partial(self._pause, client))

    def _start_client(self) -> None:
        self._next_action(self._new_client())

    def _next_action(self, client: ClientProcess) -> None:
        """Start an action after a pause, without waiting for earlier ones, which faults may hold up for seconds."""

        def act() -> None:
            if client.alive and self._in_fault_phase():
                if not client.paused and sum(run.client is client for run in self._running) < MAX_RUNNING:
                    self._run(client, self.rng.choice(self._mix)(client))
                self._next_action(client)

        self.sim.clock.after(self.rng.expovariate(1 / self.pause_ms), act)

    def _replace(self, client: ClientProcess) -> None:
        self._start_client()

    def _on_hesitation(self) -> None:
        """Let other clients read, and so meet the prepared writes."""
        running = [process for process in self._clients if process.alive and not process.paused]
        running = [process for process in running if not self.streams.follows(process)]
        if running:
            for read in self.actions.reads:
                reader = self.rng.choice(running)
                self._run(reader, read(reader))

    # --- Checks -------------------------------------------------------------------------------------------------------

    def check_healed(self, wait: Wait) -> None:
        """Check that a healed cluster resolves all transactions and commits a new one, which reads every key."""
        sim = self.sim
        self._settle(wait)
        client = self._new_client()
        shards = self._writable_shards()
        errors: list[ZkvError | None] = []

        def last_transaction() -> Procedure[None]:
            function = partial(self.actions.touch_everything, shards=shards)
            errors.append((yield from self.actions.transact(client, function, FINAL_TIMEOUT_S)))

        if len(shards) == sim.settings.shards:
            cut = self._cut_unrelated_primaries()
            self._run(client, last_transaction())
            if not wait(lambda: bool(errors), 2 * SETTLE_MS) or not _is_within_limits(errors[0]):
                raise Violation("unavailable", f"a transaction fails after all faults were healed: {errors}")
            if cut and not wait(lambda: not any(self._leftovers()), SETTLE_MS):
                raise Violation("unavailable", f"keys stay locked while {cut[0]} are partitioned (SAFETY 47)")
            sim.network.heal(cut)
            if self._following_clients:
                self.streams.check_healed(client, wait)
            self.waiters.check_healed(wait)
            self.crowds.check_healed(client, wait)
            for _ in range(CALM_CROWDS):
                self._run(client, self.small_crowds.gather(client))
                wait(lambda: not self._running, SETTLE_MS)
            self._run(client, self.collections.read_all(client))
            wait(lambda: not self._running, SETTLE_MS)
            for procedure in (*self.collections.exercise(client), *(action(client) for action in self._exercises)):
                self._run(client, procedure)
            self._run(client, stop_every_worker(self.actions))
            wait(lambda: not self._running, SETTLE_MS)
            self._check_listings(client, wait)
            wait(lambda: not self._running and not any(self._leftovers()), SETTLE_MS)
        self._finish(wait)

    def _check_listings(self, client: ClientProcess, wait: Wait) -> None:
        """Fill the partitions while a prepared transaction has locked a range, and then read ranges and scan.

        During the faults, the partitions are often too empty for a second page, and many runs make few such reads.
        """
        actions = self.actions
        holder = self._new_client()
        ended = list[None]()

        def fill_and_read() -> Procedure[None]:
            yield from actions.transact(client, actions.fill_partitions, FINAL_TIMEOUT_S)
            for _ in range(CALM_RANGES):
                yield from actions.read_range(client)
            yield from scan_in_every_way(actions, client)
            ended.append(None)

        def hold() -> Procedure[None]:
            yield from actions.transact(holder, actions.depend_on_range, FINAL_TIMEOUT_S)
            ended.append(None)

        def hesitate(_: ClientProcess, plan: One[Any] | Many[Any]) -> None:
            if plan.op == operations.COMMIT:
                holder.pause()
                self.sim.clock.after(HESITATION_MS, holder.resume)

        Interpreter(holder, hold(), lambda: None, hesitate).start()
        wait(lambda: holder.paused or bool(ended), SETTLE_MS)
        self._run(client, fill_and_read())
        if not wait(lambda: len(ended) == 2, 3 * SETTLE_MS):
            raise Violation("stuck-call", "a range or a scan does not end after healing")

    def _cut_unrelated_primaries(self) -> list[tuple[str, str]]:
        """Partition two primaries that share no shard, if there are any, and return the links. No failover follows."""
        sim = self.sim
        groups = [{*shard.replicas, *shard.learners} for shard in self.sim.map.shards]
        for pair in combinations(sorted({shard.primary for shard in sim.map.shards}), 2):
            if not any(group.issuperset(pair) for group in groups):
                first, second = (sim.by_boot[boot].pid for boot in pair)
                sim.counters["transactions across a partition"] += 1
                links = [(first, second), (second, first)]
                for link in links:
                    sim.network.partition(link, hold=False)
                return links
        return []

    def _exercise(self, client: ClientProcess) -> Procedure[None]:
        """Run every action, and ranges and scans more often. Few of them succeed in a run that has many faults."""
        actions = self.actions
        until_ms = self.sim.clock.now_ms + EXERCISE_MS
        repeated: list[Action] = [actions.drain, partial(scan_keys, actions)]
        mix = actions.transactions + actions.plain + 4 * repeated
        for action in self.rng.sample(mix, len(mix)):
            if self.sim.clock.now_ms < until_ms:
                yield from action(client)

    def check_history(self) -> None:
        """Check every attempt against the timeline, and the lists as their clients saw them."""
        observations = self.actions.observations
        check_lists(observations, self.timeline.evicted)
        self.timeline.check(observations, is_complete=self._is_complete)
        self.collections.check(is_complete=self._is_complete)
        self.streams.check(is_complete=self._is_complete)


def _is_within_limits(error: ZkvError | None) -> bool:
    """Return whether an outcome is a success, or the documented result of a limit that this run has shrunk."""
    keeps_no_results = sessions.RESULTS_BYTES < 1024
    return isinstance(error, OutOfMemory | None) or (keeps_no_results and RESULT_LOST[wire.OVERTAKEN] in str(error))
