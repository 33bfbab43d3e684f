"""Compare a node's primary shards with its backup replicas, so that all primaries of a cache evict their share.

A primary can evict only its own keys, but its memory also holds those of others. If each evicted only when it lacked
room, the one with the larger writes would lose all its keys. Keys are spread over the shards by a hash, so in a
balanced cache all shards have about as many.
"""

from __future__ import annotations

from math import inf
from typing import Final

from zkv.core.node.replication.primary import Primary

UPDATE_MS: Final = 100.0
TOLERANCE: Final = 1.05
"""The ratio of keys per shard, between primaries and backups, that still counts as balanced."""


class Share:
    """The part of one node's data that it can evict. The figures are at most `UPDATE_MS` old."""

    def __init__(self, primary: Primary) -> None:
        self._primary = primary
        self._updated_ms = -inf
        self._of_shards = 1.0
        self._is_excessive = False

    @property
    def of_shards(self) -> float:
        """The fraction of this node's shards of which it is the primary."""
        self._update()
        return self._of_shards

    @property
    def is_excessive(self) -> bool:
        """Whether this node's primary shards have more keys than its backup replicas, on average."""
        self._update()
        return self._is_excessive

    def _update(self) -> None:
        state = self._primary.state
        if state.now_ms < self._updated_ms + UPDATE_MS:
            return
        self._updated_ms = state.now_ms
        store, boot = state.storage.store, state.boot
        own: list[int] = []
        others: list[int] = []
        for shard, entry in enumerate(state.map.shards):
            if boot in entry.replicas:
                keys = len(store.tables[shard]) - store.collections.members.count_in(shard)
                (own if entry.primary == boot else others).append(keys)
        self._of_shards = len(own) / (len(own) + len(others)) if own else 0.0
        self._is_excessive = bool(others) and sum(own) * len(others) > TOLERANCE * sum(others) * len(own)
