"""Pace the puts of many keys that make the primary delete other keys, so that they do not delay other clients.

In a full cache, each new key needs an eviction. While expiry is behind, each key with a TTL needs two deletes (see
`storage.debts`). Such a request is deferred for two reasons:

1. Evicting a key costs more than writing one, and a step that did both for a thousand keys would be too long. The
   request therefore waits while ticks evict for it.
2. The writes of all clients share one stream to each backup, and would wait there behind the puts and the deletes. The
   request therefore waits until the backups have nearly caught up with the previous one. Small requests pass it.

A put that has waited also waits for a lease. Deferred requests are resumed before a step reads its grants, so a node
that gets little processor time often lacks one just then. It would refuse the put, and defer the retry in the same way.

The wait decides nothing. When it ends, the request is admitted like any other, and evicts whatever it still needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress, repeat
from math import inf
from typing import Final, NamedTuple

from zkv.core.namespaces import common_owner
from zkv.core.node.entries.stored import is_tombstone
from zkv.core.node.memory.evictor import EVICTED_PER_TICK
from zkv.core.node.memory.growth import most_growth, size_in_quota
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.admission import Admission

MANY_KEYS: Final = EVICTED_PER_TICK
"""A put with at most this many keys is not paced."""
MAX_WAIT_MS: Final = 2000.0
"""The longest wait. It includes the turns of the requests that have arrived earlier."""


class Growth(NamedTuple):
    """The size of the new keys of a put."""

    namespace: str | None
    quota_bytes: int
    memory_bytes: int


class BulkPuts:
    """Paces the large puts of one node."""

    def __init__(self, admission: Admission) -> None:
        self.state = admission.state
        self.primary = admission.primary
        self.budgets = admission.budgets
        self._admission = admission
        self._store = self.state.storage.store
        self._debts = self.state.storage.debts
        self._taken_ms = -inf
        """The time of the last step that has executed a paced put, or has been left to other frames."""
        self._counter: int | None = None
        """The primary's counter after the last paced put and its deletes, or None until the next one needs it."""

    def find_wait(self, request: ClientRequest) -> Callable[[], bool] | None:
        """Return the condition while which a put of many keys must wait, or None if it is not paced."""
        growth = self._growth_in_full_cache(request)
        has_deletes = growth is not None or (request.expiries is not None and self._debts.expiry.is_behind)
        if not has_deletes or not self._admission.is_served(request):
            return None
        return partial(self._waits, request.shards, growth)

    def _growth_in_full_cache(self, request: ClientRequest) -> Growth | None:
        """Return the growth of a put if it has many new keys and may need evictions."""
        budgets = self.budgets
        keys = request.keys
        values = request.values or ()
        if not (budgets.is_active and budgets.policies.has_policy) or self.state.wal.disk.is_full:
            return None
        namespace = common_owner(keys)
        quota = budgets.policies.quotas.get(namespace)
        bound = most_growth(keys, values)
        if budgets.has_room(bound) and (quota is None or quota.has_room(bound)):
            return None
        are_new = map(is_tombstone, self._store.entries(request.shards, keys))
        rows = list(compress(zip(keys, values, request.expiries or repeat(0), strict=False), are_new))
        if len(rows) <= MANY_KEYS:
            return None
        if quota is None and budgets.policies.quotas:  # one of several quotas may refuse its keys
            rows = [row for row in rows if budgets.policies.quota_of(row[0]) is None]
        quota_bytes = 0 if quota is None else sum(size_in_quota(key, value) for key, value, _ in rows)
        memory_bytes = sum(budgets.memory.size_of_new(*row) for row in rows) if self.state.storage.limit_bytes else 0
        return Growth(namespace, quota_bytes, memory_bytes)

    def _waits(self, shards: Sequence[int], growth: Growth | None) -> bool:
        """Return whether a put must keep waiting. If not, the caller executes it."""
        if self._taken_ms == self.state.now_ms:  # this step has had its paced put, or is left to other frames
            return True
        if self._counter is None:
            # Frames have queued up behind the previous put and its deletes, so this step is left to them.
            self._take_step(self.primary.counter)
            return True
        if growth is not None and self._evicts_for(growth):
            return True
        if self._has_lagging_backup(shards, self._counter):
            return True
        self._take_step(None)
        return False

    def _take_step(self, counter: int | None) -> None:
        """Keep evictions and further paced puts out of this step. The next one follows at once."""
        self._taken_ms = self.state.now_ms
        self._counter = counter
        self.budgets.memory.skip_tick()

    def _evicts_for(self, growth: Growth) -> bool:
        """Have the next ticks evict for a put if it lacks room. Return whether it should wait for that."""
        quota = self.budgets.policies.quotas.get(growth.namespace)  # the quota may be removed during the wait
        if quota is not None and not quota.has_room(growth.quota_bytes):
            fits_node = self.budgets.memory.will_have_room(growth.memory_bytes, frozenset())
            return fits_node and quota.evicts_in_ticks_for(growth.quota_bytes)
        return self.budgets.memory.evicts_in_ticks_for(growth.memory_bytes)

    def _has_lagging_backup(self, shards: Sequence[int], counter: int) -> bool:
        """Return whether writes up to `counter` are in a backlog. Later writes do not count, so the wait ends."""
        if not self.state.peers.is_backlogged or counter > self.primary.counter:  # new epochs restart the counter
            return False
        groups = (group for group in self.primary.groups if group.pending and group.pending[0][0] <= counter)
        return any(not group.shards.isdisjoint(shards) for group in groups)
