"""Check, after each step of a node, what it has evicted and admitted. These checks hold under all faults.

1. A node evicts a key only if the policy of the key's namespace allows that. Unless the node has a memory limit, the
   namespace must also have a quota, and the eviction must be needed (see `needs`).
2. A step leaves a namespace with more bytes at a primary only if they fit into the primary's allowance. Each
   integer that the step replaces may add `INTEGER_SPARE_BYTES` to that, and each claim of a worker its size.
3. A primary *holds* its allowance, or the namespace's bytes if those are more. Once all primaries together hold at most
   the quota, they keep doing so until the map, the policies or the manager change. Lost, repeated and late messages
   make no difference.
4. No allowance is greater than its quota, not even one that the node has estimated.

The writes that SAFETY 60 exempts may break 2 and 3. The latter then applies again once the manager knows of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zkv.checkers.violations import Violation
from zkv.core.keys import is_internal, is_member, split_member
from zkv.core.namespaces import is_one_shard, owner_of
from zkv.core.node.collections.job_lines import LAST, TAKEN
from zkv.core.node.node import Node
from zkv.core.node.storage.watch_history import SYSTEM
from zkv.core.protocol import wire
from zkv.core.protocol.groups import SCOPE
from zkv.core.protocol.messages import WritesPart
from zkv.core.quotas import NO_POLICY, Policy, PolicyTable
from zkv.sim.checks.namespace_counts import check_namespace_counts
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import NodeProcess
from zkv.sim.quotas.needs import NeedChecker, written_in

EVICTED: Final = "entries evicted for a quota"
EVICTED_BY_FULL_NODE: Final = "entries with a policy evicted by a full node"
SUMS_CHECKED: Final = "sums of allowances checked"
EXEMPT_WRITES: Final = "writes that put items back", "writes of workers beyond an allowance"
UNDIVIDED: Final = "allowances raised without the manager", "transactions applied before their evictions"
"""The counters of the events that suspend only check 3."""
_CLAIM_SUFFIXES: Final = TAKEN, LAST, TAKEN.lower(), SCOPE
"""How the members begin that hold the claims of workers."""
RECOUNT_INTERVAL: Final = 10
"""A node's totals are compared with a recount after one step in so many of those that have applied writes."""
SHRINKING_MARGIN: Final = 1.02
"""While a cache shrinks to a lowered allowance, its new keys may outweigh the evicted ones by this factor."""
INTEGER_SPARE_BYTES: Final = 8
"""The difference between the longest and the shortest integer, which admission counts alike."""


class _Before(NamedTuple):
    """What a node had at the start of a step."""

    table: PolicyTable
    map_version: int
    exempt_writes: int
    undivided: int
    is_taking_over: bool
    used_bytes: dict[str, int]
    """By namespace, for those that have a quota and are counted."""


