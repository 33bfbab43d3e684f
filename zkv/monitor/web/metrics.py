"""Export a `View` as Prometheus metrics. A scrape sends no requests to the cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from zkv.core.manager.admin.health import shown_nodes, stalls_in, starting_shards
from zkv.core.manager.event_log import KINDS
from zkv.core.manager.membership.disk_reports import TROUBLES
from zkv.core.node.measurements.latency_stats import BOUNDS_MS, REFUSALS
from zkv.core.text import one_line
from zkv.monitor.observer import View
from zkv.monitor.problems import problems, unevictable_bytes
from zkv.monitor.web.backup_metrics import backup_metrics
from zkv.monitor.web.quota_metrics import quota_metrics
from zkv.monitor.web.top_metrics import top_metrics

HEALTHS: Final = ("healthy", "healing", "degraded", "unavailable", "forming")
NODE_METRICS: Final = (
    # Metric name, field of the node's status or report, scale factor, help text.
    ("keys", "keys", 1, "Entries in all replicas on the node, including tombstones."),
    ("memory_bytes", "bytes", 1, "Memory used by entries."),
    ("memory_limit_bytes", "limit_bytes", 1, "Memory limit for entries; 0 means no limit."),
    ("memory_unevictable_bytes", "unevictable", 1, "Estimated memory that neither eviction nor overflow can free."),
    ("memory_refusals_total", "refused", 1, "Writes for which the node had no room. Quotas do not count."),
    ("resident_memory_bytes", "rss_bytes", 1, "Resident memory of the process."),
    ("disk_bytes", "log_bytes", 1, "Size of the WAL."),
    ("busy_ratio", "busy_permille", 0.001, "Fraction of the last second in which the node was busy."),
    ("primary_shards", "primaries", 1, "Shards of which the node is the primary."),
    ("backup_shards", "backups", 1, "Shards of which the node is a replica, but not the primary."),
    ("thin_shards", "thin_shards", 1, "Primary shards that refuse writes, because too few replicas are in sync."),
    ("replication_lag_bytes", "lag_bytes", 1, "Bytes sent to other replicas and not yet acknowledged."),
    ("replication_lag_seconds", "lag_ms", 0.001, "How long the node has waited for the slowest replica."),
    ("fill_backlog_keys", "fill_left_keys", 1, "Entries left to send for backfills."),
    ("watch_backlog_events", "watch_events", 1, "Events retained for watches."),
    ("watch_requests", "watches", 1, "Watch requests that are waiting for an event."),
    ("filled_bytes_total", "fill_bytes", 1, "Bytes sent for backfills."),
    ("expired_keys_total", "expired", 1, "Entries that have expired."),
    ("evicted_keys_total", "evicted", 1, "Entries that were evicted."),
    ("transaction_commits_total", "committed_transactions", 1, "Transactions that were committed on the node."),
    ("transaction_conflicts_total", "conflicts", 1, "Steps of transactions that failed because of another write."),
    ("open_transactions", "open_transactions", 1, "Open transactions, counted once for each of the node's shards."),
    ("oldest_transaction_seconds", "oldest_transaction_ms", 0.001, "Time since the last step of the oldest of them."),
)
STALL_METRICS: Final = (
    ("stall_seconds", "duration_ms", 0.001, "For how long a stalled wait has made no progress."),
    ("stalled_shards", "shards", 1, "Shards that the stall keeps from serving."),
)
_BOUNDS: Final = (*(str(bound / 1000) for bound in BOUNDS_MS), "+Inf")


def _family(name: str, text: str, labels: Sequence[str], rows: Sequence[Sequence[Any]]) -> Metric:
    """Build a counter or gauge family. Each row has the label values, followed by the sample's value."""
    family = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(f"zkv_{name}", text, labels=labels)
    for *named, value in rows:
        family.add_metric(list(map(one_line, named)), value)
    return family


def _histograms(name: str, text: str, labels: Sequence[str], rows: Sequence[Sequence[Any]]) -> Metric:
    """Build a histogram family. Each row has the label values, followed by a sequence that holds the count of each
    bucket (not cumulative) and then the sum of all durations in milliseconds.
    """
    family = HistogramMetricFamily(f"zkv_{name}_duration_seconds", text, labels=labels)
    for *named, (*counts, sum_ms) in rows:
        buckets = list(zip(_BOUNDS, accumulate(counts), strict=True))
        family.add_metric(list(map(one_line, named)), buckets, sum_ms / 1000)
    return family


