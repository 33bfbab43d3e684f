"""Turn the manager's status and events into a one-line summary and a timeline. This module does no I/O."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Mapping
from math import inf
from typing import Any, Final, NamedTuple

from zkv.core.manager.admin.health import (
    health_apart_from_memory,
    namespaces_refusing,
    shown_health,
    stalls_in,
    starting_shards,
)
from zkv.core.manager.membership.absences import MISSING, shown_kind
from zkv.core.manager.membership.disk_reports import describe
from zkv.text.labels import event_text
from zkv.text.render import counted
from zkv.text.start_progress import describe_start

TIMELINE_LENGTH: Final = 200
COUNTED_NODES: Final = 4096
_FAILURES: Final = {
    "death": "crashed",
    "down": "stopped responding",
    "isolated": "was partitioned",
    MISSING: "went missing",
}
_MOVE_KINDS: Final = ("move", "fill", "handover")
"""Kinds of events that occur in large numbers. Consecutive ones are merged into one timeline entry."""
_REPLICA_COUNTS: Final = (
    "no replicas",
    "one replica",
    "two replicas",
    "three replicas",
    "four replicas",
    "five replicas",
)
SUSPICION_WINDOW_MS: Final = 1500
"""A death later than this after a suspected node was last heard is unrelated to the suspicion: the node must have
responded in between, or it would have been marked down.
"""
CAUSE_WINDOW_MS: Final = 10_000
"""A failure that is older than this is not considered the cause of a takeover."""


class TimelineEntry(NamedTuple):
    """One event of the manager, or several merged events."""

    time_ms: int
    kind: str
    text: str
    write_impact: str = "writes unaffected"
    """How the event affected writes, or "" if other entries say that."""
    node: str = ""


def format_duration(time_ms: float) -> str:
    """Format a duration in a suitable unit, such as "800 ms" or "3 min"."""
    for unit, size in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if time_ms >= 2 * size:
            return f"{time_ms / size:.0f} {unit}"
    return f"{time_ms / 1000:.2g} s" if time_ms >= 1000 else f"{max(0, time_ms):.0f} ms"


def _describe_absent(node: Mapping[str, Any]) -> str:
    return f"{node['name']} is {node.get('absence', 'missing')}"


class Summarizer:
    """Builds the timeline and the summary of one cluster. Pass each event to `add_event` once, in order."""

    def __init__(self) -> None:
        self.timeline: deque[TimelineEntry] = deque(maxlen=TIMELINE_LENGTH)
        self.counts: Counter[str] = Counter()
        self.joins: dict[str, int] = {}
        """By name, how often each of the last `COUNTED_NODES` nodes has joined or come back."""
        self._failures: dict[str, TimelineEntry] = {}
        """By node name, its failure since the cluster was last healthy."""
        self._last_heard_ms: dict[str, int] = {}
        """By name of a suspected node, when it was last heard."""
        self._unserved: dict[TimelineEntry, int] = {}
        """For each failure that no takeover has resolved yet, the time since which writes have been waiting."""
        self._is_starting = False
        """Whether the next takeover ends a start from the disks, and not a failure."""
        self._manager_start_ms = -inf
        """When the manager last started or took the lead in a cluster that had formed."""
        self._move_counts: Counter[str] = Counter()
        self._most_short = 0
        """The peak number of under-replicated shards during the current repair."""

    def add_event(self, event: Mapping[str, Any]) -> None:
        """Add an event of the manager to the timeline."""
        kind = event["kind"]
        time_ms = event["time_ms"]
        node = event.get("node", "")
        text = re.sub(r"\b(\d+(?:\.\d)?) ms\b", lambda took: format_duration(float(took[1])), event["text"])
        text = re.sub(r" \([0-9a-f]{16}\)", "", text)
        entry = TimelineEntry(time_ms, kind, event_text(kind, text), node=node)
        self.counts[kind] += 1
        if event.get("is_start"):
            self.counts["manager_start"] += 1
            self._manager_start_ms = time_ms
        if "absence" in event:
            entry = entry._replace(kind=shown_kind(event), write_impact="")
            if entry.kind == MISSING:
                self._failures[node] = entry
        elif kind in ("flush", "load", "restore"):
            entry = entry._replace(text=event["text"])  # it quotes keys and files, which must not be reformatted
        elif kind == "suspect":
            self._last_heard_ms[node] = time_ms - event["silence_ms"]
            entry = entry._replace(write_impact="writes to it may have been delayed")
        elif kind in _FAILURES and node not in self._failures:
            self._failures[node] = entry = entry._replace(write_impact="no failover followed")
            heard_ms = self._last_heard_ms.pop(node, 0)
            was_silent = heard_ms and (kind == "down" or time_ms - heard_ms < SUSPICION_WINDOW_MS)
            self._unserved[entry] = heard_ms if was_silent else time_ms
        elif kind == "takeover" and self._is_starting and not self._unserved:
            entry = entry._replace(text=text.replace("takeover", "start"), write_impact="writes are accepted again")
        elif kind == "takeover":
            entry = entry._replace(write_impact=self._record_takeover(time_ms, time_ms - event["duration_ms"]))
        elif kind in ("lost", "reset"):
            entry = entry._replace(
                write_impact="writes to these shards fail" if kind == "lost" else "the keys of these shards are lost"
            )
        elif kind == "stall":
            entry = entry._replace(write_impact="writes may be delayed or fail")
        elif kind == "starting":
            entry = entry._replace(write_impact="writes to these shards fail until they have started")
        elif kind in ("back", "join"):
            self._failures.pop(node, None)
            self.joins[node] = self.joins.pop(node, 0) + 1
            if len(self.joins) > COUNTED_NODES:
                del self.joins[next(iter(self.joins))]
        elif kind == "formed":
            self.timeline.clear()  # it holds only the initial joins
            self._manager_start_ms = -inf
            entry = entry._replace(write_impact="writes are accepted")
        elif kind == "healed":
            self._failures.clear()
            self._unserved.clear()
        elif kind in _MOVE_KINDS and "shards" in event:
            entry = self._merge_moves(entry, event["shards"])
        if kind in ("starting", "takeover", "healed"):
            self._is_starting = kind == "starting"
        self.timeline.append(entry)

    def _record_takeover(self, time_ms: int, decided_ms: float) -> str:
        """Add the duration of the write outage to each failure that a takeover resolved, and return that text."""
        causes = {
            entry: since for entry, since in self._unserved.items() if decided_ms - entry.time_ms < CAUSE_WINDOW_MS
        }
        has_known_causes = bool(causes) and all(entry.kind != "isolated" for entry in causes)
        may_predate_manager = any(since - self._manager_start_ms < CAUSE_WINDOW_MS for since in causes.values())
        about = "about" if has_known_causes and not may_predate_manager else "at least"
        writes = f"writes interrupted for {about} {format_duration(time_ms - min([decided_ms, *causes.values()]))}"
        for place, entry in enumerate(list(self.timeline)):
            if entry in causes:
                self.timeline[place] = entry._replace(write_impact=writes)
        self._unserved.clear()
        return writes

    def _merge_moves(self, entry: TimelineEntry, shards: int) -> TimelineEntry:
        if self.timeline and self.timeline[-1].kind == "fill":
            entry = entry._replace(time_ms=self.timeline.pop().time_ms)
        else:
            self._move_counts.clear()
        self._move_counts[entry.kind] += shards
        done = [f"{counted(self._move_counts['fill'], 'replica')} backfilled"] if self._move_counts["fill"] else []
        if self._move_counts["handover"]:
            done.append(f"{counted(self._move_counts['handover'], 'shard')} handed over")
        return TimelineEntry(entry.time_ms, "fill", ", ".join(done) or "replicas started to move")

    def summarize(self, status: Mapping[str, Any], now_ms: float) -> str:
        """Return a one-line summary of the cluster's state. Call this with every status, because it tracks progress."""
        health = status["health"]
        replicas = status["replicas"]
        lost = status["lost_shards"]
        progress = self._healing_progress(status)
        if health == "forming":
            return f"forming: {len(status['nodes'])} of {status['expected_nodes']} nodes have joined"
        if shown_health(status) == "starting":
            return f"starting: {describe_start(status)}"
        if health == "healthy":
            count = _REPLICA_COUNTS[replicas] if replicas < len(_REPLICA_COUNTS) else f"{replicas} replicas"
            parts = [f"healthy: {count} of every key"]
            parts += map(_describe_absent, status["missing_nodes"][:3])
            parts += [f"{name} is being drained" for name in status["draining"][:3]]
            full = [
                node["name"]
                for node in status["nodes"]
                if node["bytes"] - node["loose_bytes"] >= 0.95 * node["limit_bytes"] > 0
            ]
            if full and status["eviction"] == "none":
                parts.append(f"out of memory: {', '.join(full[:3])}")
            at_quota = [row["name"] for row in namespaces_refusing(status)]
            if at_quota:
                parts.append(f"at the quota, writes are refused: {', '.join(at_quota[:3])}")
            if status["moving"]["shards"] and len(parts) == 1:
                parts.append("rebalancing")
            return "; ".join(parts)
        refusing = [node["name"] for node in status["memory"]["refusing"]]
        refusals = [f"out of memory, writes are refused: {', '.join(refusing[:3])}"] if refusing else []
        if health_apart_from_memory(status) == "healthy":
            activities = ["rebalancing"] if status["moving"]["shards"] else []
            return "; ".join(refusals + activities)
        failed = [*self._failures.values()]
        parts = [
            f"{entry.node} {_FAILURES[entry.kind]} {format_duration(max(1000, now_ms - entry.time_ms))} ago"
            for entry in failed[-2:]
        ]
        if len(failed) > 2:
            parts.append(f"{len(failed) - 2} more failed earlier")
        parts += [_describe_absent(node) for node in status["missing_nodes"] if "absence" in node][:2]
        stalled = [stall["text"] for stall in stalls_in(status)[:2]]
        unserved = lost + starting_shards(status) + status["withheld_shards"]
        if unserved:
            parts.insert(0, f"{unserved} of {status['shards']} shards are NOT served")
        elif status["recovery"]:
            parts.append(status["recovery"])
        elif status["inactive_shards"]:  # the first takeover in the events need not be the last
            inactive = f"{status['inactive_shards']} of {status['shards']} shards are not served"
            parts.append(f"{'failover' if failed else 'handover'} in progress: {inactive}")
        elif failed and not stalled:
            parts.append("its keys are served" if len(failed) == 1 else "their keys are served")
        elif not stalled:
            parts.append("all keys are served")
        troubled = [node for node in status["nodes"] if node["disk_trouble"]]
        parts += [describe(node["name"], node["disk_trouble"]) for node in troubled[:2]]
        parts += stalled + refusals
        if health == "degraded" and status["short_shards"]:
            parts.append(f"{counted(status['short_shards'], 'shard')} under-replicated until a node is added")
            if sum(node["state"] == "up" for node in status["nodes"]) == 1:
                parts.append("only ONE node is left")
        elif progress:
            parts.append(progress)
        return "; ".join(parts)

    def _healing_progress(self, status: Mapping[str, Any]) -> str:
        """Count the repaired shards. The rate so far says little about the rest, so this estimates no time."""
        short = status["short_shards"] - status["lost_shards"] - starting_shards(status)
        if short <= 0 or short > self._most_short or status["health"] == "degraded":
            self._most_short = short
        if short <= 0:
            return ""
        if status.get("is_adding_replicas"):
            return f"adding replicas: {status['shards'] - short} of {status['shards']} shards have {status['replicas']}"
        return f"{self._most_short - short} of {self._most_short} replicas restored"
