"""A simulation run with transactions (`zkv.sim.transactions`), alone or together with disks or standby managers."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar

from zkv.core import operations
from zkv.core.settings import ClusterSettings
from zkv.sim.checks.one_shard import ShardChecker
from zkv.sim.cluster import SimCluster
from zkv.sim.faults.overrides import is_overloaded, whole_transactions_if_far
from zkv.sim.processes import ClientProcess
from zkv.sim.run import SimRun
from zkv.sim.transactions.clients import ClientWorkload
from zkv.sim.transactions.namespace import clients_in
from zkv.sim.transactions.workload import TransactionWorkload
from zkv.sim.variants.disk_run import DiskRun
from zkv.sim.variants.standby_run import StandbyRun

OPS: Final = (operations.RANGE, *sorted(operations.PACKED - {operations.REPLACE}), operations.AWAIT, operations.KIND)
LIMITED_SHARE: Final = 0.3
"""The fraction of runs without disks that have a memory limit."""
LIMITS_BYTES: Final = (2000, 3000, 5000)
FAULT_PHASE_SHARE: Final = 0.5
"""The length of the fault phase, relative to that of the run without transactions."""
PLAIN_PAUSE_MS: Final = 250.0
"""Mean additional pause between two calls of the standard workload."""
DEFAULT_ROUND_TRIP_MS: Final = 160.0
"""The longest round trip for which the manual allows `round_trip_ms` to be 0, as it is in these runs."""
NAMESPACES: Final = {"{shop}": 15, "{shop}.1": 10, "shop": 5, None: 70}
"""The namespaces of the transactions' clients, and the percentage of runs with each."""

W = TypeVar("W", bound=ClientWorkload)


class ClientRun(SimRun, Generic[W]):
    """A run with a `ClientWorkload`. To add another variant, derive a class from both, with this one first."""

    workload_class: type[W]
    limits_bytes: tuple[int, ...] = LIMITS_BYTES
    limited_share = LIMITED_SHARE
    stable_ms = 100.0
    expires = True
    """Whether the transactions' keys may get a TTL."""

    def __init__(self, seed: int, *arguments: Any) -> None:
        super().__init__(seed, *arguments)
        if self.sim.settings.memory_limit_bytes and self.sim.settings.overflow != "disk":
            self.workload.counter_keys, self.workload.log_keys = [], []  # an eviction would restart them
        self.fault_phase_ms *= FAULT_PHASE_SHARE
        self.faults.mean_ms *= self.rng.choice((1, 2, 4))  # a transaction needs several shards to be served at once
        change_rate, *others = self.sim.reconfig_rates
        self.sim.set_reconfig_rates(change_rate / 2, *others)
        if is_overloaded(seed):  # its nodes take many more steps
            self.fault_phase_ms /= 2
        self._latency_ms = self.sim.network.latency_ms
        self.transactions = self.workload_class(self.sim, lambda: self.in_fault_phase, expires=self.expires)
        self.namespace = namespace_of_run(seed)
        self.sim.node_observers.append(ShardChecker(self.sim.counters).check_writes)

    def run(self, fault_phase_ms: float | None = None) -> SimCluster:
        with clients_in(self.namespace):
            return super().run(fault_phase_ms)

    def _adjust_settings(self, settings: ClusterSettings) -> ClusterSettings:
        limit_bytes = self.rng.choice(self.limits_bytes) if self.rng.random() < self.limited_share else 0
        eviction = self.rng.choice((settings.eviction, "lru"))
        shards = settings.shards if settings.shards > 1 else self.rng.choice((1, 3, 3))
        return super()._adjust_settings(
            replace(settings, memory_limit_bytes=limit_bytes, shards=shards, eviction=eviction)
        )

    def _form(self) -> None:
        super()._form()
        self.transactions.start()

    def _next_call(self, client: ClientProcess) -> None:
        """Start the next plain call late, so that most of the processor time goes to transactions."""
        next_call = super()._next_call
        self.sim.clock.after(self.rng.expovariate(1 / PLAIN_PAUSE_MS), lambda: next_call(client))

    def _stop_faults(self) -> None:
        """Also end the latencies that the settings do not allow for, at which nodes abort transactions (SAFETY 47).

        A rare schedule slows all links, and a direct connection may be three times as slow as its link.
        """
        self.sim.network.latency_ms = self._latency_ms
        shortest_ms, longest_ms = self.sim.direct.latency_ms
        self.sim.direct.latency_ms = shortest_ms, min(longest_ms, DEFAULT_ROUND_TRIP_MS / 2)
        super()._stop_faults()

    def _check_silent_failover(self) -> None:
        """Leave this check to the other variants, because it involves no transaction."""

    def _check_healing(self, client: ClientProcess, keys: list[str]) -> None:
        super()._check_healing(client, keys)
        with whole_transactions_if_far(self._latency_ms[0]):
            self.transactions.check_healed(self._wait)

    def _check(self) -> None:
        super()._check()
        self.transactions.check_history()


class TransactionRun(ClientRun[TransactionWorkload]):
    """A run with transactions."""

    workload_class = TransactionWorkload


class DiskTransactionRun(TransactionRun, DiskRun):
    """A run with transactions and full stops."""

    expires = False
    restore_share = 0.0


class StandbyTransactionRun(TransactionRun, StandbyRun):
    """A run with transactions and several managers."""


def namespace_of_run(seed: int) -> str | None:
    """Return the namespace in which the transactions of a seed run."""
    return random.Random(f"{seed} namespace").choices(list(NAMESPACES), list(NAMESPACES.values()))[0]


def choose_run(seed: int) -> TransactionRun:
    """Return the run of a seed. A fifth of the seeds have disks, and a tenth have standby managers."""
    classes = (TransactionRun, DiskTransactionRun, StandbyTransactionRun)
    return random.Random(f"{seed} variant").choices(classes, (7, 2, 1))[0](seed)


def choose_watched_run(seed: int) -> TransactionRun:
    """Return the run of a seed whose clients also watch keys, and read without the right to lock."""
    run = choose_run(seed)
    run.transactions.favour_watched_reads()
    return run
