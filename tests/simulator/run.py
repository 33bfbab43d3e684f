"""One simulation run: a cluster, a workload, injected faults and the final checks, all determined by one seed.

As in TigerBeetle's VOPR, a run has two phases. In the fault phase, faults are injected and no safety check may fail. In
the liveness phase, all faults are healed and all links are fast, because a random network has no simple bound on the
time of a call. Once the cluster has settled, each call must succeed in one attempt.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from math import inf
from typing import Any, ClassVar, Final, TypeVar

from tests.checkers.linearizability import COUNTER, EXPIRING, LOG
from tests.checkers.violations import Violation
from tests.simulator.bandwidth import ThrottledNetwork
from tests.simulator.checks.liveness import RECOVERY_MS, Liveness
from tests.simulator.checks.map_changes import LossForgotten
from tests.simulator.checks.true_health import SEED_INTERVAL, check_blocked_stream
from tests.simulator.cluster import SimCluster
from tests.simulator.defragmenter import Defragmenter
from tests.simulator.faults import rare_schedules
from tests.simulator.faults.injector import FaultInjector
from tests.simulator.faults.overrides import (
    end_overload,
    is_overloaded,
    large_cluster_mode,
    overloaded,
    random_limits,
    slow_cleanup,
    versions_nearly_exhausted,
)
from tests.simulator.faults.setting_changes import SettingChanges
from tests.simulator.faults.slow_disks import SlowDisks
from tests.simulator.newcomers import Newcomer
from tests.simulator.processes import ClientProcess, NodeProcess
from tests.simulator.scan_watch_clients import Scanner, Watcher, start_watchers
from tests.simulator.workload import READS, WRITES, SimulatedWorkload
from zkv.core import operations
from zkv.core.client.fast_path import MAX_FAST_VALUE_BYTES
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS
from zkv.core.protocol.wire import SMALL_BYTES
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, DOWN, shard_of
from zkv.core.transport.direct import DIRECT_BYTES

FORM_MS: Final = 3000.0
"""Time limit for the manager to create the first shard map."""
WAL_SHARE: Final = 0.75
"""The fraction of runs whose nodes have a WAL although no part needs one."""
SYNC_SHARE: Final = 0.8
"""The fraction of runs in which a WAL has the durability "disk"."""
WRONG_CLOCKS_SHARE: Final = 0.4
CALM_LATENCY_MS: Final = (0.2, 0.5)
"""The latency of all links after healing."""
SINGLE_PAUSE_MS: Final = 15.0
"""The longest mean pause between the calls of a client that makes single calls."""
BURST_CALLS: Final = 4
"""The mean number of calls that such a client makes without a pause. Only then do nodes stay in their direct loop."""
LONG_VALUE_INTERVAL: Final = 10
"""In runs with long values, one value in this many is long."""
LONG_VALUE_BYTES: Final = (MAX_FAST_VALUE_BYTES, SMALL_BYTES, DIRECT_BYTES)
"""The limits of the clients' fast path, the nodes' fast path and the direct connection. A long value exceeds one."""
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
    """One subject of a run, with its workload, faults and checks. The run calls these methods from top to bottom.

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
        """Check the cluster once its map and its time have settled. Not called if no cluster is left."""

    def check_settled(self) -> None:
        """Check the cluster after all other checks of liveness, before the run stops a node for good."""

    def complete_history(self) -> None:
        """Add operations to the history, before the run checks it."""

    def check(self) -> None:
        """Check what has been recorded during the whole run."""


P = TypeVar("P", bound=Part)


