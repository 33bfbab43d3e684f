"""Apply the policies of namespaces at one node: find the `Quota` and the `Evictor` that are responsible for a key.

Each namespace with a policy has an evictor of its own, and one more evictor has all other keys. A full node evicts
first from the namespaces that exceed their quota, and then from the evictor that has the most bytes. A namespace that
is small therefore keeps its keys while a larger one fills the node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Sequence, Set
from math import inf
from typing import Final

from zkv.core.namespaces import common_owner, owner_of
from zkv.core.node.memory.eviction_share import Share
from zkv.core.node.memory.evictor import Evictor
from zkv.core.node.memory.quota import Quota
from zkv.core.node.storage.locks import Key

EVICTORS_PER_SEARCH: Final = 2
"""The evictors that one search for a waiting write tries. The keys of the first may all be locked."""


class Policies:
    """The quotas and evictors of one node."""

    def __init__(self, general: Evictor, share: Share) -> None:
        """`general` has the keys without a policy."""
        self.state = general.state
        self._general = general
        self._share = share
        self._storage = self.state.storage
        self._store = self.state.storage.store
        self.evictors: dict[str | None, Evictor] = {}
        """By namespace, for those that have a policy."""
        self.quotas: dict[str | None, Quota] = {}
        """By namespace, for those that have a quota."""
        self._evicting: list[Evictor] = []
        """The evictors of namespaces whose eviction policy is not `none`."""
        self._turn = 0
        self._digest = 0
        self.state.quotas.listeners.append(self._on_change)
        self.state.quotas.reserved_bytes = self._reserved_bytes
        self._on_change()

    def _on_change(self) -> None:
        table = self.state.quotas.table
        primary = self._general.primary
        protected = self._general.protected
        if table.digest == self._digest:
            return
        self._digest = table.digest
        self._store.ledger.track(table.policies)
        self.evictors = {name: self.evictors.get(name) or Evictor(primary, protected, name) for name in table.policies}
        self.quotas = {name: self.quotas.get(name) or Quota(name, self.evictors[name]) for name in table.quotas}
        self.restart()

    def restart(self) -> None:
        """Search again for victims, because a policy has changed."""
        self._evicting = [evictor for evictor in self.evictors.values() if evictor.policy != "none"]
        for evictor in (self._general, *self._evicting):
            evictor.sweep.restart()

    # --- quotas -------------------------------------------------------------------------------------------------------

    def quota_of(self, key: Key) -> Quota | None:
        """Return the quota of a key's namespace, if it has one."""
        return self.quotas.get(owner_of(key)) if self.quotas else None

    def _reserved_bytes(self, namespace: str) -> int:
        """Return the room of the transactions that are still open. That of an applied one would be counted twice."""
        quota = self.quotas.get(namespace)
        if quota is None or not quota.reservations:
            return 0
        quota.reservations.update()
        return quota.reservations.bytes

    def by_quota(self, keys: Sequence[Key], positions: Sequence[int]) -> dict[Quota, Sequence[int]]:
        """Group some positions in `keys` by the quota of their key. Keys without a quota are left out."""
        name = common_owner(keys)
        if name is not None:
            return {self.quotas[name]: positions} if name in self.quotas else {}
        groups: defaultdict[Quota, list[int]] = defaultdict(list)
        for at in positions:
            quota = self.quotas.get(owner_of(keys[at]))
            if quota:
                groups[quota].append(at)
        return dict(groups)

    def tick(self) -> float:
        """Let the quotas evict, of which only one does in a step. Return the time of the next tick."""
        quotas = list(self.quotas.values())
        due_ms = inf
        for _ in quotas:
            self._turn = (self._turn + 1) % len(quotas)
            due_ms = quotas[self._turn].tick()
            if due_ms < inf:
                break
        return due_ms

    # --- eviction on a full node --------------------------------------------------------------------------------------

    @property
    def has_policy(self) -> bool:
        """Whether any keys have an eviction policy other than `none`."""
        return bool(self._evicting) or self.state.settings.eviction != "none"

    @property
    def evicts(self) -> bool:
        """Whether this node evicts when it is full. A quota evicts regardless of that."""
        return self.has_policy and not self._storage.has_only_ceiling

    @property
    def has_victims(self) -> bool:
        """Whether evicting may free more memory."""
        if self._storage.has_only_ceiling:
            return False
        return self._general.has_victims or any(evictor.has_victims for evictor in self._evicting)

    @property
    def has_only_pinned(self) -> bool:
        """Whether the last searches for a waiting write could evict only locked entries."""
        return all(evictor.has_only_pinned for evictor in self._candidates())

    def may_evict(self, shard: int, key: Key) -> bool:
        """Return whether the policy of an existing key allows its eviction."""
        return self.evictors.get(owner_of(key), self._general).may_evict(shard, key)

    def can_free(self, size: float, kept: Set[Key]) -> bool:
        """Return whether the eviction of keys other than `kept` may free so much memory."""
        if self._storage.has_only_ceiling:
            return size <= 0
        for evictor in (self._general, *self._evicting):
            size -= evictor.evictable_bytes(size, kept, is_for_quota=False)
        return size <= 0

    def record_access(self, keys: Sequence[Key], *, is_node_nearly_full: bool) -> None:
        """Tell the evictors that use LRU, and may soon have to evict, that operations have accessed `keys`."""
        for name, own_keys in self._by_evictor(keys):
            evictor = self.evictors.get(name, self._general)
            quota = self.quotas.get(name)
            if evictor.policy != "lru":
                continue
            if is_node_nearly_full or (quota is not None and quota.is_eviction_near):
                evictor.record_access(own_keys)

    def _by_evictor(self, keys: Sequence[Key]) -> Iterable[tuple[str | None, Sequence[Key]]]:
        if not keys:
            return ()
        name = owner_of(keys[0]) if len(keys) == 1 else common_owner(keys)
        if name is not None:
            return ((name, keys),)
        groups: defaultdict[str | None, list[Key]] = defaultdict(list)
        for key in keys:
            groups[owner_of(key)].append(key)
        return groups.items()

    def evict(self, excess_bytes: float, limit: int, spared: Container[Key], *, include_recent: bool) -> int:
        """Do what `Evictor.evict` does, with the evictor whose turn it is."""
        if not self.has_victims:
            self._turn += 1  # see `_candidates`
        for evictor in self._candidates():
            evicted = evictor.evict(excess_bytes, limit, spared, include_recent=include_recent)
            if evicted or not include_recent:
                return evicted
        return 0

    def _candidates(self) -> list[Evictor]:
        """Return the evictors that the next search uses. If none has victims, they take turns to look again."""
        if not self._evicting:
            return [self._general]
        evictors = list(self._evicting)
        if self._general.policy != "none":
            evictors.append(self._general)
        ranked = sorted((evictor for evictor in evictors if evictor.has_victims), key=self._rank, reverse=True)
        return ranked[:EVICTORS_PER_SEARCH] or [evictors[self._turn % len(evictors)]]

    def _rank(self, evictor: Evictor) -> tuple[bool, float]:
        if evictor is self._general:
            store = self._store
            tracked_bytes = sum(sum(account.bytes.values()) for account in store.ledger.accounts.values())
            return False, self._share.of_shards * (store.bytes + store.spilled_bytes - tracked_bytes)
        quota = self.quotas.get(evictor.namespace)
        return quota is not None and quota.is_exceeded, evictor.own_bytes
