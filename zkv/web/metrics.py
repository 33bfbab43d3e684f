"""A `View` for Prometheus. A scrape asks the cluster nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from zkv.core.manager.event_log import KINDS
from zkv.core.manager.membership.disk_reports import TROUBLES
from zkv.core.node.latency_stats import BOUNDS_MS, REFUSALS
from zkv.monitor.observer import View

HEALTHS: Final = ("healthy", "healing", "degraded", "unavailable", "forming")
NODE_METRICS: Final = (
    # name, field of the status or of the node's report, factor, help
    ("keys", "keys", 1, "Entries held, copies and tombstones included."),
    ("memory_bytes", "bytes", 1, "What entries take in memory."),
    ("memory_limit_bytes", "limit_bytes", 1, "What they may take; 0: no limit."),
    ("resident_memory_bytes", "rss_bytes", 1, "Memory of the process."),
    ("disk_bytes", "log_bytes", 1, "Size of the log."),
    ("busy_ratio", "busy_permille", 0.001, "Part of the last second in which the node computed."),
    ("primary_shards", "primaries", 1, "Shards that the node leads."),
    ("backup_shards", "backups", 1, "Shards of which it has a copy."),
    ("replication_lag_bytes", "lag_bytes", 1, "Sent to backups, and not acknowledged yet."),
    ("replication_lag_seconds", "lag_ms", 0.001, "For how long the slowest backup has owed an acknowledgement."),
    ("fill_backlog_keys", "fill_left_keys", 1, "Entries that are still to be sent for new copies."),
    ("watch_backlog_events", "watch_events", 1, "Events that are kept for watches."),
    ("watch_requests", "watches", 1, "Requests of watches that wait for an event."),
    ("filled_bytes_total", "fill_bytes", 1, "Sent for new copies."),
    ("expired_keys_total", "expired", 1, "Entries that have expired."),
    ("evicted_keys_total", "evicted", 1, "Entries that were evicted."),
)
_BOUNDS: Final = (*(str(bound / 1000) for bound in BOUNDS_MS), "+Inf")


def _family(name: str, text: str, labels: Sequence[str], rows: Sequence[Sequence[Any]]) -> Metric:
    """`rows`: the labels, then the value."""
    family = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(f"zkv_{name}", text, labels=labels)
    for *named, value in rows:
        family.add_metric(named, value)
    return family


def _histograms(name: str, text: str, labels: Sequence[str], rows: Sequence[Sequence[Any]]) -> Metric:
    family = HistogramMetricFamily(f"zkv_{name}_duration_seconds", text, labels=labels)
    for *named, (*counts, sum_ms) in rows:
        family.add_metric(named, list(zip(_BOUNDS, accumulate(counts), strict=True)), sum_ms / 1000)
    return family


class Metrics(Collector):
    def __init__(self, view: View) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        view = self._view
        yield _family("manager_up", "Whether a manager answers.", [], [[view.is_fresh]])
        # Of several starts under one name the one that is up.
        nodes = {one["name"]: one for one in sorted(view.status.get("nodes", ()), key=lambda one: one["state"] == "up")}
        reports = {name: view.reports[one["boot"]] for name, one in nodes.items() if one["boot"] in view.reports}
        if view.is_fresh:
            yield from self._cluster_metrics()
            rows = [(name, one["host"], one["zone"], one["state"] == "up") for name, one in nodes.items()]
            yield _family("node_up", "Whether the manager hears the node.", ["node", "host", "zone"], rows)
            troubles = [
                (name, state, one.get("disk_trouble") == state) for name, one in nodes.items() for state in TROUBLES
            ]
            yield _family("disk_trouble", "1 while the node's disk is in this state.", ["node", "state"], troubles)
            versions = [(name, one["version"], 1) for name, one in nodes.items() if one.get("version")]
            yield _family("node_info", "The version of zkv that the node runs.", ["node", "version"], versions)
        known = {
            name: {**(nodes[name] if view.is_fresh else {}), **reports.get(name, {})}
            for name in nodes
            if nodes[name]["state"] == "up"
        }
        for name, field, factor, text in NODE_METRICS:
            yield _family(
                name, text, ["node"], [(node, one[field] * factor) for node, one in known.items() if field in one]
            )

        def each(field: str) -> list[tuple[str, str, Any]]:
            return [(node, *item) for node, report in reports.items() for item in report[field].items()]

        yield _family("operations_total", "Operations that were answered.", ["node", "op"], each("operations"))
        refusals = [
            (node, why, one["refusals"].get(why, 0)) for node, one in reports.items() for why in REFUSALS.values()
        ]
        yield _family(
            "refusals_total", "Those of them that were refused. Clients repeat most.", ["node", "reason"], refusals
        )
        yield _histograms("request", "From the arrival of a request to its answer.", ["node", "op"], each("requests"))
        for name, text in (("wait", "Until it was executed."), ("commit", "From there to the answer, of writes.")):
            yield _histograms(name, text, ["node"], [(node, one[f"{name}s"]) for node, one in reports.items()])

    def _cluster_metrics(self) -> Iterator[Metric]:
        status, counts = self._view.status, self._view.counts
        yield _family(
            "health", "1 for the present one.", ["state"], [(one, status["health"] == one) for one in HEALTHS]
        )
        shards = [(state, status[f"{state}_shards"]) for state in ("inactive", "short", "lost", "withheld")]
        shards += [("moving", status["moving"]["shards"]), ("all", status["shards"])]
        yield _family("shards", "Shards by state; one may be in several.", ["state"], shards)
        yield _family(
            "takeovers_total", "Failures after which shards were served again.", [], [[counts.get("takeover", 0)]]
        )
        yield _family("fills_total", "Times that a node was filled with copies.", [], [[counts.get("fill", 0)]])
        yield _family(
            "events_total", "Events of the manager.", ["kind"], [(one, counts.get(one, 0)) for one in sorted(KINDS)]
        )
