"""Find the budgets that a write must fit into, and ask them in an order in which none evicts in vain (SAFETY 60).

`Budgets.admit` decides for every write. A caller may skip it only if `Budgets.has_room` holds for an upper bound of the
growth. Short-lived collections have a room of their own (see `collections.short_lived`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from zkv.core.node.memory.budget import Budget, Demand, Plan
from zkv.core.node.memory.disk_budget import DiskBudget
from zkv.core.node.memory.evictor import TRACK_ACCESS_THRESHOLD
from zkv.core.node.memory.memory_limit import MemoryLimit
from zkv.core.node.storage.locks import Key


class Refusal(NamedTuple):
    """Why a write is not executed now."""

    status: int
    """BUSY, NO_ROOM, or CONFLICT for a transaction that must begin again."""
    budget: Budget


class Budgets:
    """The disk, the memory limit and the quotas of one node."""

    def __init__(self, memory: MemoryLimit) -> None:
        self.state = memory.state
        self.memory = memory
        self.disk = DiskBudget(self.state)
        self.policies = memory.policies
        self._storage = self.state.storage

    @property
    def is_active(self) -> bool:
        """Whether any write may be refused or any key evicted."""
        return self._storage.limit_bytes > 0 or self.state.wal.disk.is_full or bool(self.policies.quotas)

    def of(self, key: Key | None) -> list[Budget]:
        """Return the budgets that limit a write to `key`, or without a key those that limit all writes.

        The memory limit is the last, because the evictions of a quota free memory too.
        """
        budgets: list[Budget] = []
        if self.state.wal.disk.is_full:
            budgets.append(self.disk)
        if key is not None and self.policies.quotas:
            quota = self.policies.quota_of(key)
            if quota:
                budgets.append(quota)
        if self._storage.limit_bytes:
            budgets.append(self.memory)
        return budgets

    def has_room(self, growth: int, key: Key | None = None) -> bool:
        """Return whether `admit` would accept any writes that grow by at most `growth`. See `of` for `key`."""
        for budget in self.of(key):  # noqa: SIM110 (a generator would slow down the fast path)
            if not budget.has_room(growth):
                return False
        return True

    def admit(self, growths: Mapping[Budget, int], demand: Demand) -> Refusal | None:
        """Return None if a write with these growths may be executed now. Keys may be evicted for it."""
        memory = self.memory

        def turn(budget: Budget) -> tuple[Plan, bool]:
            unapplied = demand.unapplied.get(budget, 0)
            return budget.plan(growths[budget], demand.kept, demand.holder, unapplied), budget is memory

        full = [budget for budget, growth in growths.items() if not budget.fits(growth, demand)]
        if len(full) > 1:
            full.sort(key=turn)  # those that evict come last, because any other may refuse the write
        for budget in full:
            budget.has_refused = False
        for budget in full:
            status = budget.admit(growths[budget], demand)
            if status:
                return Refusal(status, budget)
        if demand.transient_bytes and memory in growths:
            status = memory.admit_transient(growths[memory], demand)
            if status:
                return Refusal(status, memory)
        return None

    def details(self, key: Key | None) -> Sequence[int | str]:
        """Return the value of a reply that refuses a write to `key` with NO_ROOM."""
        budgets = self.of(key) or [self.memory]
        quota = None if key is None else self.policies.quota_of(key)
        if quota and (quota.has_refused or len(budgets) == 1):
            return quota.details
        return next(budget for budget in budgets if budget is not quota).details

    # --- the writes of workers that are never refused -----------------------------------------------------------------

    def has_room_for_workers(self, key: Key) -> bool:
        """Return whether the workers of a group may add to `key`. They may exceed the limits, to drain a backlog."""
        return all(budget.borrowed_bytes(0) <= budget.worker_bytes for budget in self.of(key))

    def take_spare_room(self, shard: int, key: Key, growth: int, unapplied: int) -> bool:
        """Return whether all replicas of a shard have room for optional data, such as the cause of a job's failure.

        If so, the growth is deducted from the room of the other replicas.
        """
        entry = self.state.map.shards[shard]
        spare = self.state.peers.spare_bytes
        left = {}
        for peer in (*entry.replicas, *entry.learners):
            size = spare.get(peer)
            if size is not None:  # otherwise the peer has named no limit
                left[peer] = size - growth
        if min(left.values(), default=0) < 0:
            return False
        if not all(budget.has_spare_room(unapplied + growth) for budget in self.of(key)):
            return False
        spare.update(left)
        return True

    # --- eviction -----------------------------------------------------------------------------------------------------

    def record_access(self, shards: Iterable[int], keys: Sequence[Key]) -> None:
        """Record that operations have accessed `keys`."""
        storage = self._storage
        if storage.overflow.max_bytes:
            storage.overflow.record_access(zip(shards, keys, strict=False))
        threshold_bytes = TRACK_ACCESS_THRESHOLD * storage.limit_bytes  # 0 without a limit
        is_nearly_full = storage.used_bytes > threshold_bytes > 0
        if self.policies.evictors:
            self.policies.record_access(keys, is_node_nearly_full=is_nearly_full)
        elif is_nearly_full and self.state.settings.eviction == "lru":
            self.memory.evictor.record_access(keys)
