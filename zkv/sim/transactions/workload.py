"""Run clients that make transactions beside the workload of any run, and check the cluster and their history."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import combinations
from typing import Any, Final

from zkv.checkers.violations import Violation
from zkv.client.plans import Many, One, Procedure
from zkv.core import operations
from zkv.core.client.replies import RESULT_LOST
from zkv.core.keys import split_internal
from zkv.core.namespaces import is_one_shard
from zkv.core.node.entries import ABSENT, expires_ms_of
from zkv.core.node.storage import sessions
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.steps import COMMITTED
from zkv.errors import OutOfMemory, ZkvError
from zkv.sim.bandwidth import ThrottledNetwork
from zkv.sim.checks.in_step import CheckedNode
from zkv.sim.checks.namespace_counts import check_namespace_counts
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import ClientProcess, NodeProcess
from zkv.sim.transactions.collection_actions import CollectionActions
from zkv.sim.transactions.crowds import Crowds
from zkv.sim.transactions.derived_state import check_derived_state, garbage_in
from zkv.sim.transactions.followers import StreamFollowers
from zkv.sim.transactions.functions import Action, Actions
from zkv.sim.transactions.history import check_lists
from zkv.sim.transactions.interpreter import Interpreter
from zkv.sim.transactions.namespace import InNamespace
from zkv.sim.transactions.scans import scan_in_every_way, scan_keys
from zkv.sim.transactions.stopped_jobs import stop_every_worker
from zkv.sim.transactions.timeline import Timeline
from zkv.sim.transactions.waiters import Waiters
from zkv.sim.transactions.watched_reads import WatchedReads

SETTLE_MS: Final = 8000.0
"""Time limit after healing for calls to end, and then for the nodes to resolve what the clients have left."""
FINAL_TIMEOUT_S: Final = 3.9
EXERCISE_MS: Final = 1000.0
"""The time after healing during which one client begins further actions."""
PAUSES_MS: Final = (30.0, 300.0, 950.0, 1050.0, 1300.0)
"""Durations of a client's pause. Some are close to the age at which nodes abort a transaction."""
HESITATION_MS: Final = 150.0
"""The longest of the short pauses before COMMIT and FINISH, during which others meet prepared writes."""
MAX_RUNNING: Final = 5
"""The most actions that one client runs at a time."""
CALM_RANGES: Final = 6
"""The number of ranges that are read after healing."""
DERIVED_INTERVAL: Final = 20
"""The derived state of a node is checked after one step in so many."""

Wait = Callable[[Callable[[], bool], float], bool]
"""Runs the simulation until a condition holds or for at most so many milliseconds, and returns whether it holds."""


