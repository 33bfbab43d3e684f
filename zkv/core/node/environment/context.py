"""The facts that every part of a node reads: its identity, the settings, the shard map and the time.

This module reads no clock: `now_ms` is the time that the runtime read after draining its sockets (SAFETY 11).
"""

from __future__ import annotations

from collections import Counter

from zkv.core.key_rules import KeyRules
from zkv.core.node.environment.cluster_clock import ClusterClock
from zkv.core.protocol.cached_reads import all_leases_ms
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap
from zkv.core.timers import Timers, timers_after


class NodeContext:
    """Identity, configuration and time of one node. `Node`, `ManagerFrames`, `MapInstaller` and WAL replay set them."""

    def __init__(self, name: str, boot: int, settings: ClusterSettings, shard_map: ShardMap, rules: KeyRules) -> None:
        self.name = name
        self.boot = boot
        self.settings = settings
        self.map = shard_map
        self.key_rules = rules
        self._abandoned = settings.timers, float("-inf")
        """The longest timers of a timeline that this node has left, and when the leases under them have ended."""
        self.ceiling_bytes = 0
        """The highest memory limit for which the node's container has room, or 0 for any. `MemoryPort` sets it."""
        self.backfill_memory_bytes: int | None = None
        """The free memory of the container that backfills may use, or None for any. `MemoryPort` sets it."""
        self.now_ms = 0.0
        self.clock = ClusterClock(settings.drift_margin)
        self.counters: Counter[str] = Counter()
        """How often each of the protocol's less common paths has run. The simulator uses this to measure coverage."""

    def set_map(self, new: ShardMap) -> None:
        """Replace the map, and take its timers."""
        old = self.map
        if (old.timers or new.timers) and not new.descends_from(old.version):
            longest = self.longest_timers
            self._abandoned = longest, self.now_ms + all_leases_ms(longest, self.settings.drift_margin)
        self.settings = self.settings.with_timers(timers_after(old.timers, new.timers))
        self.map = new

    @property
    def longest_timers(self) -> Timers:
        """The timers that cover every lease which another process may still hold (SAFETY 15)."""
        longest = self.map.timers.longest if self.map.timers else self.settings.timers
        abandoned, until_ms = self._abandoned
        return longest.covering(abandoned) if self.now_ms < until_ms else longest

    @property
    def cluster_ms(self) -> int:
        """The cluster time of this step, or 0 if it is not known yet."""
        return self.clock.at(self.now_ms)
