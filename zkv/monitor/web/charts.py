"""Render a `View` as HTML and chart options. The functions do no I/O.

For accessibility, colour is never the only cue: each coloured element also has a shape or a label.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta, timezone
from html import escape
from itertools import cycle, groupby
from typing import Any, Final

from zkv.core.manager.admin.health import shown_health, shown_nodes, shown_state
from zkv.core.placement.initial import natural_order
from zkv.core.shardmap import ShardMap
from zkv.monitor.observer import ALL, Speed, View
from zkv.monitor.summaries import TimelineEntry
from zkv.text.render import byte_count

MANY_NODES: Final = 16
"""A cluster with more nodes than this is drawn as compact tiles."""
HEIGHTS: Final = {"primary": 12, "backup": 5, "learner": 9}
ICONS: Final = {
    **dict.fromkeys(("healthy", "healed", "up", "formed", "regained", "resumed"), ("✓", "good")),
    **dict.fromkeys(("join", "back"), ("+", "good")),
    **dict.fromkeys(("healing", "forming", "starting", "restarting", "takeover"), ("↻", "warn")),
    **dict.fromkeys(("degraded", "suspect", "memory", "full", "doubt", "unknown", "disk", "protocol"), ("!", "warn")),
    **dict.fromkeys(("unavailable", "death", "dead", "down", "isolated", "lost", "reset", "stall"), ("✕", "bad")),
    **dict.fromkeys(("missing", "crashed"), ("✕", "bad")),
    "stopped": ("■", "plain"),
    **dict.fromkeys(("adopted", "no manager"), ("!", "warn")),
    **dict.fromkeys(("fill", "draining", "drain", "drained", "forgotten"), ("→", "plain")),
}
MARKED: Final = ("death", "down", "isolated", "takeover", "join", "back", "fill")
COLOURS: Final = {"good": "#1f9d61", "warn": "#c98200", "bad": "#e0484d", "plain": "#7d8794"}
LINES: Final = ("#3b82f6", "#d97706", "#10a37f", "#b565d8", "#e0484d", "#7d8794")


def icon(kind: str) -> str:
    """Render the icon for a health state, a node state or an event kind."""
    mark, severity = ICONS.get(kind, ("·", "plain"))
    return f'<span class="sign" style="background:{COLOURS[severity]}" aria-hidden="true">{mark}</span>'


def health_of(view: View) -> str:
    """Return the cluster's health for the tab's title. Without a manager, it rests on what the nodes report."""
    if view.is_fresh:
        return shown_health(view.status)
    return "unavailable" if view.unserved_shards else "no manager"


def headline(view: View) -> str:
    """Render the one-line summary of the cluster."""
    return f"{icon(health_of(view))}<span>{escape(view.summary)}</span>"


def shard_strips(map: ShardMap) -> dict[str, str]:
    """Return an SVG strip for each member, by boot id. It spans all shards, with a bar for each one on the member."""
    width = min(len(map.shards), 1024 if len(map.living) <= MANY_NODES else 64)
    columns: defaultdict[tuple[int, str], set[int]] = defaultdict(set)
    for number, shard in enumerate(map.shards):
        for role, boots in zip(HEIGHTS, (shard.replicas[:1], shard.replicas[1:], shard.learners), strict=True):
            for boot in boots:
                columns[boot, role].add(number * width // len(map.shards))

    def bars(boot: int, role: str) -> str:
        runs = [
            [*run]
            for _, run in groupby(enumerate(sorted(columns[boot, role])), lambda numbered: numbered[1] - numbered[0])
        ]
        path = "".join(f"M{run[0][1]} 12h{len(run)}v-{HEIGHTS[role]}h-{len(run)}z" for run in runs)
        return f'<path class="{role}" d="{path}"/>'

    frame = f'<svg viewBox="0 0 {width} 12" preserveAspectRatio="none" aria-hidden="true">'
    return {
        f"{boot:016x}": f"{frame}{''.join(bars(boot, role) for role in reversed(HEIGHTS))}</svg>"
        for boot in map.members
    }


def nodes(status: Mapping[str, Any], strips: Mapping[str, str]) -> str:
    """Render the list of nodes, grouped by zone. `strips` is the result of `shard_strips`."""
    known = sorted(shown_nodes(status), key=lambda node: (node["zone"], natural_order(node["name"])))
    is_small = len(known) > MANY_NODES
    has_hosts = len({node["host"] for node in known}) > 1
    parts = ["<small>primaries + other replicas · memory</small>"] if is_small else []
    for zone, members in groupby(known, lambda node: node["zone"]):
        rows = "".join(
            _node(node, shown_state(node, status), strips.get(node["boot"], ""), is_small=is_small, has_host=has_hosts)
            for node in members
        )
        if zone:
            parts.append(f"<h3>zone {escape(zone)}</h3>")
        classes = "nodes many" if is_small else "nodes"
        parts.append(f'<ul class="{classes}">{rows}</ul>')
    return "".join(parts)


def _node(node: Mapping[str, Any], state: str, strip: str, *, is_small: bool, has_host: bool) -> str:
    limit = node["limit_bytes"]
    facts = [f"on {escape(node['host'])}"] if has_host else []
    facts.append(f"{node['primaries']} primary, {node['backups']} other")
    memory = byte_count(node["bytes"])
    if node["state"] == "up":
        facts.append(f"memory {memory} of {byte_count(limit)}" if limit else f"memory {memory}")
        if node["disk"]:
            facts.append(f"disk {byte_count(node['log_bytes'])}")
    details = " · ".join(facts)
    brief = f"{node['primaries']}+{node['backups']} · " + (f"{node['bytes'] / limit:.0%}" if limit else memory)
    meter = (
        f'<meter aria-label="memory" high=".85" optimum="0" value="{node["bytes"] / limit:.2f}"></meter>'
        if limit
        else ""
    )
    shown = brief if is_small else details + meter
    name = f"{icon(state)} {escape(node['name'])}"
    if state != "up":
        name += f" <em>{state}</em>"
    return f'<li class="{state}" title="{details}"><b>{name}</b><small>{shown}</small>{strip}</li>'


def _affected_writes(entry: TimelineEntry) -> bool:
    return "interrupted" in entry.write_impact or entry.kind in ("lost", "reset")


def page_zone() -> timezone:
    """Return the zone of all times on the page. It is the server's, which the texts of the status use too."""
    return timezone(timedelta(seconds=time.localtime().tm_gmtoff))


