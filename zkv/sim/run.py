"""One simulation run: a cluster, a workload, injected faults and the final checks, all determined by one seed.

As in TigerBeetle's VOPR, a run has two phases. In the fault phase, faults are injected and no safety check may fail. In
the liveness phase, all faults are healed and every key must become readable within a time limit.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import Any, ClassVar, Final, TypeVar

from zkv.checkers.linearizability import COUNTER, EXPIRING, LOG, OK
from zkv.checkers.violations import Violation
from zkv.core import operations
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS
from zkv.core.namespaces import is_reserved
from zkv.core.node.replication.backfill import MIN_RATE_DIVISOR
from zkv.core.node.sizes import size_of
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, shard_of
from zkv.sim.bandwidth import ThrottledNetwork
from zkv.sim.checks.room import room_ms
from zkv.sim.checks.tombstones import check_tombstones_dropped
from zkv.sim.checks.true_health import SEED_INTERVAL, check_blocked_stream, check_stalls_end
from zkv.sim.cluster import SimCluster
from zkv.sim.faults import rare_schedules
from zkv.sim.faults.injector import FaultInjector
from zkv.sim.faults.overrides import (
    end_overload,
    is_overloaded,
    large_cluster_mode,
    overloaded,
    random_limits,
    slow_cleanup,
    versions_nearly_exhausted,
)
from zkv.sim.processes import ClientProcess, NodeProcess
from zkv.sim.scan_watch_clients import Scanner, Watcher, start_watchers
from zkv.sim.workload import READS, WRITES, SimulatedWorkload

FORM_MS: Final = 3000.0
"""Time limit for the manager to create the first shard map."""
MAX_SETTLING_CHANGES: Final = 20
"""How many map changes for rebalancing are accepted once every shard has all its replicas."""
HEAL_MS: Final = 60_000.0
"""Time limit after the last fault for every shard to regain all its replicas. Suspicions have to expire first.
The time that the data needs at the run's bandwidth is added (`SimRun._wait_for_replicas`).
"""
RECOVERY_MS: Final = 6000.0
"""Time limit after the last fault for the cluster to serve again."""
WRITE_MS: Final = 3900.0
"""The timeout of a write after healing."""
STABLE_MS: Final = 2000.0
"""How long the map is observed to decide whether it has stabilised."""
WATCH_PROGRESS_MS: Final = 3000.0
"""A lagging watch must make progress within this time. It may need several polls, because the size of a reply is
limited, and it may first have to notice that a poll is lost.
"""
RECENTLY_BUSY_MS: Final = 1200.0
"""A node that was busy this recently may still be slowing its backfills."""
SINGLE_PAUSE_MS: Final = 15.0
"""The longest mean pause between the calls of a client that makes single calls."""
WHEN_POLL_MS: Final = 10.0
"""How often `SimRun.when` evaluates its condition."""
WAIT_POLL_MS: Final = 50.0
"""How often `SimRun.wait` evaluates its condition."""

APPEND_PADDING: Final = " " * 400
"""Precedes each appended word, so that a log is soon long enough to be sent as suffixes (SAFETY 41).

Runs on a `ThrottledNetwork` use one space: a padded log would occupy their links for longer than `dead_ms`.
"""


def mixes_freely(seed: int) -> bool:
    """Return whether a seed may add any part, and restores beside any part. No schedule or override depends on 13."""
    return seed % 13 == 7


class Part:
    """One feature of a run, with its workload, faults and checks. The run calls these methods from top to bottom.

    It calls `settings`, `overrides` and `heal` on its last part first, and the others on its first part first.
    Any parts can meet in a run. Each therefore needs its own keys, names of processes and random generator.
    """

    required_counters: ClassVar[Sequence[str]] = ()
    """Counters that must be nonzero after many seeds. Otherwise the part has not tested what it is meant to test."""
    companions: ClassVar[Mapping[str, int]] = {"": 1}
    """The parts of which the seed adds one to this part, with their weights. "" stands for none."""
    needs: ClassVar[Sequence[str]] = ()
    """The parts without which this one cannot run."""
    allows_restores: ClassVar[bool] = True
    """If false, only seeds that mix freely restore backups, whose long outages and disasters take much time."""
    cluster_class: ClassVar[type[SimCluster]] = SimCluster
    """The cluster of a run derives from the classes of all its parts."""

    sim: SimCluster
    """The cluster, which exists from `prepare` on."""

    @classmethod
    def companion(cls, seed: int) -> str:
        """Return the one of `companions` that a seed adds."""
        return random.Random(f"{seed} variant").choices(list(cls.companions), list(cls.companions.values()))[0]

    def __init__(self, run: SimRun) -> None:
        self.run = run

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        """Return the randomly drawn settings, adjusted for this part."""
        return settings

    def prepare(self) -> None:
        """Adjust the run's workload and faults, and add observers, before any process has taken a step."""

    def overrides(self) -> AbstractContextManager[object]:
        """Return a context in which the rest of the run takes place."""
        return nullcontext()

    def start(self) -> None:
        """Start the clients and faults, once the cluster has formed. They act while `run.in_fault_phase` is true."""

    def heal(self) -> None:
        """End the faults of this part, just before the run ends its own."""

    def check_recovery(self) -> None:
        """Wait for what must happen before the healed cluster can serve reads."""

    def keys(self) -> list[str]:
        """Return the keys of this part that are in the history, and that the run reads after healing."""
        return []

    def check_healed(self) -> None:
        """Check the cluster once the surviving shards have all their replicas. Not called if no cluster is left."""

    def check_settled(self) -> None:
        """Check the cluster after all other checks of liveness, before the run stops a node for good."""

    def complete_history(self) -> None:
        """Add operations to the history, before the run checks it."""

    def check(self) -> None:
        """Check what has been recorded during the whole run."""


