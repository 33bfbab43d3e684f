"""A simulation run in which an operator sets, lowers and removes quotas under all faults (SAFETY 60).

Clients write values of many sizes to several namespaces, beside the standard workload. Some seeds have a memory limit,
disks or standby managers too, and some run transactions in a namespace with a quota. `tests.simulator.quotas` has the
checks.

In some seeds, the shards of these namespaces count as large and busy, so the manager moves them apart.
"""

from __future__ import annotations

import random
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Final

from tests.checkers.violations import Violation
from tests.simulator.checks.namespace_counts import check_namespace_counts
from tests.simulator.checks.one_shard import ShardChecker
from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.faults.overrides import large_shards
from tests.simulator.processes import LONG_TTL_MS, ClientProcess
from tests.simulator.quotas import step_checks
from tests.simulator.quotas.cluster import SPREAD, QuotaCluster
from tests.simulator.quotas.excess_trial import MOVES, SHARED, ExcessTrial
from tests.simulator.quotas.keeping_trial import KeepingTrial
from tests.simulator.quotas.trial import TRIALS, check_cache_shrinks, confirm_policy
from tests.simulator.run import Part, SimRun
from tests.simulator.variants.transaction_run import ClientPart
from zkv.core import operations
from zkv.core.namespaces import prefix_of
from zkv.core.node.storage.split_dict import SplitDict
from zkv.core.quotas import EVICTIONS, NO_POLICY, Policy
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of

NAMES: Final = ("cache", "cache.1", "{orders}", "{orders}.1")
"""The namespaces that get policies. Two of them share a shard, and two names begin with another."""
BYSTANDER: Final = "blog"
"""A namespace that never has a policy."""
TRANSACTION_NAMES: Final = ("shop", "{shop}")
KEYS: Final = 12
"""The number of keys in each namespace. Every second one is written with a TTL."""
QUOTAS_BYTES: Final = (2000, 3000, 5000, 10_000)
LIMITS_BYTES: Final = (0, 0, 0, 8000, 16_000)
LENGTHS: Final = (10, 10, 100, 100, 350, 900)
OPS: Final = (*(operations.PUT,) * 8, operations.DELETE, operations.GET, operations.GETSET, operations.PUT_IF_ABSENT)
WRITERS: Final = 2
CALLERS: Final = 2
LARGE_SHARE: Final = 0.3
"""The fraction of runs in which some shards count as large and busy."""
LARGE_NAMES: Final = 3
LARGE_RUN_SHARDS: Final = 12
SPLIT: Final = "split tables"
COUNTERS: Final = (
    *RULE_COUNTERS[60],
    step_checks.EVICTED_BY_FULL_NODE,
    step_checks.GROWTH_CHECKED,
    SHARED,
    MOVES,
    TRIALS,
    SPREAD,
    SPLIT,
    "crashes of all nodes",
    "transactions committed",
)


