"""Compute the progress bars of `zkv status --watch` from successive statuses.

A status says how much work remains, but not how much there was at the start. Each bar therefore uses the largest
remaining amount seen so far as its total.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from zkv.core.manager.admin.health import starting_shards
from zkv.text.cluster import target_copies
from zkv.text.render import counted


class Bar(NamedTuple):
    """The state of one progress bar."""

    label: str
    done: int
    total: int


class ProgressTracker:
    """Tracks the progress of re-replication, drains, joins and backfills in one cluster."""

    def __init__(self) -> None:
        self._totals: dict[str, int] = {}
        """By label, the largest amount of remaining work since the bar appeared."""
        self._sent_before = 0

    def update(self, status: Mapping[str, Any]) -> list[Bar]:
        """Return the bars for this status. Call this with every status, in order."""
        left: dict[str, int] = {}
        short = status["short_shards"] - status["lost_shards"] - starting_shards(status)
        if short > 0:
            left["re-replicating (shards)"] = short
        for node in status["nodes"]:
            if node["draining"]:
                left[f"draining {node['name']} (replicas)"] = node["primaries"] + node["backups"]
        if status["moving"]["shards"] and not status["draining"] and not status["short_shards"]:
            left |= _joining_nodes(status)  # during a drain or repair, any node can look new
        self._totals = {label: max(count, self._totals.get(label, 0)) for label, count in left.items()}
        bars = [Bar(label, self._totals[label] - count, self._totals[label]) for label, count in left.items()]
        return [*bars, *self._backfill_bar(status["moving"])]

    def _backfill_bar(self, moving: Mapping[str, int]) -> list[Bar]:
        """Return one bar for all backfills in progress, based on the entries sent and the entries left to send."""
        if not moving["shards"]:
            self._sent_before = moving["fill_keys"]
            return []
        sent = max(0, moving["fill_keys"] - self._sent_before)  # the total drops when a sending node leaves
        return [Bar(f"backfilling {counted(moving['shards'], 'shard')} (keys)", sent, sent + moving["left_keys"])]


def _joining_nodes(status: Mapping[str, Any]) -> dict[str, int]:
    """Return, by bar label, the missing replicas of nodes that are far below their share and so appear to be new."""
    share = target_copies(status)
    left = {}
    for node in status["nodes"]:
        lacking = round(share.get(node["name"], 0) - node["primaries"] - node["backups"])
        if lacking > share.get(node["name"], 0) / 10:
            left[f"adding {node['name']} (replicas)"] = lacking
    return left