def _stall_metrics(status: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield the metrics of stalls. A node that has none gets the value 0, with an empty cause."""
    stalls = {(stall["node"], stall["cause"], stall["peer"]): stall for stall in stalls_in(status)}
    others = sorted({node["name"] for node in status["nodes"]} - {node for node, _, _ in stalls})
    for name, field, factor, text in STALL_METRICS:
        rows = [(*labels, stall[field] * factor) for labels, stall in stalls.items()]
        yield _family(name, text, ["node", "cause", "peer"], rows + [(node, "", "", 0) for node in others])


class Metrics(Collector):
    """A Prometheus collector for one `View`."""

    def __init__(self, view: View, *, with_keys: bool = False, lacks_standby: bool = False) -> None:
        """`with_keys` allows the names of keys in labels. `lacks_standby` comes from a `StandbyMonitor`."""
        self._lacks_standby = lacks_standby
        self._view = view
        self._with_keys = with_keys

    def collect(self) -> Iterator[Metric]:
        view = self._view
        yield _family("manager_up", "Whether a manager replied to the last poll.", [], [[view.is_fresh]])
        if view.unserved_shards is not None:
            text = "While no manager replies, the shards that the nodes do not serve."
            yield _family("unmanaged_unserved_shards", text, [], [[len(view.unserved_shards)]])
        yield from top_metrics(view.top, with_keys=self._with_keys)
        shown = shown_nodes(view.status) if view.status else []  # it is empty until the manager has replied
        # If several members have the same name, prefer the one that is up.
        nodes = {node["name"]: node for node in sorted(shown, key=lambda node: node["state"] == "up")}
        reports = {name: view.reports[node["boot"]] for name, node in nodes.items() if node["boot"] in view.reports}
        if view.is_fresh:
            yield from self._cluster_metrics()
            yield from backup_metrics(view.status)
            yield from quota_metrics(view.status)
            rows = [(name, node["host"], node["zone"], node["state"] == "up") for name, node in nodes.items()]
            yield _family("node_up", "Whether the manager considers the node up.", ["node", "host", "zone"], rows)
            joins = [(name, view.joins.get(name, 0)) for name in nodes]
            yield _family("node_joins_total", "How often the node has joined or come back.", ["node"], joins)
            unreachable = {node["name"] for node in view.status["unreachable"]}
            for name, text, named in (
                ("node_diverged", "1 while the node has data that the map lacks.", view.status.get("diverged", ())),
                ("node_unreachable", "1 if clients or peers have recently failed to reach the node.", unreachable),
                ("node_replaying", "1 while the node replays its WAL.", view.status["reading"]),
            ):
                yield _family(name, text, ["node"], [(node, node in named) for node in nodes])
            troubles = [
                (name, state, node.get("disk_trouble") == state) for name, node in nodes.items() for state in TROUBLES
            ]
            yield _family("disk_trouble", "1 while the node's disk is in this state.", ["node", "state"], troubles)
            versions = [(name, node["version"], 1) for name, node in nodes.items() if node.get("version")]
            yield _family("node_info", "The version of zkv that the node runs.", ["node", "version"], versions)
        # For each node that is up: its own report, and the manager's status of it unless that is stale.
        known = {
            name: {**(nodes[name] if view.is_fresh else {}), **reports.get(name, {})}
            for name in nodes
            if nodes[name]["state"] == "up"
        }
        for name, size in unevictable_bytes(view).items():
            known.get(name, {})["unevictable"] = size
        for name, field, factor, text in NODE_METRICS:
            yield _family(
                name,
                text,
                ["node"],
                [(node, report[field] * factor) for node, report in known.items() if field in report],
            )

        def each(field: str) -> list[tuple[str, str, Any]]:
            return [(node, *item) for node, report in reports.items() for item in report[field].items()]

        yield _family(
            "operations_total", "Operations that the node has replied to.", ["node", "op"], each("operations")
        )
        refusals = [
            (node, why, report["refusals"].get(why, 0)) for node, report in reports.items() for why in REFUSALS.values()
        ]
        yield _family(
            "refusals_total", "Operations that were refused. Clients retry most of them.", ["node", "reason"], refusals
        )
        yield _family(
            "denied_requests_total", "Requests for which the user lacked the right.", ["node", "user"], each("denied")
        )
        yield _histograms(
            "request", "Time from the arrival of a request to its reply.", ["node", "op"], each("requests")
        )
        for name, text in (
            ("wait", "Time from the arrival of a request to its execution."),
            ("commit", "Time from the execution of a write to its reply."),
        ):
            yield _histograms(name, text, ["node"], [(node, report[f"{name}s"]) for node, report in reports.items()])

    def _cluster_metrics(self) -> Iterator[Metric]:
        status = self._view.status
        counts = self._view.counts
        yield _family(
            "health",
            "1 for the cluster's current health state.",
            ["state"],
            [(health, status["health"] == health) for health in HEALTHS],
        )
        shards = [(state, status[f"{state}_shards"]) for state in ("inactive", "short", "lost", "withheld")]
        shards += [
            ("starting", starting_shards(status)),
            ("moving", status["moving"]["shards"]),
            ("all", status["shards"]),
        ]
        yield _family("shards", "Shards by state; a shard can be in several states.", ["state"], shards)
        yield from _stall_metrics(status)
        found = problems(status) | {"no_standby": self._lacks_standby}
        yield _family(
            "problem", "1 while the cluster has this problem, whatever its health.", ["kind"], [*found.items()]
        )
        offset_s = status["time_offset_s"]
        if offset_s is not None:
            text = "How far cluster time is ahead of the date on the manager's machine; negative if it is behind."
            yield _family("time_offset_seconds", text, [], [[offset_s]])
        yield _family("takeovers_total", "Completed takeovers after node failures.", [], [[counts.get("takeover", 0)]])
        starts = counts.get("manager_start", 0)
        yield _family("manager_starts_total", "Starts of the manager, and changes of the leader.", [], [[starts]])
        yield _family("fills_total", "Completed backfills of a node.", [], [[counts.get("fill", 0)]])
        yield _family(
            "events_total",
            "Events in the manager's event log, by kind.",
            ["kind"],
            [(kind, counts.get(kind, 0)) for kind in sorted(KINDS)],
        )
