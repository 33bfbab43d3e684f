"""Writes the contents of a backup from a running cluster."""

from __future__ import annotations

import time
import zlib
from collections.abc import Mapping
from typing import Any, Final

from zkv.client import Client
from zkv.core.dates import TimeAndDate
from zkv.core.protocol import wire
from zkv.data.backups.directory import Written
from zkv.data.dumping.cluster import Dumped, dump
from zkv.data.format import Entries, Sink
from zkv.data.format.restore_marks import marked_namespaces
from zkv.data.increments.baseline import Baseline
from zkv.data.increments.making import back_up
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
        self.lineage = self._read_lineage(status)
        self.next_baseline: Baseline | None = None
        """The baseline for the next increment, once `write_link` has returned."""

    def write_dump(self, sink: Sink) -> Written:
        """Write a dump of all namespaces that stands alone. Unlike a link, it needs no memory for the keys."""
        cut_dates_ms: dict[int, int] = {}
        marked: set[str | None] = set()

        def note_date(progress: Dumped) -> None:
            cut_dates_ms.setdefault(progress.restarts, wall_us() // 1000 + 1)  # each new cut restarts a snapshot

        def note_marks(page: Entries) -> Entries:
            marked.update(marked_namespaces(wire.pack(page.keys)))
            return page

        now = self.now
        with self._client() as kv:
            done = dump(kv, sink, cluster_ms=now.cluster_ms, date_ms=now.date_ms, show=note_date, narrow=note_marks)
        return Written(self._read_lineage(self._link.status()), cut_dates_ms[done.restarts], bool(marked))

    def write_link(self, sink: Sink, baseline: Baseline | None) -> Written:
        """Write the increment after `baseline`, or else a dump of all namespaces that begins a chain."""
        with self._client() as kv:
            self.next_baseline = back_up(kv, sink, baseline, cluster_ms=self.now.cluster_ms, date_ms=self.now.date_ms)
        link = self.next_baseline.link
        lineage = self._read_lineage(self._link.status())
        if link.parent is not None and lineage != self.lineage:
            raise Unavailable("shards were reset or adopted during the backup, so the next one is a full dump")
        is_half_restored = any(marked_namespaces(shard.packed_keys) for shard in self.next_baseline.shards)
        return Written(lineage, link.date_ms, is_half_restored)

    def _client(self) -> Client:
        if self._lost_shards:
            raise Unavailable(f"a backup would lack {counted(self._lost_shards, 'lost shard')}: see `zkv status`")
        return Client(self._manager, timeout_s=self._timeout_s)

    def _read_lineage(self, status: Mapping[str, Any]) -> int:
        """Return a number that changes whenever a shard is reset or adopted.

        The map records resets, but only the event log records an adoption. If a restarted manager no longer has that
        event, one more backup is protected.
        """
        shard_map = self._link.map()
        if shard_map.cluster != self.cluster:
            raise Unavailable("another cluster has replaced the one that was being dumped")
        epochs = [shard.created_epoch for shard in shard_map.shards]
        return zlib.crc32(str(epochs).encode(), status.get("adopted_ms", 0) % 2**32)
