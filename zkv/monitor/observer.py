"""Poll a cluster's manager and nodes once per second, and keep a few minutes of history.

One observer serves all visitors of the web page, so the load on the cluster does not depend on their number. Each poll
publishes a new immutable `View`, which any thread may read.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Protocol

from zkv.core.shardmap import ShardMap
from zkv.errors import ZkvError
from zkv.monitor.rates import Rate, combine_rates, rates_between
from zkv.monitor.summaries import Summarizer, TimelineEntry
from zkv.monitor.top import combine_usage, usage_reports
from zkv.monitor.unmanaged import Reports, read_only_shards, unserved_shards
from zkv.runtime.clock import now_ms
from zkv.text.labels import operation_word
from zkv.text.unmanaged import describe_service

POLL_S: Final = 1.0
FAST_POLL_S: Final = 0.25
"""Poll interval for the manager while the cluster is healing or moving shards, or a change is expected."""
NODE_TIMEOUT_S: Final = 0.25
"""How long a poll waits for the nodes' reports."""
SAMPLES: Final = 180
"""Number of samples kept as history."""
ALL: Final = "all"
TOP_POLL_S: Final = 4.5
"""Poll interval for the hottest and largest keys."""
EXACT_CENSUS_AGE_MS: Final = 3000
SAMPLED_CENSUS_AGE_MS: Final = 30_000
"""The age at which a census is repeated. One that needs a sample costs the nodes more."""
TOP_KEYS: Final = 10
TOP_NAMESPACES: Final = 50


class StatusSource(Protocol):
    """The methods of `zkv.runtime.client.admin_link.AdminLink` that the observer uses."""

    def status(self) -> dict[str, Any]: ...
    def map(self) -> ShardMap: ...
    def events(self, after: int) -> tuple[list[dict[str, Any]], int]: ...
    def timings(
        self, status: dict[str, Any], wait_s: float, *, census_age_ms: int | None
    ) -> dict[str, dict[str, Any]]: ...


class Speed(NamedTuple):
    """Throughput and latency percentiles, rounded for display."""

    per_s: int = 0
    p50_ms: float | None = None
    p99_ms: float | None = None

    @classmethod
    def of(cls, rates: Sequence[Rate]) -> Speed:
        rate = combine_rates(rates)
        return cls(round(rate.per_s), rate.percentile_ms(0.5), rate.percentile_ms(0.99))


class Sample(NamedTuple):
    """Throughput and latency during one poll interval."""

    time_ms: int
    speeds: Mapping[tuple[str, str], Speed]
    """By node name and `operation_word`. Either may be `ALL`."""


@dataclass(frozen=True)
class View:
    """A snapshot of everything that the observer knows about the cluster."""

    summary: str = "connecting to the cluster"
    is_fresh: bool = False
    """Whether the manager replied to the last poll. If not, the status, map and timeline are stale."""
    unserved_shards: Sequence[int] | None = None
    """While no manager replies but some node does, the shards that the nodes do not serve; otherwise None."""
    status: dict[str, Any] = field(default_factory=dict)
    map: ShardMap = field(default_factory=ShardMap.empty)
    reports: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The latest report of each node, by boot id."""
    samples: Sequence[Sample] = ()
    timeline: Sequence[TimelineEntry] = ()
    counts: Mapping[str, int] = field(default_factory=dict)
    """Number of events of each kind since this process started to observe the cluster."""
    joins: Mapping[str, int] = field(default_factory=dict)
    """How often each node has joined or come back since then."""
    usage: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The latest of the `usage_reports` of each node."""
    top: Mapping[str, Any] = field(default_factory=dict)
    """The result of `combine_usage`, or empty while no node has finished a census."""