P = TypeVar("P", bound=Part)


class SimRun:
    """One simulation run. The seed chooses the settings, the workload and the faults, and `parts` add to them."""

    stable_ms = STABLE_MS
    checks_silent_failover = True
    expires = True
    """Whether keys may expire during the run."""
    fixed_fault_phase_ms = 0.0
    """If not 0, this replaces `fault_phase_ms`, which parts and schedules scale."""
    declarable_boots: Collection[int] | None = None
    """The boot ids that the operator may declare dead, or None for all that have crashed."""

    def __init__(self, seed: int, parts: Mapping[str, type[Part]] | None = None) -> None:
        self.seed = seed
        self.parts = {name: part_class(self) for name, part_class in (parts or {}).items()}
        self.rng = random.Random(seed ^ 0x5EED)
        rng = self.rng
        nodes = rng.choice((3, 3, 4, 5))
        replicas = min(nodes, rng.choice((2, 3, 3)))
        # With short leases, the same number of them expire in a third of the virtual time and processor time.
        is_far = rare_schedules.has_high_latency(seed)
        quick = rng.random() < 0.8 and not is_far
        keys = rng.choice((1, 3, 6, 12, 30))
        settings = ClusterSettings(
            nodes=nodes,
            replicas=replicas,
            shards=rng.choice((1, 2, 4, 8)),
            scatter_width=max(replicas - 1, rng.choice((2, 4))),
            tombstone_ms=rng.choice((60_000, 300)),
            session_ttl_ms=20_000,
            timeout_limit_ms=4000,
            on_loss=rng.choice(("keep", "keep", "reset")),
            loss_grace_s=rng.choice((0.0, 1.0)),
            fill_bytes_per_s=rng.choice((64 * 1024, 64 * 2**20)),
            min_in_sync=rng.choice((1, 1, 1, min(2, replicas))),
            history_bytes=rng.choice((16 * 2**20, 16 * 2**20, 3000)),
            memory_limit_bytes=rng.choice((0, 0, 0, 0, 0, 100 * (keys + 3))),
            eviction=rng.choice(("none", "lru", "ttl")),
        )
        if is_far:  # a write at the memory limit would wait several round trips for evictions
            settings = replace(settings, memory_limit_bytes=0)
        if quick:
            settings = replace(settings, heartbeat_ms=35, suspect_ms=140, dead_ms=270, lease_ms=200)
        self.fault_phase_ms = 2500.0 if quick else 4500.0
        self.sim = self._create_cluster(settings)
        if rng.random() < 0.5:
            rates = rng.choice((0.005, 0.02, 0.1)), rng.choice((0.0, 0.05, 0.2)), rng.choice((0.0, 0.1))
            self.sim.set_reconfig_rates(*rates)
        elif rng.random() < 0.3:
            self.sim.set_reconfig_rates(0.0, 0.0, 0.1)
        self.sim.supervised = rng.random() < 0.7
        self.sim.broadcast_lag_ms = rng.choice((0.0, 3.0, 20.0, 60.0))
        self._configure_network()
        expiring = rng.choice((1, 3))
        counters = 0 if settings.memory_limit_bytes else 2  # an eviction would restart counters and logs
        self.clients: list[ClientProcess] = []
        self.faults = FaultInjector(self.sim, rng, self.clients, rng.choice((0.25, 0.5, 1.2)) * settings.lease_ms)
        self.watchers: list[Watcher] = []
        self.values = self.reads = self.scans = 0
        self.in_fault_phase = True
        """Whether faults may be injected and new calls may start."""
        self.kinds = self._standard_kinds()
        self.workload = SimulatedWorkload(
            keys=[f"key{number}" for number in range(keys)],
            counter_keys=[f"{COUNTER}{number}" for number in range(counters)],
            log_keys=[f"{LOG}{number}" for number in range(counters)],
            expiring_keys=[f"{EXPIRING}{number}" for number in range(expiring)],
            timeout_scale=settings.lease_ms / ClusterSettings().lease_ms,
            pause_ms=rng.choice((10.0, 30.0, 80.0)),
            kinds=rng.sample(range(len(self.kinds)), rng.choice((2, 4, 8))),
            early_ack_share=rng.choice((0.0, 0.0, 0.3)),
        )
        if is_overloaded(seed):
            self._overload()
        for part in self.parts.values():
            part.sim = self.sim
            part.prepare()

    def parts_of(self, kind: type[P]) -> list[P]:
        """Return the parts of this run that are instances of a class."""
        return [part for part in self.parts.values() if isinstance(part, kind)]

    def _create_cluster(self, settings: ClusterSettings) -> SimCluster:
        """Return a cluster that has the settings and the behaviour of all parts."""
        bases: list[type[SimCluster]] = []
        for part in reversed(self.parts.values()):
            settings = part.settings(settings)
            if part.cluster_class not in (*bases, SimCluster):
                bases.append(part.cluster_class)
        cluster_class: type[SimCluster] = type("ComposedCluster", (*bases, SimCluster), {})
        return cluster_class(self.seed, settings, forwarded=self.seed % 6 == 0)

    def _overload(self) -> None:
        """Give nodes more work than fits in a step, while they learn of many map changes at different times.

        One step can then receive both a write and its refusal, and a request can be shed before its duplicate arrives.
        """
        sim = self.sim
        sim.work_ms = self.rng.choice((2.0, 6.0))
        sim.network.duplicate = 0.2
        sim.broadcast_lag_ms = 60.0
        sim.set_reconfig_rates(0.05, 0.05, 0.0)
        self.workload.pause_ms = 5.0

    def _configure_network(self) -> None:
        """Choose the network's loss rate, duplication rate, latency and bandwidth."""
        rng, sim = self.rng, self.sim
        if rng.random() < 0.15:
            sim.network = ThrottledNetwork(sim.clock, sim.rng, sim._deliver)
            sim.network.bytes_per_ms = rng.choice((100.0, 500.0))
        network = sim.network
        network.drop = rng.choice((0.0, 0.0, 0.002, 0.02))
        network.duplicate = rng.choice((0.0, 0.005, 0.02, 0.2))
        shortest_ms = 0.05 if rng.random() < 0.85 else rng.choice((0.05, 0.1)) * sim.settings.lease_ms
        network.latency_ms = (shortest_ms, shortest_ms + rng.choice((0.5, 0.5, 2.0, 15.0)))
        if sim.seed % 5:
            sim.direct.enable_at_random()

    def run(self) -> SimCluster:
        """Execute the run and return the cluster.

        Raise `Violation` if a check fails, or AssertionError if the invariant of a core does.
        """
        with ExitStack() as stack:
            for override in (
                *(part.overrides() for part in reversed(self.parts.values())),
                random_limits(self.rng),
                versions_nearly_exhausted(self.seed, lambda: self.in_fault_phase),
                overloaded(self.seed),
                large_cluster_mode(self.seed),
                slow_cleanup(self.seed),
            ):
                stack.enter_context(override)
            return self._run()

    def _run(self) -> SimCluster:
        sim = self.sim
        self._form()
        for part in self.parts.values():
            part.start()
        rare_schedules.start_schedule(self)
        for number in range(self.rng.choice((2, 3, 4))):
            client = ClientProcess(sim, f"client{number + 1}", subscribed=self.rng.random() < 0.8)
            sim.processes[client.pid] = client
            self.clients.append(client)
            for _ in range(1 if self._calls_singly(client) else self.rng.choice(self.workload.callers)):
                self._next_call(client)
        for number in range(self.rng.choice((0, 0, 1, 2))):
            client = ClientProcess(sim, f"client-w{number + 1}", subscribed=self.rng.random() < 0.8)
            sim.processes[client.pid] = client
            self.clients.append(client)
            self.watchers += start_watchers(sim, client)
        self.faults.begin()
        sim.run(sim.clock.now_ms + (self.fixed_fault_phase_ms or self.fault_phase_ms))
        self._stop_faults()
        self._check_calls_finished()
        for part in self.parts.values():
            part.check_recovery()
        self._check_liveness()
        for part in self.parts.values():
            part.check_settled()
        if self.checks_silent_failover:
            self._check_silent_failover()
        self._check()
        reader = sim.processes.get("reader")
        if sim.seed % SEED_INTERVAL == SEED_INTERVAL - 1 and isinstance(reader, ClientProcess):
            check_blocked_stream(sim, reader, self.workload.keys, self.wait)
        for process in sim.nodes.values():
            sim.collect_counters(process)
        for client in self.clients:
            sim.counters.update(client.core.counts)
        return sim

    def _form(self) -> None:
        sim = self.sim
        while not sim.map.version:
            if sim.clock.now_ms > FORM_MS:
                raise Violation("unavailable", f"the cluster did not form within {FORM_MS:g} ms")
            sim.run(sim.clock.now_ms + 50.0)

    # --- Workload -----------------------------------------------------------------------------------------------------

    def _calls_singly(self, client: ClientProcess) -> bool:
        """Return whether a client makes one call at a time, on one key. Only such calls take a direct connection."""
        return self.sim.direct.is_enabled and client.pid == "client2"

    def _next_call(self, client: ClientProcess) -> None:
        """Start the client's next call after a short pause, unless the fault phase is over."""
        if extra_ms := self.workload.extra_pause_ms:
            self.sim.clock.after(self.rng.expovariate(1 / extra_ms), lambda: self._call_soon(client))
        else:
            self._call_soon(client)

    def _call_soon(self, client: ClientProcess) -> None:
        def start() -> None:
            if client.alive and self.in_fault_phase:
                if client.paused or self.sim.clock.now_ms < self.faults.quiet_until_ms:
                    self._next_call(client)
                else:
                    self._call(client)

        pause_ms = (
            min(self.workload.pause_ms, SINGLE_PAUSE_MS) if self._calls_singly(client) else self.workload.pause_ms
        )
        self.sim.clock.after(self.rng.expovariate(1 / pause_ms), start)

    def _standard_kinds(self) -> list[Callable[[ClientProcess, list[str]], None]]:
        """Return a function for each kind of call. `zkv.sim.workload` has names for some of the indexes."""
        return [
            self.read,
            self.read,
            self._write,
            self._write,
            self._write,
            self._pipeline,
            self.expire,
            self._count,
            self._append,
            self._read_special,
            self._scan,
        ]

    def _call(self, client: ClientProcess) -> None:
        rng, all_keys = self.rng, self.workload.keys
        keys = rng.sample(all_keys, min(len(all_keys), rng.choice((1, 1, 1, 2, len(all_keys)))))
        if self._calls_singly(client):
            del keys[1:]
        if rng.random() < (0.8 if self._calls_singly(client) else 0.3):
            (self.read if rng.random() < 0.5 else self._write)(client, keys)  # every run has reads and writes
        else:
            self.kinds[rng.choice(self.workload.kinds)](client, keys)

    def read(self, client: ClientProcess, keys: list[str]) -> None:
        """Read `keys` in one of the possible ways."""
        op = self.rng.choice(READS)
        self.reads += 1
        self.submit(client, operations.EXISTS if op == operations.GET and self.reads % 3 == 0 else op, keys)

    def _write(self, client: ClientProcess, keys: list[str]) -> None:
        self.submit(client, self.rng.choice(WRITES), keys)

    def _pipeline(self, client: ClientProcess, keys: list[str]) -> None:
        ops = [self.rng.choice(self.workload.pipeline_ops) for _ in range(self.rng.choice((2, 5)))]
        self.submit(client, ops, [self.rng.choice(keys) for _ in ops])

    def expire(self, client: ClientProcess, keys: list[str]) -> None:
        """Read or write some of the expiring keys."""
        few = self.rng.sample(self.workload.expiring_keys, self.rng.choice((1, len(self.workload.expiring_keys))))
        op = self.rng.choice(READS if self.rng.random() < self.workload.read_share else self.workload.expiring_writes)
        self.submit(client, operations.TTL if op == operations.GET and self.reads % 2 else op, few)

    def _count(self, client: ClientProcess, keys: list[str]) -> None:
        if self.workload.counter_keys:
            self.submit(client, operations.INCR, self.rng.sample(self.workload.counter_keys, self.rng.choice((1, 2))))
        else:
            self.read(client, keys)

    def _append(self, client: ClientProcess, keys: list[str]) -> None:
        if self.workload.log_keys:
            self.submit(client, operations.APPEND, self.rng.sample(self.workload.log_keys, 1))
        else:
            self.read(client, keys)

    def _read_special(self, client: ClientProcess, keys: list[str]) -> None:
        """Read counters and logs, or `keys` if the run has none."""
        special = [*self.workload.counter_keys, *self.workload.log_keys] or keys
        self.submit(client, self.rng.choice(READS), self.rng.sample(special, self.rng.choice((1, len(special)))))

    def _scan(self, client: ClientProcess, keys: list[str]) -> None:
        """Scan all keys or, half of the time, read `keys`."""
        if self.rng.random() < 0.5:
            self.read(client, keys)
            return
        self.scans += 1
        Scanner(
            self.sim,
            client,
            self.rng.choice(self.workload.scan_modes),
            self.scans,
            lambda: self.in_fault_phase,
            lambda: self._next_call(client),
        ).begin()

    def submit(self, client: ClientProcess, op: int | list[int], keys: list[str]) -> None:
        """Start one call, and add its operations to the history."""
        rng, sim = self.rng, self.sim
        ops = op if isinstance(op, list) else [op] * len(keys)
        values: list[Any] | None = None
        operands: list[int] | None = None
        if not operations.TAKES_VALUE.isdisjoint(ops):
            values = [self.new_value(op_code) if op_code in operations.TAKES_VALUE else None for op_code in ops]
        if not operations.COMPARING.isdisjoint(ops):
            pairs = zip(ops, keys, strict=True)
            operands = [self._known_version(key) if op_code in operations.COMPARING else 0 for op_code, key in pairs]
        ttls: list[int] | None = None
        if keys[0].startswith(EXPIRING) and not operations.TAKES_TTL.isdisjoint(ops):
            ttls = [rng.choice(self.workload.ttls_ms) if op_code in operations.TAKES_TTL else 0 for op_code in ops]
        now_ms = sim.clock.now_ms
        recorded = []
        for place, (op_code, key) in enumerate(zip(ops, keys, strict=True)):
            kind = operations.TABLE[op_code].effect
            value = None if values is None else values[place]
            recorded.append(sim.history.begin(client.pid, kind, key, _recorded_value(kind, value), now_ms))
            recorded[-1].ttl_ms = 0.0 if ttls is None else ttls[place]
            recorded[-1].keeps_ttl = op_code in operations.KEEPING_TTL
        writes = not operations.WRITES.isdisjoint(ops)
        client.submit(
            bytes(ops) if isinstance(op, list) else op,
            keys,
            values,
            self.workload.timeout_scale * rng.choice((400.0, 1500.0, 3000.0)) * rng.uniform(0.9, 1.6),
            (recorded, lambda: self._next_call(client)),
            early=writes and rng.random() < self.workload.early_ack_share,
            operands=operands,
            ttls=ttls,
        )

    def new_value(self, op: int) -> Any:
        """Return the value for a write, which is unique unless it is an increment."""
        if operations.TABLE[op].effect == "incr":
            return 1
        self.values += 1
        padding = " " if isinstance(self.sim.network, ThrottledNetwork) else APPEND_PADDING
        return f"{padding}v{self.values}" if op == operations.APPEND else f"v{self.values}{self.workload.padding}"

    def _known_version(self, key: str) -> int:
        """Return a version for a conditional write, usually one that a client has seen recently."""
        known = [operation.version for operation in self.sim.history.operations[key][-6:] if operation.version]
        return self.rng.choice(known) if known and self.rng.random() < 0.9 else 0

    def when(self, condition: Callable[[], bool], action: Callable[[], None]) -> None:
        """Run `action` as soon as `condition` holds, unless the fault phase is over by then."""

        def poll() -> None:
            if self.in_fault_phase:
                if condition():
                    action()
                else:
                    self.sim.clock.after(WHEN_POLL_MS, poll)

        poll()

    # --- Liveness phase -----------------------------------------------------------------------------------------------

    def _stop_faults(self) -> None:
        """Heal all faults, and wait for the calls in flight to finish."""
        sim = self.sim
        for part in reversed(self.parts.values()):
            part.heal()
        self.in_fault_phase = False
        self.faults.end()
        sim.network.heal()
        sim.network.drop = sim.network.duplicate = sim.direct.fault_rate = 0.0
        sim.set_reconfig_rates(0.0, 0.0, 0.0)
        sim.broadcast_lag_ms = sim.reply_loss = 0.0
        sim.stop_rival()
        end_overload()
        sim.manager.crash_in_effects = False
        for process in list(sim.processes.values()):
            process.resume()
            if isinstance(process, NodeProcess):
                process.crash_in_batches = False
        self.faults.revive_manager()
        left_ms = [call.deadline_ms - client.now_ms() for client in self._busy_clients() for call in client.core.calls]
        self.wait(lambda: not self._busy_clients(), RECOVERY_MS + max([0.0, *left_ms]))
        # Earlier pauses and partitions are over by now. Also heal those that started after the first `heal`.
        sim.network.heal()

    def wait(self, is_over: Callable[[], bool], most_ms: float) -> bool:
        """Run the simulation until `is_over()`, for at most `most_ms`. Return whether it became true."""
        sim = self.sim
        until_ms = sim.clock.now_ms + most_ms
        while not is_over():
            if sim.clock.now_ms >= until_ms:
                return False
            self._declare_dead()
            sim.run(sim.clock.now_ms + WAIT_POLL_MS)
        return True

    def _declare_dead(self) -> None:
        """Act as the operator: declare crashed members dead if a restarted manager is stuck without proof of that."""
        sim, manager = self.sim, self.sim.manager
        if manager.alive and manager.core.recovery.is_stuck:
            members = manager.core.roster.members.values()
            gone = [member.boot for member in members if member.state != DEAD and self._may_declare_dead(member.boot)]
            if gone:
                sim.send_admin("declare-dead", boots=gone)

    def _may_declare_dead(self, boot: int) -> bool:
        return not self.sim.by_boot[boot].alive if self.declarable_boots is None else boot in self.declarable_boots

    def _busy_clients(self) -> list[ClientProcess]:
        """Return the clients that have calls in flight, except for watchers."""
        watching = {watcher.client for watcher in self.watchers}
        return [client for client in self.clients if client not in watching and (client.calls or client.core.calls)]

    def _check_calls_finished(self) -> None:
        """Raise `Violation` if a call is still in flight after its deadline."""
        for client in self._busy_clients():
            raise Violation("stuck-call", f"{client.pid} has {len(client.calls)} calls in flight after their deadlines")

    def _check(self) -> None:
        """Check the history of the whole run."""
        shards = self.sim.settings.shards
        for part in self.parts.values():
            part.complete_history()
        self.sim.history.check()
        self.sim.history.check_watches(lambda key: shard_of(key, shards))
        for watcher in self.watchers:
            watcher.check()
        for part in self.parts.values():
            part.check()

    def all_keys(self) -> list[str]:
        """Return all keys that the run may have written."""
        workload = self.workload
        of_parts = [key for part in self.parts.values() for key in part.keys()]  # noqa: SIM118
        return [*workload.keys, *workload.counter_keys, *workload.log_keys, *workload.expiring_keys, *of_parts]

    def _check_liveness(self) -> None:
        """Read every key with a new client, and check that the cluster, the watches and expiry all catch up.

        The reads enter the history, which reveals any acknowledged write that is missing.
        """
        sim = self.sim
        living = [process.core for process in sim.nodes.values() if process.alive]
        remembered = sim.manager.core.map.version or any(core.map.version for core in living)
        if not living or (not remembered and len(living) < sim.settings.nodes):
            return  # all data is lost, and too few nodes are left to form a new cluster
        client = ClientProcess(sim, "reader", subscribed=True)
        sim.processes[client.pid] = client
        until_ms = sim.clock.now_ms + RECOVERY_MS
        keys: list[str] = []
        while not keys or not self._read_all(client, keys):
            if sim.clock.now_ms > until_ms:
                raise Violation(
                    "unavailable",
                    f"the cluster does not serve reads after all faults were healed: {self.describe_cluster()}",
                )
            keys = [key for key in self.all_keys() if not sim.is_lost(key)]
            if not keys:
                break
        self._check_healing(client, [key for key in self.workload.keys if key in keys])
        for part in self.parts.values():
            part.check_healed()
        self._check_watchers([key for key in keys if not is_reserved(key)])  # the watchers have no namespace
        self._check_expired()
        check_stalls_end(sim, self.wait)

    def _check_silent_failover(self) -> None:
        """Check that the cluster fails over from a primary that stops responding, without proof of its death.

        A backup also pauses briefly, so that it is suspected at the moment when the primary is marked down. Every shard
        that has a copy left must be served again.
        """
        sim, settings = self.sim, self.sim.settings
        reader, sets = sim.processes.get("reader"), [shard.replicas for shard in sim.map.shards]
        pairs = [members for members in sets if len(members) > 1 and all(sim.by_boot[boot].alive for boot in members)]
        if not pairs or not isinstance(reader, ClientProcess):
            return
        # Prefer a primary with few peers, so that few other events prompt the manager to reconsider.
        sharing = {
            members: len(set().union(*(replica_set for replica_set in sets if members[0] in replica_set)))
            for members in pairs
        }
        least = min(sharing.values())
        chosen = self.rng.choice([members for members in pairs if sharing[members] == least])
        gone, absent = (sim.by_boot[boot] for boot in chosen[:2])
        early_ms, late_ms = (self.rng.uniform(*bounds) * settings.suspect_ms for bounds in ((1.0, 1.5), (0.1, 0.3)))
        gone.pause()
        sim.run(sim.clock.now_ms + settings.dead_ms - early_ms)
        absent.pause()
        sim.run(sim.clock.now_ms + early_ms + late_ms)
        absent.resume()
        until_ms = sim.clock.now_ms + RECOVERY_MS
        keys = [key for key in self.all_keys() if not sim.is_lost(key, without=gone)]
        while keys and not self._read_all(reader, keys):
            if sim.clock.now_ms > until_ms:
                raise Violation(
                    "unavailable",
                    f"the cluster does not serve reads since {gone.pid} stopped responding: {self.describe_cluster()}",
                )
        sim.counters["nodes that stopped responding permanently"] += 1

    def _read_all(self, client: ClientProcess, keys: list[str]) -> bool:
        """Read all `keys` in one call, and return whether every read succeeded."""
        now_ms = self.sim.clock.now_ms
        recorded = [self.sim.history.begin(client.pid, "get", key, None, now_ms) for key in keys]
        ended: list[bool] = []
        client.submit(operations.GET, keys, None, 3900.0, (recorded, lambda: ended.append(True)))
        return self.wait(lambda: bool(ended), 4500.0) and all(operation.outcome == OK for operation in recorded)

    def _write_all(self, client: ClientProcess, keys: list[str]) -> None:
        """Write all `keys`, which must succeed once every shard has all its replicas.

        With a memory limit, each call has only as many keys as a full node makes room for within its timeout.
        """
        wait_ms = room_ms(self.sim)
        count = max(1, int(WRITE_MS / wait_ms) if wait_ms else len(keys))
        for start in range(0, len(keys), count):
            self._write_at_once(client, keys[start : start + count])

    def _write_at_once(self, client: ClientProcess, keys: list[str]) -> None:
        now_ms = self.sim.clock.now_ms
        values = [self.new_value(operations.PUT) for _ in keys]
        recorded = [
            self.sim.history.begin(client.pid, "put", key, value, now_ms)
            for key, value in zip(keys, values, strict=True)
        ]
        ended: list[bool] = []
        call = client.submit(operations.PUT, keys, values, WRITE_MS, (recorded, lambda: ended.append(True)))
        if not self.wait(lambda: bool(ended), 4500.0) or call.failures:
            raise Violation(
                "unavailable",
                f"writes fail although all shards are fully replicated: {call.failures} {self.describe_cluster()}",
            )

    def _check_expired(self) -> None:
        """Check that no primary still has entries that expired long ago (SAFETY 28)."""
        for process in self.sim.nodes.values():
            local = process.core.state
            horizon_ms = local.clock.at(process.now_ms()) - STABLE_MS / 2
            for shard in process.core.primary.active if process.alive else ():
                for key, entry in local.storage.store.unpacked(shard).items():
                    is_locked = local.storage.store.locks.is_pinned(shard, key)  # its home may be lost
                    if 0 < entry[2] < horizon_ms and entry[1] is not None and not is_locked:
                        raise Violation(
                            "late-expiry", f"{process.pid} still has {key!r}, which expired long ago: {entry}"
                        )

    def _check_watchers(self, keys: list[str]) -> None:
        """Check that every watch catches up with every write, except in lost shards."""
        history, shards = self.sim.history, self.sim.settings.shards
        newest: dict[int, int] = {}
        for key in keys:
            writes = (
                operation
                for operation in history.operations[key]
                if operation.outcome == "ok" and operation.kind != "get"
            )
            versions = [operation.version or 0 for operation in writes]
            shard = shard_of(key, shards)
            newest[shard] = max(newest.get(shard, 0), *versions, 0)
        late = self._lagging_watch(newest)
        while late is not None and not self.wait(lambda: self._lagging_watch(newest) is None, WATCH_PROGRESS_MS):
            before, late = late, self._lagging_watch(newest)
            if late == before:
                raise Violation("no-convergence", before)
        for watcher in self.watchers:
            watcher.stopped = True

    def _lagging_watch(self, newest: dict[int, int]) -> str | None:
        """Describe a watch that has not reached the newest version of a shard, or return None if all have."""
        for watcher in self.watchers:
            for shard, version in newest.items():
                known = watcher.open[shard].last_token if shard in watcher.open else 0
                if known < version:
                    return (
                        f"the watch of {watcher.client.pid} is stuck at version {known} of shard {shard}, not {version}"
                    )
        return None

    def _check_healing(self, client: ClientProcess, keys: list[str]) -> None:
        """Check that surviving shards regain their replicas and accept writes, and that the map stabilises."""
        sim = self.sim
        if not self._wait_for_replicas():
            raise Violation("no-convergence", f"shards do not regain their replicas: {self.describe_cluster()}")
        check_tombstones_dropped(sim, self.wait)  # before the writes below replace them
        # If too few nodes are left, a shard cannot have the `min_in_sync` replicas that a write needs.
        shards, needed = sim.map.shards, sim.settings.min_in_sync
        self._write_all(client, [key for key in keys if len(shards[shard_of(key, len(shards))].replicas) >= needed])
        if not self.wait_for_manager(lambda: not self._lagging_nodes()):
            raise Violation(
                "no-convergence", f"{self._lagging_nodes()} do not follow the manager's map: {self.describe_cluster()}"
            )
        changes = sim.changes
        sim.run(sim.clock.now_ms + self.stable_ms)
        if sim.changes > changes + MAX_SETTLING_CHANGES:
            raise Violation(
                "no-convergence", f"the map does not stabilise: {sim.changes - changes} changes in {self.stable_ms} ms"
            )

    def wait_for_manager(self, is_over: Callable[[], bool]) -> bool:
        """Wait `RECOVERY_MS` for something that the manager must bring about. Return whether `is_over()` became true.

        A restarted manager whose members are all dead first listens for newer maps. Only such a manager gets longer.
        """
        sim = self.sim

        def is_listening() -> bool:
            return sim.manager.core.recovery.listens_for_any_member(sim.manager.core.roster.members)

        if not self.wait(lambda: is_over() or is_listening(), RECOVERY_MS):
            return False
        sim.counters["waits for a manager without members"] += not is_over()
        return self.wait(is_over, NO_MEMBERS_WAIT_MS + RECOVERY_MS)

    def _wait_for_replicas(self) -> bool:
        """Wait until every shard has all its replicas, and return whether that happened in time.

        Followers and watchers keep calling after the last fault. A primary that they keep busy promises only a fraction
        of the rate limit, so its backfills get the time that they need at that rate.
        """
        sim = self.sim
        rate = sim.settings.fill_bytes_per_s
        if self.wait(self._is_fully_replicated, HEAL_MS + self._transfer_ms(sim.nodes.values(), rate)):
            return True
        busy = [
            node
            for node in sim.nodes.values()
            if node.core.state.stats.busy_until_ms > node.now_ms() - RECENTLY_BUSY_MS
        ]
        sim.counters["waits for backfills of busy nodes"] += 1
        return self.wait(self._is_fully_replicated, self._transfer_ms(busy, rate / MIN_RATE_DIVISOR))

    def _transfer_ms(self, primaries: Collection[NodeProcess], bytes_per_s: float) -> float:
        """Return how long `primaries` need to backfill the watch history, at this rate or the network's bandwidth.

        The history has a log's whole value for each append, so it can reach megabytes. Other data is negligible.
        """
        sim = self.sim
        bytes_per_ms = bytes_per_s / 1000
        if isinstance(sim.network, ThrottledNetwork):
            bytes_per_ms = min(bytes_per_ms, sim.network.bytes_per_ms)
        total_bytes = 0
        for shard, entry in enumerate(sim.map.shards):
            if entry.replicas and (primary := sim.by_boot[entry.primary]).alive and primary in primaries:
                exported = primary.core.state.storage.history.export([shard])
                copies = max(len(entry.learners), sim.settings.replicas - len(entry.replicas))
                total_bytes += copies * sum(size_of(event.value) for rows, _ in exported for _, event in rows)
        return total_bytes / bytes_per_ms

    def _lagging_nodes(self) -> list[str]:
        """Return the live nodes that do not follow the manager's current map."""
        newest = self.sim.map.version
        living = (process for process in self.sim.nodes.values() if process.alive)
        return [node.pid for node in living if node.core.manager_link.trouble or node.core.map.version != newest]

    def _is_fully_replicated(self) -> bool:
        sim = self.sim
        shard_map = sim.map
        staying = [
            process
            for process in sim.nodes.values()
            if process.alive and process.boot in shard_map.members and not shard_map.members[process.boot].draining
        ]
        wanted = min(sim.settings.replicas, len(staying))
        for shard in shard_map.shards:
            alive = sum(sim.by_boot[boot].alive for boot in shard.replicas)
            # If too few nodes are left, a draining node may have to stay and keep its shards.
            if alive and (alive < max(wanted, len(shard.replicas)) or shard.learners):
                return False
        return True

    def describe_cluster(self) -> str:
        """Describe the nodes and shards, for the message of a violation."""
        sim = self.sim
        manager = f"alive map {sim.manager.core.map.version}" if sim.manager.alive else "dead"
        parts = [f"newest map {sim.map.version}, manager {manager}"]
        for process in sim.nodes.values():
            local = process.core.state
            parts.append(
                f"{process.pid}: {'alive' if process.alive else 'dead'} map {local.map.version} "
                f"active {sorted(process.core.primary.active)} taking over {sorted(process.core.takeovers.running)}"
            )
        for shard, entry in enumerate(sim.map.shards):
            names = ",".join(sim.by_boot[boot].pid for boot in entry.replicas)
            parts.append(
                f"shard {shard}: epoch {entry.epoch} {names} wait {[sim.by_boot[b].pid for b in entry.wait_list]}"
            )
        return "\n    ".join(parts)


def _recorded_value(kind: str, value: Any) -> Any:
    """Return a written value as the history records it: an appended word loses its padding."""
    return value.strip() if kind == "append" else value


__all__ = ["Part", "SimRun"]
