"""Measure how long takeovers, backfills and repairs take. The results are used only in the event log."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import Delta, ShardMap


class _Takeover:
    """The shards that one step reconfigured after a failure, tracked until all are served again."""

    def __init__(self, now_ms: float, shards: set[int]) -> None:
        self.started_ms = now_ms
        self.total = len(shards)
        self.pending = shards


class DurationTracker:
    """Start times of the takeovers, backfills and repairs in progress."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._takeovers: list[_Takeover] = []
        self._backfill_start_ms: dict[int, float] = {}
        """By shard, when its learners were assigned."""
        self._unhealthy_since_ms: float | None = None
        """When the cluster stopped being healthy."""
        self._was_healthy = False

    def record_delta(self, delta: Delta, now_ms: float) -> None:
        """Record which shards begin or stop backfilling with this change of the map."""
        for number, shard in delta.shards.items():
            if shard.learners:
                self._backfill_start_ms[number] = now_ms
            else:
                self._backfill_start_ms.pop(number, None)

    def start_takeover(self, shards: Iterable[int], now_ms: float) -> None:
        """Record that `shards` were reconfigured after a failure. A shard in an unfinished takeover keeps its earlier
        start time.
        """
        fresh = set(shards)
        for takeover in self._takeovers:
            fresh -= takeover.pending
        if fresh:
            self._takeovers.append(_Takeover(now_ms, fresh))

    def record_activation(self, shards: Iterable[int], now_ms: float) -> None:
        """Record that `shards` are served, and log each takeover that this completes."""
        served = set(shards)
        for takeover in self._takeovers:
            before = len(takeover.pending)
            takeover.pending -= served
            if before and not takeover.pending:
                duration_ms = round(now_ms - takeover.started_ms, 1)
                text = f"takeover of {takeover.total} shards completed in {duration_ms} ms"
                self._log.add("takeover", text, shards=takeover.total, duration_ms=duration_ms)
        self._takeovers = [takeover for takeover in self._takeovers if takeover.pending]

    def record_loss(self, shards: Iterable[int], now_ms: float) -> None:
        """Stop waiting for `shards`, which are lost, and record that the cluster was unhealthy, however briefly."""
        gone = set(shards)
        if gone:
            self.record_health(False, now_ms)
        for takeover in self._takeovers:
            takeover.pending -= gone
        self._takeovers = [takeover for takeover in self._takeovers if takeover.pending]

    def record_promotions(self, map: ShardMap, learners: Mapping[int, list[int]], now_ms: float) -> None:
        """Log that `learners` are now in sync. Call this before `record_delta`."""
        for boot in sorted(learners):
            started_ms = min(self._backfill_start_ms.get(number, now_ms) for number in learners[boot])
            duration_ms = round(now_ms - started_ms, 1)
            count = len(learners[boot])
            name = map.name_of(boot)
            text = f"backfill of {count} shards to {name} completed in {duration_ms} ms"
            self._log.add("fill", text, node=name, shards=count, duration_ms=duration_ms)

    def record_health(self, healthy: bool, now_ms: float) -> None:
        """Record whether the cluster is healthy, and log when it becomes healthy again."""
        if not healthy:
            if self._was_healthy and self._unhealthy_since_ms is None:
                self._unhealthy_since_ms = now_ms
            return
        self._was_healthy = True
        if self._unhealthy_since_ms is not None:
            duration_ms = round(now_ms - self._unhealthy_since_ms, 1)
            self._unhealthy_since_ms = None
            self._log.add("healed", f"the cluster is healthy again after {duration_ms} ms", duration_ms=duration_ms)