class Observer:
    """Polls the cluster behind `source`, and publishes the result as `view`."""

    def __init__(self, source: StatusSource) -> None:
        self._source = source
        self.view = View()
        self._summarizer = Summarizer()
        self._last_event = 0
        self._outage = ""
        """Why the manager failed to reply to the last poll that it missed."""
        self._unmanaged_reports: Reports = {}
        """The latest replies of the nodes, if the manager has been silent since before them."""
        self._wakeup = threading.Event()
        self._fast_until_s = 0.0
        self._top_ms = 0
        """When the nodes were last asked for their hottest and largest keys."""

    def run(self) -> None:
        """Poll until the process exits."""
        while True:
            self.poll(time.time_ns() // 1_000_000)
            status = self.view.status
            is_changing = self.view.is_fresh and (status["health"] == "healing" or status["moving"]["shards"])
            self._wakeup.wait(FAST_POLL_S if is_changing or now_ms() / 1000 < self._fast_until_s else POLL_S)
            self._wakeup.clear()

    def expect_change(self) -> None:
        """Poll now, and more often for the next few seconds, because the cluster is about to change."""
        self._fast_until_s = now_ms() / 1000 + 3 * POLL_S
        self._wakeup.set()

    def poll(self, now_ms: int) -> None:
        """Poll the manager, and the nodes if a new sample is due, and publish the result as `view`."""
        try:
            view = self.view = self._poll_manager(self.view, now_ms)
        except ZkvError as error:
            if self.view.is_fresh:
                logging.getLogger(__name__).warning("the status is no longer current: %s", error)
            self._outage = str(error).partition(": start ")[0]
            view = self.view = self._without_manager(self.view, self._unmanaged_reports)
        if view.status and (not view.samples or abs(now_ms - view.samples[-1].time_ms) >= 900 * POLL_S):
            self.view = self._poll_nodes(view, now_ms)

    def _without_manager(self, view: View, reports: Reports) -> View:
        """Return the view of a cluster whose manager has not replied, given the nodes that have replied since."""
        if not reports:
            return replace(view, summary=self._outage, is_fresh=False, unserved_shards=None)
        unserved = unserved_shards(view.map, reports)
        service = describe_service(len(view.map.shards), len(unserved), read_only_shards(reports))
        return replace(view, summary=f"{service} ({self._outage})", is_fresh=False, unserved_shards=unserved)

    def _poll_manager(self, view: View, now_ms: int) -> View:
        status = self._source.status()
        self._unmanaged_reports = {}
        if status["cluster"] != view.status.get("cluster"):
            view = View()
            self._summarizer = Summarizer()
            self._last_event = 0
        while True:
            events, newest = self._source.events(self._last_event)
            for event in events:
                self._summarizer.add_event(event)
            self._last_event = events[-1]["number"] if events else newest  # decreases if the manager has lost its state
            if self._last_event >= newest:
                break
        if not view.status:
            self._summarizer.counts.clear()  # otherwise each start of this process would look like a burst of events
            self._summarizer.joins.clear()
        return replace(
            view,
            summary=self._summarizer.summarize(status, now_ms),
            is_fresh=True,
            unserved_shards=None,
            status=status,
            map=view.map if view.map.version == status["map_version"] else self._source.map(),
            timeline=tuple(self._summarizer.timeline),
            joins=dict(self._summarizer.joins),
            counts=dict(self._summarizer.counts),
        )

    def _census_age_ms(self, view: View, now_ms: int) -> int | None:
        """Return the age of a census to ask for, or None if this poll does not ask for the hottest and largest keys."""
        is_counting = any(report and report["next_census_ms"] == 0 for report in view.usage.values())
        if not is_counting and abs(now_ms - self._top_ms) < 1000 * TOP_POLL_S:
            return None
        self._top_ms = now_ms
        return EXACT_CENSUS_AGE_MS if view.top.get("is_exact") else SAMPLED_CENSUS_AGE_MS

    def _poll_nodes(self, view: View, now_ms: int) -> View:
        names = {node["boot"]: node["name"] for node in view.status["nodes"] if node["state"] == "up"}
        reports = self._source.timings(view.status, NODE_TIMEOUT_S, census_age_ms=self._census_age_ms(view, now_ms))
        view = _with_usage(view, reports)
        if not view.is_fresh:
            self._unmanaged_reports = reports
            view = self._without_manager(view, reports)
        rates: dict[tuple[str, str], list[Rate]] = {}
        for boot in reports.keys() & view.reports:
            for op, rate in rates_between(view.reports[boot], reports[boot]).items():
                word = operation_word(op)
                for group in ((names[boot], word), (names[boot], ALL), (ALL, word), (ALL, ALL)):
                    rates.setdefault(group, []).append(rate)
        sample = Sample(now_ms, {group: Speed.of(some) for group, some in rates.items()})
        known = {boot: report for boot, report in {**view.reports, **reports}.items() if boot in names}
        return replace(view, reports=known, samples=(*view.samples[1 - SAMPLES :], sample))


def _with_usage(view: View, replies: Mapping[str, Mapping[str, Any]]) -> View:
    """Add what the replies say about the hottest and largest keys. A node that is up keeps its last report."""
    up = {node["boot"] for node in view.status["nodes"] if node["state"] == "up"}
    usage = {boot: report for boot, report in {**view.usage, **usage_reports(replies)}.items() if boot in up}
    if usage == view.usage:
        return view
    is_first_census = not view.top and any(not report["census"] for report in usage.values())
    has_top = bool(usage) and not is_first_census  # partial sums would look like a loss of data
    top = combine_usage(view.status, usage, TOP_KEYS, TOP_NAMESPACES, lists_policies=True) if has_top else {}
    return replace(view, usage=usage, top=top)