class TransactionWorkload:
    """The transactions of one run, which calls `start`, `check_healed` and `check_history` in this order."""

    def __init__(self, sim: SimCluster, in_fault_phase: Callable[[], bool], *, expires: bool = True) -> None:
        """`expires` says whether keys may get a TTL."""
        self.sim, self._in_fault_phase = sim, in_fault_phase
        rng = self.rng = random.Random(f"{sim.seed} transactions")
        self.timeline = Timeline(sim.commit_checker)
        self.actions = Actions(sim, rng, self.timeline, expires=expires)
        transactions, plain = self.actions.transactions, self.actions.plain
        self._mix = 2 * rng.sample(transactions, rng.choice((2, 4, 8))) + rng.sample(plain, rng.choice((2, 4, 6)))
        self._mix += [partial(scan_keys, self.actions)] * rng.choice((0, 1, 3))
        self.collections = CollectionActions(self.actions, self._run)
        self._mix += self.collections.all * rng.choice((0, 1, 1, 3, 10))
        self.streams = StreamFollowers(self.actions, self._run_in_background)
        self._following_clients = rng.choice((0, 1, 2))
        self._mix += [self.streams.produce] * (len(self._mix) // 4 if self._following_clients else 0)
        self.crowds = Crowds(self.actions, self._run)
        self.waiters = Waiters(self.actions)
        self.pause_ms = rng.choice((15.0, 25.0, 40.0)) * (3 if isinstance(sim.network, ThrottledNetwork) else 1)
        """Mean pause between two actions of one client."""
        self._fault_rate = rng.choice((0.0, 0.01, 0.03, 0.06))
        """Probability that a client dies or pauses at a step of a transaction."""
        exception_rate = rng.choice((0.0, 0.005, 0.015, 0.03))
        self.actions.supervisor.rate = lambda: exception_rate * in_fault_phase()
        self._abort_rate = rng.choice((0.0, 0.02, 0.05, 0.1))
        """Probability that a client sends an ABORT of its own accord beside a step, and more often beside COMMIT."""
        self._step_keys: dict[bytes, dict[Any, None]] = defaultdict(dict)
        """Transaction id -> the keys of the steps that it has sent."""
        self._exercises: list[Action] = [self._exercise]
        """The actions that run side by side after healing."""
        self._clients: list[ClientProcess] = []
        self._running: list[Interpreter] = []
        self._node_steps = 0
        self._is_complete = False
        """Whether all shards have survived, and all transactions have been resolved."""
        sim.node_observers.append(self._after_node_step)

    # --- Clients ------------------------------------------------------------------------------------------------------

    def favour_transfers(self) -> None:
        """Make half of the actions transfers."""
        self._mix += [self.actions.transfer] * len(self._mix)

    def favour_watched_reads(self) -> None:
        """Let about half of the actions watch keys or read without locks, also after healing."""
        added = WatchedReads(self.actions)
        self._mix += added.all * (1 + len(self._mix) // len(added.all))
        self._exercises.append(added.exercise)

    def start(self) -> None:
        """Start the clients, which act until the fault phase is over."""
        for _ in range(self.rng.choice((2, 3))):
            self._start_client()
        self.crowds.schedule(self._new_client, self._in_fault_phase)
        self.waiters.start()
        for _ in range(self._following_clients):
            self.streams.follow(client := self._new_client())
            self.sim.clock.after(self.rng.uniform(0.0, 1000.0), partial(self._pause, client))

    def _new_client(self) -> ClientProcess:
        client = ClientProcess(self.sim, f"client-t{len(self._clients) + 1}", subscribed=self.rng.random() < 0.8)
        self.sim.processes[client.pid] = client
        self._clients.append(client)
        return client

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

    def _run(self, client: ClientProcess, procedure: Procedure[None]) -> None:
        if not client.alive:  # it was killed after the action had been scheduled
            return
        interpreter: Interpreter = Interpreter(
            client, procedure, lambda: self._running.remove(interpreter), self._before_call
        )
        self._running.append(interpreter)
        interpreter.start()

    def _run_in_background(self, client: ClientProcess, procedure: Procedure[None]) -> None:
        """Run a procedure that need not end, and that has no transactions."""
        Interpreter(client, procedure, lambda: None, lambda *_: None).start()

    def _before_call(self, client: ClientProcess, plan: One[Any] | Many[Any]) -> None:
        """Sometimes kill or pause a client before it sends a step, or while the step is in flight."""
        rng = self.rng
        if plan.op == operations.PREPARE and is_one_shard(InNamespace.namespace):
            raise Violation("wrong-shard", f"a transaction in {InNamespace.namespace} does not commit in one step")
        if plan.op in operations.STEPS and plan.op != operations.ABORT and self._in_fault_phase():
            self._abort_at_random(client, plan)
        if plan.op in operations.STEPS and self._in_fault_phase() and rng.random() < self._fault_rate:
            fault = partial(rng.choice((self._kill, self._pause)), client)
            if rng.random() < 0.5:
                fault()
            else:
                self.sim.clock.after(rng.uniform(0.0, 1.0), fault)
        elif plan.op in (operations.COMMIT, operations.FINISH) and self._in_fault_phase() and rng.random() < 0.1:
            client.pause()
            self.sim.clock.after(rng.uniform(0.0, HESITATION_MS), client.resume)
            running = [process for process in self._clients if process.alive and not process.paused]
            if running := [process for process in running if not self.streams.follows(process)]:
                for read in self.actions.reads:
                    self._run(reader := rng.choice(running), read(reader))

    def _abort_at_random(self, client: ClientProcess, plan: One[Any] | Many[Any]) -> None:
        """Sometimes send ABORT to some shards of a transaction, whatever its state, as a client of 0.2.0 can."""
        rng, sent = self.rng, [plan.key] if isinstance(plan, One) else plan.keys
        assert isinstance(sent[0], bytes)
        known = self._step_keys[split_internal(sent[0])[1]]
        known.update(dict.fromkeys(sent))
        rate = self._abort_rate * (5 if plan.op == operations.COMMIT else 1)
        if plan.op == operations.ATOMIC or rng.random() >= rate:
            return
        keys = rng.sample(list(known), rng.choice((1, rng.randint(1, len(known)))))
        shards = [split_internal(key)[0] for key in keys]

        def abort() -> Procedure[None]:
            self.sim.counters["aborts at a random moment"] += 1
            yield Many(operations.ABORT, keys, lambda *_: None, timeout_s=1.0, shards=shards, stored=True)

        def start() -> None:
            if client.alive:
                self._run(client, abort())

        self.sim.clock.after(rng.uniform(0.0, rng.choice((0.2, 0.2, 3.0, 50.0))), start)

    def _kill(self, client: ClientProcess) -> None:
        if client.alive:
            self.sim.counters["clients killed in a transaction"] += 1
            client.kill()
            self._running = [run for run in self._running if run.client is not client]
            self.sim.clock.after(0.0, self._start_client)

    def _pause(self, client: ClientProcess) -> None:
        self.sim.counters["clients paused in a transaction"] += 1
        client.pause()
        self.sim.clock.after(self.rng.choice(PAUSES_MS), client.resume)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _after_node_step(self, process: NodeProcess, applied: list[WritesPart]) -> None:
        counters, core = self.sim.counters, process.core
        assert isinstance(core, CheckedNode)
        if not counters["shards reset"]:  # the history is checked up to the first reset
            self.timeline.cluster_times += filter(None, (core.step_start_ms, core.state.cluster_ms))
            for part in applied:
                self.timeline.record_applied(part, core.recording_history.added_ms.get(id(part), 0))
        self._node_steps += 1
        if self._node_steps % DERIVED_INTERVAL or not (self._in_fault_phase() or applied):
            return
        check_derived_state(process)
        check_namespace_counts(process, counters)
        store, waiting = core.state.storage.store, core.admission.lock_queue.waiting
        counters["reads seen waiting for a lock"] += sum(not run.writes for run in waiting)
        counters["locked keys seen expired"] += sum(
            0 < expires_ms_of(store.tables[shard].get(key, ABSENT)) <= core.state.cluster_ms
            for shard in core.primary.active
            for _, claim in store.locks.prepared(shard)
            for key in (*claim.reads, *claim.writes)
        )

    def check_healed(self, wait: Wait) -> None:
        """Check that a healed cluster resolves all transactions and commits a new one, which reads every key."""
        sim = self.sim
        if not wait(lambda: not self._running, SETTLE_MS):
            raise Violation("stuck-call", f"a transaction of {self._running[0].client.pid} has outlasted its deadline")
        if not wait(lambda: not any(self._leftovers()), SETTLE_MS):
            raise Violation("no-convergence", f"transactions are not resolved: {', '.join(self._leftovers())}")
        client, shards = self._new_client(), self._writable_shards()
        self._is_complete = len(shards) == sim.settings.shards and not sim.counters["shards reset"]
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
            self._run(client, self.collections.read_all(client))
            wait(lambda: not self._running, SETTLE_MS)
            for procedure in (*self.collections.exercise(client), *(action(client) for action in self._exercises)):
                self._run(client, procedure)
            self._run(client, stop_every_worker(self.actions))
            wait(lambda: not self._running, SETTLE_MS)
            self._check_listings(client, wait)
            wait(lambda: not self._running and not any(self._leftovers()), SETTLE_MS)
        if not wait(lambda: not any(self._garbage()), SETTLE_MS):
            raise Violation("no-convergence", f"members are left over or missing: {', '.join(self._garbage())}")
        for process in sim.nodes.values():
            if process.alive:
                check_derived_state(process)
                check_namespace_counts(process, sim.counters)
        for client_process in self._clients:
            sim.counters.update(client_process.core.counts)
            client_process.kill()

    def _check_listings(self, client: ClientProcess, wait: Wait) -> None:
        """Fill the partitions while a prepared transaction has locked a range, and then read ranges and scan.

        During the faults, the partitions are often too empty for a second page, and many runs make few such reads.
        """
        actions, holder, ended = self.actions, self._new_client(), list[None]()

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
        sim, groups = self.sim, [{*shard.replicas, *shard.learners} for shard in self.sim.map.shards]
        for pair in combinations(sorted({shard.primary for shard in sim.map.shards}), 2):
            if not any(group.issuperset(pair) for group in groups):
                first, second = (sim.by_boot[boot].pid for boot in pair)
                sim.counters["transactions across a partition"] += 1
                for link in (links := [(first, second), (second, first)]):
                    sim.network.partition(link, hold=False)
                return links
        return []

    def _exercise(self, client: ClientProcess) -> Procedure[None]:
        """Run every action, and ranges and scans more often. Few of them succeed in a run that has many faults."""
        actions, until_ms = self.actions, self.sim.clock.now_ms + EXERCISE_MS
        repeated: list[Action] = [actions.drain, partial(scan_keys, actions)]
        mix = actions.transactions + actions.plain + 4 * repeated
        for action in self.rng.sample(mix, len(mix)):
            if self.sim.clock.now_ms < until_ms:
                yield from action(client)

    def _writable_shards(self) -> set[int]:
        """Return the shards that are not lost, and have the replicas that a write needs."""
        sim = self.sim
        return {
            number
            for number, shard in enumerate(sim.map.shards)
            if sum(sim.by_boot[boot].alive for boot in shard.replicas) >= sim.settings.min_in_sync
        }

    def _leftovers(self) -> Iterator[str]:
        """Describe each record and intent on a replica whose resolution needs only writable shards."""
        writable = self._writable_shards()
        for shard in sorted(writable):
            for process in map(self.sim.by_boot.__getitem__, self.sim.map.shards[shard].replicas):
                locks = process.core.state.storage.store.locks.by_shard if process.alive else {}
                for lock in locks.get(shard, {}).values():
                    intent = lock.intent
                    if writable.issuperset(intent.participants if intent.state == COMMITTED else (intent.home,)):
                        yield f"{process.pid} has {intent} in shard {shard}"

    def _garbage(self) -> Iterator[str]:
        for shard in sorted(self._writable_shards()):
            for process in map(self.sim.by_boot.__getitem__, self.sim.map.shards[shard].replicas):
                yield from garbage_in(process, shard) if process.alive else ()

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
