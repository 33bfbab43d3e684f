"""Writes the contents of a backup from a running cluster."""

from __future__ import annotations

import time
import zlib
from typing import Final

from zkv.client import Client
from zkv.core.dates import TimeAndDate
from zkv.data.backups.directory import BackupDirectory, Written
from zkv.data.backups.points import RestorePoint
from zkv.data.dumping.cluster import dump
from zkv.data.format import Sink
from zkv.errors import Unavailable
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.clock import now_s
from zkv.runtime.system import wall_us
from zkv.text.render import counted

POLL_S: Final = 0.2
"""Interval at which a cluster that is starting is checked again."""


class ClusterSource:
    """The cluster as the source of one backup. The constructor and all methods raise ZkvError."""

    def __init__(self, manager: str, link: AdminLink, timeout_s: float) -> None:
        """Wait until the cluster has formed and knows its time. `timeout_s` applies to that, and to each request."""
        self._manager = manager
        self._link = link
        self._timeout_s = timeout_s
        deadline_s = now_s() + timeout_s
        while (status := link.status())["health"] == "forming" or not (cluster_ms := link.cluster_ms()):
            if now_s() >= deadline_s:
                raise Unavailable("the cluster has not finished starting: see `zkv status`")
            time.sleep(POLL_S)
        self.now = TimeAndDate(cluster_ms, wall_us() // 1000)
        self.cluster = int(status["cluster"], 16)
        self._lost_shards: int = status["lost_shards"]

    def write(self, sink: Sink) -> Written:
        """Write a dump of all namespaces."""
        if self._lost_shards:
            raise Unavailable(f"a backup would lack {counted(self._lost_shards, 'lost shard')}: see `zkv status`")
        with Client(self._manager, timeout_s=self._timeout_s) as kv:
            dump(kv, sink, cluster_ms=self.now.cluster_ms, date_ms=self.now.date_ms)
        date_ms = wall_us() // 1000 + 1
        return Written(self.lineage(), date_ms)

    def lineage(self) -> int:
        """Return a number that changes whenever a shard is reset or adopted.

        The map records resets, but only the event log records an adoption. If a restarted manager no longer has that
        event, one more backup is protected.
        """
        shard_map = self._link.map()
        if shard_map.cluster != self.cluster:
            raise Unavailable("another cluster has replaced the one that was being dumped")
        epochs = [shard.created_epoch for shard in shard_map.shards]
        return zlib.crc32(str(epochs).encode(), self._link.status().get("adopted_ms", 0) % 2**32)


def add_manual_backup(directory: BackupDirectory, manager: str, timeout_s: float) -> RestorePoint:
    """Add a verified full dump of all namespaces, which no schedule removes. Raises ZkvError and OSError.

    The caller must hold the directory's lock, and have the member secret, because a user's dump may be partial.
    """
    with AdminLink(manager, timeout_s) as link:
        added = directory.add(ClusterSource(manager, link, timeout_s).write, "")
    return RestorePoint(directory.path, added.backup, added.date_ms)