def clock_text(unix_s: float) -> str:
    """Return a time in the `page_zone`, with its date unless that is today."""
    moment = datetime.fromtimestamp(unix_s, page_zone())
    is_today = moment.date() == datetime.now(moment.tzinfo).date()
    return f"{moment:%H:%M:%S}" if is_today else f"{moment:%Y-%m-%d %H:%M:%S}"


def timeline(entries: Sequence[TimelineEntry]) -> str:
    """Render the timeline, newest entry first."""
    rows = [
        f"<li><time>{clock_text(entry.time_ms / 1000)}</time>{icon(entry.kind)}"
        f'<div>{escape(entry.text)}<small class="{"felt" * _affected_writes(entry)}">{entry.write_impact}</small>'
        "</div></li>"
        for entry in reversed(entries)
    ]
    return f'<ol class="timeline">{"".join(rows)}</ol>'


def figures(view: View, node: str, op: str) -> str:
    """Render the throughput and latency of the latest sample."""
    speed = view.samples[-1].speeds.get((node, op), Speed()) if view.samples else Speed()
    shown = [f"{speed.per_s:,}"]
    for ms in speed[1:]:
        if ms is None:
            shown.append("–")
        else:
            shown.append(f"{ms:.2f} ms" if ms < 10 else f"{ms:.0f} ms")
    names = ("operations per second", "p50 at the node", "p99 at the node")
    return "".join(f"<div><b>{value}</b><small>{name}</small></div>" for value, name in zip(shown, names, strict=True))