class QuotaPart(Part):
    """Quotas. If the run has transactions or consumer groups, their namespace gets a quota too."""

    sim: QuotaCluster
    cluster_class = QuotaCluster
    companions: ClassVar = {"": 5, "disks": 2, "standbys": 1, "transactions": 2}
    allows_restores = False
    required_counters = COUNTERS

    def __init__(self, run: SimRun) -> None:
        super().__init__(run)
        self.rng = random.Random(f"{run.seed} quotas")
        self._has_large_shards = random.Random(f"{run.seed} large shards").random() < LARGE_SHARE

    def prepare(self) -> None:
        rng = self.rng
        self.run.workload.pause_ms *= 4  # this part tests quotas, so fewer other calls suffice
        if self.sim.settings.memory_limit_bytes:
            # An eviction would restart counters and logs.
            self.run.workload.counter_keys = []
            self.run.workload.log_keys = []
        self.names = rng.sample(NAMES, rng.choice((1, 2, len(NAMES))))
        """The namespaces whose policies the operator changes."""
        if self._has_large_shards:
            self.run.faults.mean_ms *= 3  # the manager spreads shards only while nothing else moves
        self._keys: dict[str, list[str]] = {}
        """By namespace, the keys that the clients use."""
        self._call_pause_ms = rng.choice((20.0, 50.0))
        self._command_pause_ms = rng.choice((100.0, 400.0, 1500.0))
        self.sim.node_observers.append(ShardChecker(self.sim.counters).check_writes)
        tenants = [part for part in self.run.parts_of(ClientPart) if part.workload.has_namespace]
        if tenants:
            namespace = rng.choice(TRANSACTION_NAMES)
            self.sim.quota_checker.with_moves.add(namespace)
            for part in tenants:
                part.namespace = namespace
            self.names = [namespace, namespace, self.names[0]]
            self._call_pause_ms *= 4

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        limit_bytes = self.rng.choice(LIMITS_BYTES)
        shards = LARGE_RUN_SHARDS if self._has_large_shards else settings.shards
        return replace(settings, memory_limit_bytes=limit_bytes, shards=shards)

    def overrides(self) -> AbstractContextManager[None]:
        return large_shards() if self._has_large_shards else nullcontext()

    def start(self) -> None:
        if self._has_large_shards:
            self.names = [self.names[0], *self._names_with_one_primary()]
        for name in sorted({*self.names, BYSTANDER}.difference(TRANSACTION_NAMES)):
            self._keys[name] = [f"{prefix_of(name)}key{number}" for number in range(KEYS)]
        self._set_policies(self.names)
        for number in range(WRITERS):
            client = ClientProcess(self.sim, f"client-n{number + 1}", subscribed=self.rng.random() < 0.8)
            self.sim.processes[client.pid] = client
            self.run.clients.append(client)
            for _ in range(CALLERS):
                self._call_later(client)

    def _names_with_one_primary(self) -> list[str]:
        """Return namespaces in braces that have different shards, but the same primary if there are enough such."""
        shards = self.sim.map.shards
        names = {shard_of(prefix_of(name), len(shards)): name for name in map("{{app{}}}".format, range(100))}
        nearest = sorted(names, key=lambda shard: (shards[shard].primary != shards[0].primary, shard))
        return [names[shard] for shard in nearest[:LARGE_NAMES]]

    # --- The operator -------------------------------------------------------------------------------------------------

    def _set_policies(self, names: list[str]) -> None:
        """Give these namespaces a random policy, one after the other, and then keep changing policies."""
        rng = self.rng
        if not self.run.in_fault_phase:
            return
        if not names:
            pause_ms = rng.expovariate(1 / self._command_pause_ms)
            self.sim.clock.after(pause_ms, partial(self._set_policies, [rng.choice(self.names)]))
            return
        policy = Policy(rng.choice((*QUOTAS_BYTES, None)), rng.choice((*EVICTIONS, "lru", None)))
        is_removal = rng.random() < 0.15
        self.sim.set_policy(names[0], NO_POLICY if is_removal else policy, partial(self._set_policies, names[1:]))

    # --- The clients --------------------------------------------------------------------------------------------------

    def _call_later(self, client: ClientProcess) -> None:
        self.sim.clock.after(self.rng.expovariate(1 / self._call_pause_ms), partial(self._call_now, client))

    def _call_now(self, client: ClientProcess) -> None:
        """Read or write some keys, which are sometimes in several namespaces."""
        sim = self.sim
        rng = self.rng
        if not (client.alive and self.run.in_fault_phase):
            return
        if client.paused or sim.clock.now_ms < self.run.faults.quiet_until_ms:
            self._call_later(client)
            return
        names = rng.sample(sorted(self._keys), rng.choice((1, 1, 1, 2)))
        keys = rng.sample([key for name in names for key in self._keys[name]], rng.choice((1, 1, 2, 6)))
        op = rng.choice(OPS)
        has_values = op in operations.TAKES_VALUE
        kind = operations.TABLE[op].effect
        values: list[Any] = [self._sized_value() if has_values else None for _ in keys]
        ttls = [LONG_TTL_MS * (int(key[-1]) % 2) for key in keys] if op in operations.TAKES_TTL else None
        pairs = zip(keys, values, strict=True)
        recorded = [sim.history.begin(client.pid, kind, key, value, sim.clock.now_ms) for key, value in pairs]
        context = recorded, partial(self._call_later, client)
        client.submit(op, keys, values if has_values else None, rng.choice((200.0, 1500.0)), context, ttls=ttls)

    def _sized_value(self) -> str:
        self.run.values += 1
        return f"{'v' if self.run.values % 3 else 'é'}{self.run.values}".ljust(self.rng.choice(LENGTHS), ".")

    # --- Liveness phase -----------------------------------------------------------------------------------------------

    def keys(self) -> list[str]:
        return [key for keys in self._keys.values() for key in keys]

    def check_healed(self) -> None:
        """Check that all nodes have the policies and count their namespaces, and that a quota is exact."""
        sim = self.sim
        if not self.run.wait_for_manager(lambda: not self._awaited()):
            raise Violation("no-convergence", f"the policies are not in force at {self._awaited()}")
        sim.check_policies()
        for node in sim.nodes.values():
            if node.alive:
                check_namespace_counts(node, sim.counters)
        replicas = [sum(sim.by_boot[boot].alive for boot in shard.replicas) for shard in sim.map.shards]
        has_limit = sim.settings.memory_limit_bytes and sim.settings.overflow != "disk"
        if min(replicas) < sim.settings.resolved().min_in_sync or has_limit:
            return
        table = sim.manager.core.state.policies.table
        wait = self.run.wait
        names = [name for name in table.quotas if name in self._keys]
        for name in names:
            if (table.policies[name].eviction or sim.settings.eviction) == "lru":
                check_cache_shrinks(sim, wait, name, table.quotas[name])
        name = self.rng.choice(names or self.names[-1:])
        if not names:
            confirm_policy(sim, wait, name, Policy(self.rng.choice(QUOTAS_BYTES), self.rng.choice(EVICTIONS)))
        trial = KeepingTrial(sim, wait, name)
        trial.fails_job = not any(part.workload.has_namespace for part in self.run.parts_of(ClientPart))
        trial.run(is_uneven=self.rng.random() < 0.5)
        ExcessTrial(sim, wait, name).check_excess()

    def _awaited(self) -> list[str]:
        """Return the unconfirmed commands, and the nodes that lack the manager's table or have not counted yet."""
        table = self.sim.manager.core.state.policies.table
        living = [(node.pid, node.core.state) for node in self.sim.nodes.values() if node.alive]
        return list(self.sim.unconfirmed) + [
            pid
            for pid, state in living
            if state.quotas.table.digest != table.digest
            or not all(map(state.storage.store.ledger.is_counted, table.policies))
        ]

    def check(self) -> None:
        tables = (table for node in self.sim.nodes.values() for table in node.core.state.storage.store.tables)
        self.sim.counters[SPLIT] += sum(isinstance(table, SplitDict) for table in tables)
