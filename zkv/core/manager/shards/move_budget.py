"""Limit the moves that are in progress by the bytes that they copy.

A moving shard has an extra copy, and a failure of any of its nodes restarts its backfill. The limit bounds both that
memory and the work that can be lost. Nodes report only their total size, so a shard counts as an average one of its
primary, unless it is known to be large.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from functools import cached_property
from itertools import chain
from math import inf
from typing import Final

from zkv.core.protocol.messages import Load
from zkv.core.shardmap import ShardMap

MIN_CONCURRENT_MOVES: Final = 8
"""This many shards may move at a time whatever their size, so that several primaries can send at once."""
BACKFILL_S: Final = 2.0
"""The shards that are moving to one node may have as many bytes as `fill_bytes_per_s` allows in this time."""
MEMORY_DIVISOR: Final = 16
"""They may also take at most one in this many bytes of the node's memory limit."""


class MoveBudget:
    """The bytes that are on their way to each node, as of one tick."""

    def __init__(self, map: ShardMap, load: Mapping[int, Load], heavy: Container[int], fill_bytes_per_s: int) -> None:
        self._map = map
        self._load = load
        self._heavy = heavy
        self._fill_bytes_per_s = fill_bytes_per_s
        self._incoming_bytes: defaultdict[int, float] = defaultdict(float)
        self._moves = 0

    def charge(self, shard: int, learners: Iterable[int]) -> None:
        """Count a shard that is being copied to `learners`."""
        self._moves += 1
        for boot in learners:
            self._incoming_bytes[boot] += self._size_bytes(shard)

    def allows(self, shard: int, learners: Iterable[int]) -> bool:
        """Return whether a shard may begin to move to `learners`. A node that receives nothing accepts any size."""
        incoming = self._incoming_bytes
        return self._moves < MIN_CONCURRENT_MOVES or all(
            boot not in incoming or incoming[boot] + self._size_bytes(shard) <= self._limit_bytes(boot)
            for boot in learners
        )

    def _limit_bytes(self, learner: int) -> float:
        load = self._load.get(learner)
        if load is None:
            return 0
        return min(BACKFILL_S * self._fill_bytes_per_s, (load.limit_bytes or inf) / MEMORY_DIVISOR)

    def _size_bytes(self, shard: int) -> float:
        primary = self._map.shards[shard].primary
        load = self._load.get(primary)
        if load is None:
            return inf
        sharers = 1 if shard in self._heavy else self._copies[primary]  # a heavy shard may be all of its data
        return (load.bytes + load.away_bytes) / sharers

    @cached_property
    def _copies(self) -> Counter[int]:
        return Counter(chain.from_iterable(shard.replicas for shard in self._map.shards))