class SimRun:
    """One simulation run. The seed chooses the settings, the workload and the faults, and `parts` add to them."""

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
            min_in_sync=rng.choice((0, 0, 1, min(2, replicas))),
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
        self.slow_disks = SlowDisks(self.sim, lambda: self.in_fault_phase)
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
        has_wrong_clocks = random.Random(f"{self.seed} clocks").random() < WRONG_CLOCKS_SHARE
        disk_rng = random.Random(f"{self.seed} durability")
        traits = {
            "has_wrong_clocks": has_wrong_clocks,
            "has_boot_clocks": True,
            "has_wals": disk_rng.random() < WAL_SHARE,
            "durability": "disk" if disk_rng.random() < SYNC_SHARE else "process",
        }
        cluster_class: type[SimCluster] = type("ComposedCluster", (*bases, SimCluster), traits)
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
        rng = self.rng
        sim = self.sim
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
            try:
                return self._run()
            except LossForgotten:
                self.sim.counters["runs that ended at a forgotten loss"] += 1
                return self.sim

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
            self.watchers += start_watchers(sim, client, lambda: self.in_fault_phase)
        self._schedule_newcomer()
        self.faults.begin()
        self.slow_disks.begin()
        SettingChanges(sim, lambda: self.in_fault_phase).begin()
        if sim.seed % 3 == 1:
            Defragmenter(sim, lambda: self.in_fault_phase).schedule_pass()
        sim.run(sim.clock.now_ms + (self.fixed_fault_phase_ms or self.fault_phase_ms))
        self.slow_disks.heal()
        self._stop_faults()
        self._check_calls_finished()
        for part in self.parts.values():
            part.check_recovery()
        # Otherwise the operator has stopped the cluster, or would have to confirm a loss.
        if not (sim.counters["diverged maps"] or sim.counters["shards lost with their last disk"]):
            self._check_liveness()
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

    def _schedule_newcomer(self) -> None:
        """Start one more client amid the faults. It cannot reach the manager at first, and sometimes never."""
        sim = self.sim
        rng = random.Random(f"{self.seed} newcomer")

        def start() -> None:
            if self.in_fault_phase:
                client = Newcomer.with_random_list(sim, "client-new", rng)
                self.clients.append(client)
                self._next_call(client)
                if rng.random() < 0.5:
                    sim.clock.after(rng.uniform(0.0, 1000.0), lambda: setattr(client, "is_cut_off", False))

        sim.clock.after(rng.uniform(0.0, 0.8) * self.fault_phase_ms, start)

    def _calls_singly(self, client: ClientProcess) -> bool:
        """Return whether a client makes one call at a time, on one key. Only such calls take the fast path."""
        return self.sim.direct.is_enabled and client.pid == "client2"

    def _next_call(self, client: ClientProcess) -> None:
        """Start the client's next call after a short pause, unless the fault phase is over."""
        extra_ms = self.workload.extra_pause_ms
        if extra_ms:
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

        self.sim.clock.after(self._draw_pause_ms(client), start)

    def _draw_pause_ms(self, client: ClientProcess) -> float:
        if not self._calls_singly(client):
            return self.rng.expovariate(1 / self.workload.pause_ms)
        if self.rng.randrange(BURST_CALLS):
            return 0.0
        mean_ms = BURST_CALLS * min(self.workload.pause_ms, SINGLE_PAUSE_MS)
        return self.rng.expovariate(1 / mean_ms)

    def _standard_kinds(self) -> list[Callable[[ClientProcess, list[str]], None]]:
        """Return a function for each kind of call. `tests.simulator.workload` has names for some of the indexes."""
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
        rng = self.rng
        all_keys = self.workload.keys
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
        rng = self.rng
        sim = self.sim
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
        if op != operations.APPEND and self.values % LONG_VALUE_INTERVAL == 0 and self._has_long_values():
            self.sim.counters["long values"] += 1
            return f"v{self.values}" + "." * self.rng.choice(LONG_VALUE_BYTES)
        padding = " " if isinstance(self.sim.network, ThrottledNetwork) else APPEND_PADDING
        return f"{padding}v{self.values}" if op == operations.APPEND else f"v{self.values}{self.workload.padding}"

    def _has_long_values(self) -> bool:
        if self.seed % 2:
            return False
        if self.parts or self.sim.limits_memory:  # the sizes of disks, quotas and memory limits suit short values
            return False
        return not isinstance(self.sim.network, ThrottledNetwork)  # one value would occupy a link beyond `dead_ms`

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
        """Heal all faults, make the network fast, and wait for the calls in flight to finish."""
        sim = self.sim
        for part in reversed(self.parts.values()):
            part.heal()
        self.in_fault_phase = False
        self.faults.end()
        sim.network.heal()
        sim.network.drop = sim.network.duplicate = sim.direct.fault_rate = 0.0
        sim.network.latency_ms = sim.direct.latency_ms = CALM_LATENCY_MS
        if isinstance(sim.network, ThrottledNetwork):
            sim.network.bytes_per_ms = inf
        sim.set_reconfig_rates(0.0, 0.0, 0.0)
        sim.broadcast_lag_ms = sim.reply_loss = sim.work_ms = sim.slow_machine.gap_ms = 0.0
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

    def _check_liveness(self) -> None:
        liveness = Liveness(self)
        liveness.check([part.check_healed for part in self.parts.values()])
        for part in self.parts.values():
            part.check_settled()
        liveness.check_silent_failover()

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
        sim = self.sim
        manager = self.sim.manager
        if not manager.alive:
            return
        members = manager.core.roster.members.values()
        if manager.core.recovery.is_stuck:
            awaited = manager.core.recovery.unheard or [member.boot for member in members if member.state != DEAD]
        elif self._has_lost_time():
            awaited = [member.boot for member in members if member.state == DOWN]
        else:
            return
        damaged = [boot for boot in manager.core.recovery.unheard if self._has_damaged_wal(boot)]
        gone = [boot for boot in awaited if boot in damaged or self._may_declare_dead(boot)]
        if gone:
            sim.send_admin("declare-dead", boots=gone)

    def _has_lost_time(self) -> bool:
        """Return whether the manager must wait for its silent members, which alone may know the time (SAFETY 28)."""
        sim = self.sim
        if sim.has_drives:
            return False  # that wait must end by itself
        if sim.manager.knows_time or not sim.manager.core.recovery.is_done:
            return False
        return not any(node.alive and node.knows_time for node in sim.nodes.values())

    def _has_damaged_wal(self, boot: int) -> bool:
        """Return whether the WAL of a dead process was replaced by a backup, or is marked as incomplete."""
        sim = self.sim
        node = sim.by_boot[boot]
        if node.alive or node.drive is None or sim.drives is None:
            return False
        return node.drive is not sim.drives.get(node.name) or node.drive.is_marked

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

    def wait_for_manager(self, is_over: Callable[[], bool]) -> bool:
        """Wait for something that the manager must bring about, possibly after it has listened for newer maps."""
        return self.wait(is_over, NO_MEMBERS_WAIT_MS + RECOVERY_MS)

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
