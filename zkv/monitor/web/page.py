"""The page of one visitor.

Its sections are, in order: health, nodes and shards, performance, events, keys, top keys, queues, and fault injection.
A timer compares the observer's view with the previous one, and only the changed parts are sent to the browser.

No figure outlives its source. The browser covers the page when this process falls silent (`page.js`), this module marks
the view when the observer does, and a `Follower` removes what it can no longer read.
"""

from __future__ import annotations

import json
import time
from dataclasses import replace
from html import escape
from importlib.resources import files
from typing import Final

from nicegui import ui

from zkv.client import Client
from zkv.core.placement.initial import natural_order
from zkv.monitor.denials import denial_status
from zkv.monitor.observer import ALL, Observer, View
from zkv.monitor.queues import QueueMonitor
from zkv.monitor.web import charts
from zkv.monitor.web.dialogs import Dialogs
from zkv.monitor.web.faults import FaultActions, FaultsSection
from zkv.monitor.web.keys import KeysSection
from zkv.monitor.web.namespaces import NamespaceChoice
from zkv.monitor.web.queues import QueuesSection
from zkv.monitor.web.top import TopSection
from zkv.monitor.web.widgets import choice, html, line, section, set_choices
from zkv.text.cluster import remarks
from zkv.text.labels import operation_word
from zkv.text.render import counted

TICK_S: Final = 0.2
PULSE_S: Final = 1.0
LATE_S: Final = 5.0
"""A view whose last sample is older than this is not current, because the observer is waiting for a reply."""
_SCRIPT: Final = files("zkv.monitor.web").joinpath("page.js").read_text(encoding="utf-8")
_STYLE: Final = files("zkv.monitor.web").joinpath("page.css").read_text(encoding="utf-8")
_ROLES: Final = (
    '<b class="primary">█</b> primary &ensp;<b class="backup">▃</b> other replica &ensp;'
    '<b class="learner">▆</b> backfilling'
)
_MARKS: Final = {"death": "failure", "takeover": "failover", "fill": "backfill", "join": "join"}


class DashboardPage:
    """Builds the page for one visitor, and refreshes it from the observer's view."""

    def __init__(
        self,
        observer: Observer,
        queues: QueueMonitor,
        kv: Client,
        injector: FaultActions | None,
        *,
        allow_changes: bool,
    ) -> None:
        self._observer = observer
        self._view = View()
        self._is_late = False
        self._queues = queues
        self._title = "zkv"
        self._strips: dict[str, str] = {}
        ui.add_head_html(f"<style>{_STYLE}</style><script>{_SCRIPT}</script>")
        ui.add_body_html('<p class="silence" role="alert">Stale data: zkv web is not responding</p>')
        dialogs = Dialogs()
        with ui.element("header").classes("top"):
            self._headline = html().classes("headline").props("role=status")
            with line():
                self._about = html(tag="small").classes("about")
                self._namespaces = NamespaceChoice(kv)
        with section("Nodes and shards") as heading:
            with heading:
                html(_ROLES, "small")
            self._nodes = html()
            self._remarks = html(tag="small")
        with section("Performance") as heading:
            with heading:
                self._node, self._op = (
                    choice(name, [ALL]).on_value_change(self._plot) for name in ("Node", "Operation")
                )
            self._figures = html().classes("figures")
            self._chart = ui.echart(charts.chart(observer.view, ALL, ALL), renderer="svg").classes("chart")
            html(" &ensp;".join(f"{charts.icon(kind)} {name}" for kind, name in _MARKS.items()), "small")
        with section("Events"):
            self._timeline = html().classes("scroll").props("tabindex=0")
        KeysSection(self._namespaces, observer, dialogs, allow_changes=allow_changes)
        self._top = TopSection()
        QueuesSection(self._namespaces, queues, dialogs, allow_changes=allow_changes)
        self._faults = None if injector is None else FaultsSection(injector, dialogs)
        self._show()
        ui.page_title(self._title)
        ui.timer(TICK_S, self._show)
        ui.timer(PULSE_S, self._send_pulse)

    def _send_pulse(self) -> None:
        ui.run_javascript(f"pulse({json.dumps(self._title)})")

    def _show(self) -> None:
        previous = self._view
        view = self._observer.view
        is_late = bool(view.samples) and time.time() - view.samples[-1].time_ms / 1000 > LATE_S
        if view is previous and is_late == self._is_late:
            return
        self._view = view
        self._is_late = is_late
        if is_late and view.is_fresh:
            view = replace(view, summary="the manager is not answering", is_fresh=False)
        self._namespaces.offer(view, self._queues.view)
        status = view.status
        self._headline.content = charts.headline(view)
        self._top.show(view)
        if self._faults is not None:
            self._faults.show(view)
        if not status:
            return
        self._title = f"{charts.health_of(view)} · zkv"
        up = sum(node["state"] == "up" for node in status["nodes"])
        shards = counted(status["shards"], "shard")
        about = f"{counted(up, 'node')} up · {shards}" if view.is_fresh else "last known state"
        self._about.content = f"zkv cluster {status['cluster'][:8]} · {about} · times are in {charts.page_zone()}"
        if view.map is not previous.map:
            self._strips = charts.shard_strips(view.map)
        self._nodes.classes(replace="" if view.is_fresh else "old").content = charts.nodes(status, self._strips)
        lines = remarks(status | denial_status(view.reports.values())) if view.is_fresh else []
        self._remarks.content = "<br>".join(map(escape, lines))
        self._timeline.content = charts.timeline(view.timeline)
        is_unheard = not view.is_fresh and view.unserved_shards is None
        self._figures.classes(replace="figures old" if is_late or is_unheard else "figures")
        if view.samples is not previous.samples:
            set_choices(self._node, [ALL, *sorted({node["name"] for node in status["nodes"]}, key=natural_order)], ALL)
            reported = {op for report in view.reports.values() for op in report["operations"] | report["requests"]}
            set_choices(self._op, [ALL, *sorted(set(map(operation_word, reported)))], ALL)
            self._plot()

    def _plot(self) -> None:
        chosen = self._view, self._node.value, self._op.value
        self._figures.content = charts.figures(*chosen)
        if self._chart.client.has_socket_connection:
            self._chart.run_chart_method("setOption", charts.chart(*chosen), {"replaceMerge": "series"})
