"""Assemble the state that the components of a storage node share.

Each group of state has one owner class, which keeps its invariants. The components (`Primary`, `Backup`, `Admission`
and so on) make the decisions, and take the owners that they use from `NodeState`.

`reset` replaces the storage, and `Node` then creates its components again. These may therefore keep references to the
storage and its parts. Whatever outlives a reset (`wal/`, `cluster/` and `MemoryPort`) must look them up at each use.
So must every user of the settings and the map, which are replaced at any time.
"""

from __future__ import annotations

from typing import Any

from zkv.core import cluster_version
from zkv.core.key_rules import NO_EXEMPTIONS, KeyRules
from zkv.core.node.access.node_users import NodeUsers
from zkv.core.node.caching.cache_leases import CacheLeases
from zkv.core.node.environment.cluster_clock import ClusterClock
from zkv.core.node.environment.context import NodeContext
from zkv.core.node.environment.node_quotas import NodeQuotas
from zkv.core.node.environment.pacing import ClientLoad
from zkv.core.node.environment.tick_timer import TickTimer
from zkv.core.node.measurements.stats import NodeStats
from zkv.core.node.outbox import Outbox
from zkv.core.node.peers.peers import Peers
from zkv.core.node.storage.storage import Storage
from zkv.core.node.storage.wal_buffer import WalBuffer
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


class NodeState(NodeContext):
    """The context of one node, and the owners of its shared state."""

    def __init__(
        self,
        name: str,
        boot: int,
        settings: ClusterSettings,
        shard_map: ShardMap,
        limit_bytes: int | None = None,
        *,
        has_wal: bool = False,
        key_rules: KeyRules = NO_EXEMPTIONS,
    ) -> None:
        super().__init__(name, boot, settings, shard_map, key_rules)
        self._limit_bytes = limit_bytes
        self.cluster_version = cluster_version.UNKNOWN
        """The highest version that a manager of this cluster has told this node or an earlier process with its WAL."""
        self.is_stopping = False
        """Whether the process has been asked to stop, and is handing over its shards (SAFETY 72)."""
        self.slowdown = 1
        """The factor by which the manager has asked to multiply the intervals of periodic work (see `manager.pace`)."""
        self.timer = TickTimer()
        self.stats = NodeStats()
        self.client_load = ClientLoad(self)
        self.users = NodeUsers()
        self.quotas = NodeQuotas(self.timer)
        self.cache_leases = CacheLeases(self)
        self.wal = WalBuffer(exists=has_wal)
        self.storage = Storage(self, self.wal, self.timer, limit_bytes)
        self.outbox = Outbox(self, self.stats)
        self.peers = Peers(self, self.outbox, self.wal)

    def reset(self, settings: ClusterSettings, cluster: int, *, keep_clock: bool) -> None:
        """Discard all data, and start with an empty map of `cluster`. Queued frames and WAL records are kept."""
        self.settings = settings
        self.map = ShardMap.empty(cluster)
        self.cluster_version = cluster_version.UNKNOWN
        if not keep_clock:
            self.clock = ClusterClock(settings.drift_margin)
        self.storage = Storage(self, self.wal, self.timer, self._limit_bytes)
        self.users = NodeUsers()
        self.quotas = NodeQuotas(self.timer)
        self.cache_leases.end_generation()
        self.stats.reset()
        self.peers.reset()
        self.timer.request()

    def recorded_settings(self) -> dict[str, Any]:
        """Return the settings and the cluster version, for a manager that has lost its state."""
        return self.settings.to_wire() | {cluster_version.SETTING: self.cluster_version}

    def load(self) -> Load:
        """Return the load that this node reports in its heartbeat."""
        return self.stats.load(self, self.storage)