class QuotaChecker:
    """The checks of one run."""

    def __init__(self, sim: SimCluster, possible_policies: Callable[[NodeProcess, str], set[Policy] | None]) -> None:
        """`possible_policies` returns the policies that a node may apply to a namespace, or None if it may have any."""
        self._sim, self._possible_policies = sim, possible_policies
        self._before = _Before(PolicyTable(), 0, 0, 0, False, {})
        self._allowed_bytes: dict[str, int] = {}
        """By namespace, the largest allowance that the node has had during the step."""
        self._evictions: set[tuple[int, int]] = set()
        """(shard, version) of the evictions that were checked. Backups apply them again."""
        self._had_ttl: set[Any] = set()
        """The keys that have ever been written with a TTL."""
        self._had_integer: set[Any] = set()
        """The keys and members that have been written with an integer in earlier steps."""
        self._divided: dict[str, object] = {}
        """Namespace -> the manager, map version and policies under which the primaries have held at most its quota."""
        self._has_exempt_write = False
        """Whether there has been one. Allowances that the manager had sent before it may still arrive."""
        self._writing_steps = 0
        self._needs = NeedChecker(sim)

    def before_step(self, node: NodeProcess) -> None:
        """Record the state of a node that is about to take a step."""
        self._needs.before_step(node)
        quotas, store = node.core.state.quotas, node.core.state.storage.store
        counted = filter(store.ledger.is_counted, quotas.allowances)
        used_bytes = {name: store.ledger.accounts[name].own_bytes for name in counted}
        exempt_writes = _count(node.core, EXEMPT_WRITES)
        setting = quotas.table, node.core.map.version
        self._before = _Before(
            *setting, exempt_writes, _count(node.core, UNDIVIDED), bool(node.core.takeovers.running), used_bytes
        )
        self._allowed_bytes = {name: allowance.allowed_bytes for name, allowance in quotas.allowances.items()}

    def after_step(self, node: NodeProcess, applied: list[WritesPart]) -> None:
        """Check a node after a step in which it has applied these writes."""
        evicted_from: set[str] = set()
        for part in applied:
            self._had_ttl.update(key for key, at in zip(part.keys, part.expiries or (), strict=False) if at)
            if (part.client, part.batch) == (SYSTEM, wire.EVICT_EVENT):
                evicted_from |= self._check_evictions(node, part)
        is_exempt = _count(node.core, EXEMPT_WRITES) > self._before.exempt_writes
        self._needs.after_step(node, applied, evicted_from)
        if not is_exempt:
            self._check_growth(node, applied)
        is_exempt |= _count(node.core, UNDIVIDED) > self._before.undivided
        if is_exempt or any(self._spare_bytes(node, applied, name) for name in self._grown_beyond_allowance(node)):
            self._divided.clear()
            self._has_exempt_write = True
        if applied:
            rows = (row for part in applied for row in zip(part.keys, part.values, strict=True))
            self._had_integer.update(key for key, value in rows if type(value) is int)
            self._writing_steps += 1
            if self._writing_steps % RECOUNT_INTERVAL == 0:
                check_namespace_counts(node, self._sim.counters)
        quotas = node.core.state.quotas
        for name, allowance in quotas.allowances.items():
            if allowance.allowed_bytes > (quota := quotas.table.quotas[name]):
                raise Violation("quota-exceeded", f"{name} has the quota {quota}, but {node.pid} has {allowance}")
            if allowance.allowed_bytes != self._allowed_bytes.get(name) and not is_one_shard(name):
                self._check_sum(name)

    def _spare_bytes(self, node: NodeProcess, applied: list[WritesPart], name: str) -> int:
        """Return by how much the claims and integers of a step may let a namespace exceed its allowance."""
        claims = (size for key, size in written_in(node, applied, name) if _is_claim(key))
        return sum(claims) + INTEGER_SPARE_BYTES * self._replaced_integers(node, applied, name)

    def _grown_beyond_allowance(self, node: NodeProcess) -> list[str]:
        accounts = node.core.state.storage.store.ledger.accounts
        return [
            name
            for name, size in self._before.used_bytes.items()
            if name in accounts and accounts[name].own_bytes > max(size, self._allowed_bytes[name])
        ]

    def _replaced_integers(self, node: NodeProcess, applied: list[WritesPart], name: str) -> int:
        """Return an upper bound on the number of a namespace's integers that the step has replaced at their primary."""
        rows = (row for part in applied for row in zip(part.shards, part.keys, strict=True))
        keys = {key for shard, key in rows if key in self._had_integer and shard in node.core.primary.active}
        return sum(is_member(key) or owner_of(key) == name for key in keys)  # a member does not name its namespace

    def _check_evictions(self, node: NodeProcess, part: WritesPart) -> set[str]:
        """Check that the policies allow these evictions. Return the namespaces whose quotas have caused new ones."""
        names = set()
        settings, is_for_quota = node.core.state.settings, part.watermark == wire.FOR_QUOTA
        for shard, version, key in zip(part.shards, part.versions, part.keys, strict=True):
            if (shard, version) in self._evictions:
                continue
            self._evictions.add((shard, version))
            name, tables = owner_of(key) or "", (self._before.table, node.core.state.quotas.table)
            policies = self._possible_policies(node, name) or {table.policies.get(name, NO_POLICY) for table in tables}
            allowing = {"lru", "ttl"} if key in self._had_ttl else {"lru"}
            may_be_full = settings.memory_limit_bytes and not is_for_quota
            if not any((own or settings.eviction) in allowing and (quota or may_be_full) for quota, own in policies):
                cause = "a quota" if is_for_quota else "its memory limit"
                raise Violation("wrong-eviction", f"{node.pid} has evicted {key!r} for {cause}, despite {policies}")
            if policies != {NO_POLICY}:
                self._sim.counters[EVICTED if is_for_quota else EVICTED_BY_FULL_NODE] += 1
            names.add(name)
        return names if is_for_quota else set()

    def _check_growth(self, node: NodeProcess, applied: list[WritesPart]) -> None:
        """Check the writes, except those of an intent. That was admitted earlier, perhaps under another allowance."""
        state, before = node.core.state, self._before
        store, quotas = state.storage.store, state.quotas
        if (quotas.table, state.map.version) != before[:2]:
            return
        if before.is_taking_over or node.core.takeovers.running:  # the former primary has admitted what that fetches
            return
        if any(is_internal(key) and not is_member(key) for part in applied for key in part.keys):
            return
        for name, size in before.used_bytes.items():
            if not applied and store.ledger.accounts[name].own_bytes > size:
                raise Violation("wrong-count", f"{name} has grown from {size} bytes at {node.pid} without a write")
            most_bytes = max(self._allowed_bytes[name], quotas.allowances[name].allowed_bytes, size)
            if (quotas.policies[name].eviction or state.settings.eviction) != "none" and most_bytes == size:
                most_bytes = int(SHRINKING_MARGIN * size)
            grown = store.ledger.accounts[name].own_bytes
            if grown > most_bytes and grown > most_bytes + self._spare_bytes(node, applied, name):
                raise Violation(
                    "quota-exceeded",
                    f"{name} has grown from {size} to {grown} bytes at {node.pid}, despite {quotas.allowances[name]}",
                )

    def _check_sum(self, name: str) -> None:
        sim, manager = self._sim, self._sim.manager.core
        table, boots = manager.state.policies.table, sorted({shard.primary for shard in manager.map.shards})
        primaries = [sim.by_boot[boot].core for boot in boots]
        period = manager.boot, manager.map.version, table.digest
        if name not in table.quotas or any(_period_of(core) != period for core in primaries):
            return
        if len(manager.state.allocator._reports_about(name)) < len(primaries):
            return
        held = {core.name: _held_bytes(core, name) for core in primaries}
        if sum(held.values()) <= table.quotas[name]:
            granted = [manager.state.allocator._primaries[boot].held_bytes(name) for boot in boots]
            used = (_own_and_reserved_bytes(core, name) for core in primaries)
            taken_bytes = sum(map(max, granted, held.values(), used))
            if self._has_exempt_write and taken_bytes > min(sum(granted), table.quotas[name]):
                return  # the manager has not heard of the write yet, or has given its room to another primary
            self._divided[name] = period
            sim.counters[SUMS_CHECKED] += len(primaries) > 1
        elif self._divided.get(name) == period:
            raise Violation("quota-exceeded", f"{name} has the quota {table.quotas[name]}, but holds {held}")


def _is_claim(key: Any) -> bool:
    return is_member(key) and split_member(key)[1].startswith(_CLAIM_SUFFIXES)


def _count(core: Node, names: tuple[str, ...]) -> int:
    return sum(core.state.counters[name] for name in names)


def _held_bytes(core: Node, name: str) -> int:
    state = core.state
    return max(state.quotas.allowances[name].allowed_bytes, state.storage.store.ledger.accounts[name].own_bytes)


def _own_and_reserved_bytes(core: Node, name: str) -> int:
    quota = core.memory.policies.quotas[name]
    return quota.evictor.own_bytes + quota.reservations.bytes


def _period_of(core: Node) -> tuple[int, int, int]:
    return core.manager_link.manager_boot, core.map.version, core.state.quotas.table.digest