def chart(view: View, node: str, op: str) -> dict[str, Any]:
    """Return the ECharts options: throughput above and latency below, on a shared time axis with event markers."""
    samples = view.samples
    # ECharts knows only the browser's zone and UTC, so it gets shifted times and shows them as UTC.
    shift_ms = page_zone().utcoffset(None) // timedelta(milliseconds=1)
    last_ms = view.samples[-1].time_ms if view.samples else 0
    first_ms = min(samples[0].time_ms, last_ms - 30_000) if samples else 0
    totals: defaultdict[str, int] = defaultdict(int)
    for sample in samples:
        for (sample_node, kind), speed in sample.speeds.items():
            is_selected = sample_node == node and kind != ALL and op in (ALL, kind)
            if is_selected and speed.per_s:
                totals[kind] += speed.per_s
    idle = Speed()
    grey = COLOURS["plain"]

    def line(name: str, kind: str, field: int, colour: str, dashes: str) -> dict[str, Any]:
        axis = int(field > 0)
        points = [(sample.time_ms + shift_ms, sample.speeds.get((node, kind), idle)[field]) for sample in samples]
        look = {"color": colour, "lineStyle": {"type": dashes}, "symbol": "none"}
        return {"name": name, "type": "line", "data": points, "xAxisIndex": axis, "yAxisIndex": axis, **look}

    busiest = sorted(totals, key=totals.__getitem__)[-4:]
    kinds = [kind for kind in totals if kind in busiest] or [op]  # oldest first, so that colours are stable
    series = [line(kind, kind, 0, *look) for kind, *look in zip(kinds, LINES, cycle(("solid", "dashed", "dotted")))]
    series += [line("p50", op, 1, LINES[-1], "solid"), line("p99", op, 2, LINES[-2], "dashed")]
    marks = []
    for entry in view.timeline:
        if entry.kind in MARKED and entry.time_ms >= first_ms:
            colour = COLOURS[ICONS[entry.kind][1]]
            distance = {"takeover": 12, "fill": 23}.get(entry.kind, 1)
            label = {"formatter": ICONS[entry.kind][0], "color": colour, "distance": distance}
            marks.append({"xAxis": entry.time_ms + shift_ms, "lineStyle": {"color": colour}, "label": label})
    for place in (0, -1):
        series[place]["markLine"] = {"symbol": "none", "silent": True, "label": {"show": not place}, "data": marks}
    words = {"color": grey, "hideOverlap": True}
    times = {"type": "time", "min": first_ms + shift_ms, "max": last_ms + shift_ms, "splitNumber": 4}
    times["axisTick"] = {"show": False}
    times["splitLine"] = {"show": True, "lineStyle": {"color": f"{grey}30"}}
    values = {"axisLabel": words, "splitLine": {"lineStyle": {"color": f"{grey}30"}}, "splitNumber": 3, "nameGap": 12}
    values["nameTextStyle"] = {"color": grey, "align": "right"}
    # By default ECharts shrinks each plot until its own labels fit, which shifts one time axis against the other.
    margins = {"left": 66, "right": 28, "outerBoundsMode": "none"}
    return {
        "animation": False,
        "useUTC": True,
        "tooltip": {"trigger": "axis", "confine": True},
        "axisPointer": {"link": [{"xAxisIndex": "all"}]},
        "legend": {"bottom": 0, "itemWidth": 16, "itemGap": 6, "textStyle": words, "itemStyle": {"opacity": 0}},
        "grid": [margins | {"top": top, "height": 78} for top in (38, 148)],
        "xAxis": [
            times | {"axisLabel": {"show": False}},
            times | {"gridIndex": 1, "axisLabel": words | {"formatter": "{HH}:{mm}:{ss}"}},
        ],
        "yAxis": [values | {"name": "ops/s"}, values | {"name": "ms", "gridIndex": 1, "type": "log"}],
        "series": series,
    }
