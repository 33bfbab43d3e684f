"""Make all primaries of a replicated cache evict their share.

A primary can evict only its own keys, but its memory also holds those of others. If each evicted only when it lacked
room itself, the others would fill the fullest node with backups until it had no keys left. Each primary therefore has a
*budget*: the part of its node's memory that corresponds to its part of the node's shards. When it sees, as a backup,
that another primary evicts, it gives up some of what exceeds its budget, even if its own node has room. It estimates
the memory of its shards from their part of the node's keys.

Evictions for a quota are marked in the replication stream, so that they are not taken for the sign of a full node.
"""

from __future__ import annotations

from math import inf
from typing import Final

from zkv.core.node.replication.primary import Primary

UPDATE_MS: Final = 20.0
MAX_GIVEN: Final = 0.02
"""The fraction of the limit that a primary gives up at a time. A single large write elsewhere must not empty it."""
SLIGHT_FRACTION: Final = 0.25
MIN_BACKED_UP_KEYS: Final = 1024
"""A node's primary shards are *slight* if they have less than that fraction of their part of the keys, and it backs up
a shard with at least this many keys."""
SLIGHT_MS: Final = 250.0
"""Interval at which that is checked."""


class Share:
    """Compares one node's primary shards with its backup replicas. The figures are at most `UPDATE_MS` old."""

    def __init__(self, primary: Primary) -> None:
        self._state = primary.state
        self._storage = self._state.storage
        self._store = self._state.storage.store
        self._updated_ms = -inf
        self._of_shards = 1.0
        self._of_keys = 1.0
        """The fraction of this node's keys that are in its primary shards."""
        self._is_slight = False
        self._slight_ms = -inf

    @property
    def is_slight(self) -> bool:
        """Whether this node's memory is filled by its backup replicas, such as that of a one-shard namespace."""
        if self._state.now_ms >= self._slight_ms + SLIGHT_MS:
            self._slight_ms = self._state.now_ms
            self._update()
        return self._is_slight

    @property
    def of_shards(self) -> float:
        """The fraction of this node's shards of which it is the primary."""
        self._update()
        return self._of_shards

    @property
    def due_ms(self) -> float:
        """When `take_bytes_to_give` should be called next, or infinity if no other primary has evicted."""
        return self._updated_ms + UPDATE_MS if self._storage.has_seen_eviction else inf

    def take_bytes_to_give(self, max_bytes: float) -> float:
        """Return how much this node should evict now for the sake of others, if all shards may use `max_bytes`."""
        storage = self._storage
        if self._state.now_ms < self.due_ms:
            return 0
        storage.has_seen_eviction = False
        self._update()
        used_bytes = storage.used_bytes - storage.store.collections.short_lived_bytes
        surplus = self._of_keys * used_bytes - self._of_shards * max_bytes
        return min(surplus, MAX_GIVEN * storage.limit_bytes)

    def _update(self) -> None:
        state = self._state
        if state.now_ms < self._updated_ms + UPDATE_MS:
            return
        self._updated_ms = state.now_ms
        own: list[int] = []
        others: list[int] = []
        for shard, entry in enumerate(state.map.shards):
            if state.boot in entry.replicas:
                keys = self._store.count_in(shard) - self._store.collections.members.count_in(shard)
                if entry.primary == state.boot:
                    own.append(keys)
                else:
                    others.append(keys)
        self._of_shards = len(own) / (len(own) + len(others)) if own else 0.0
        self._of_keys = sum(own) / max(1, sum(own) + sum(others))
        has_large_backup = max(others, default=0) >= MIN_BACKED_UP_KEYS
        self._is_slight = has_large_backup and self._of_keys < SLIGHT_FRACTION * self._of_shards
