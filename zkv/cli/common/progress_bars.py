"""Computes the progress bars of `zkv-admin status --watch` from one status after the other.

The manager's status says how much is left to do, but not how much there was at the beginning. So the most that was seen
is remembered here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from zkv.text.cluster import target_copies
from zkv.text.render import counted


class Bar(NamedTuple):
    """One bar."""

    label: str
    done: int
    total: int


class ProgressTracker:
    """The bars for one cluster that is being watched."""

    def __init__(self) -> None:
        self._totals: dict[str, int] = {}
        """label -> the most that has been left to do since this bar appeared."""
        self._sent_before = 0

    def update(self, status: Mapping[str, Any]) -> list[Bar]:
        """Return the bars for this status. To be called with every status."""
        left: dict[str, int] = {}
        if status["short_shards"] > status["lost_shards"]:
            left["missing copies made (shards)"] = status["short_shards"] - status["lost_shards"]
        for node in status["nodes"]:
            if node["draining"]:
                left[f"{node['name']} emptied (copies)"] = node["primaries"] + node["backups"]
        if status["moving"]["shards"] and not status["draining"] and not status["short_shards"]:
            left |= _joining_nodes(status)  # else nodes that replace the copies of others would look new, too
        self._totals = {label: max(count, self._totals.get(label, 0)) for label, count in left.items()}
        bars = [Bar(label, self._totals[label] - count, self._totals[label]) for label, count in left.items()]
        return [*bars, *self._backfill_bar(status["moving"])]

    def _backfill_bar(self, moving: Mapping[str, int]) -> list[Bar]:
        """A bar for all fills under way: the entries sent since they began, and those still to be sent."""
        if not moving["shards"]:
            self._sent_before = moving["fill_keys"]
            return []
        sent = max(0, moving["fill_keys"] - self._sent_before)  # less if a node that had sent some has left
        return [Bar(f"{counted(moving['shards'], 'shard')} filled (keys)", sent, sent + moving["left_keys"])]


def _joining_nodes(status: Mapping[str, Any]) -> dict[str, int]:
    """How many copies are missing at nodes that have much less than their share, and so seem to be new."""
    share = target_copies(status)
    left = {}
    for node in status["nodes"]:
        lacking = round(share.get(node["name"], 0) - node["primaries"] - node["backups"])
        if lacking > share.get(node["name"], 0) / 10:
            left[f"{node['name']} given its share (copies)"] = lacking
    return left
