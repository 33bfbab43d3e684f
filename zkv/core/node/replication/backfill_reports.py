"""Tell the manager which backfills are complete, until it has acknowledged that (SAFETY 22)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Final

from zkv.core.node.state import NodeState
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Filled

REPORT_LIMIT: Final = 8192
"""Maximum number of shards in one report."""
REPORT_MS: Final = 200.0
"""Interval at which reports are repeated until the manager has acknowledged them."""


class BackfillReports:
    """The reports of one primary that the manager has not acknowledged."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._epochs: dict[int, dict[int, int]] = defaultdict(dict)
        """Learner -> shard -> epoch."""
        self._sent_ms = -inf

    def add(self, learner: int, shards: Iterable[int]) -> None:
        """Queue the report that a learner has all of `shards` in their current epochs."""
        entries = self._state.map.shards
        self._epochs[learner].update((shard, entries[shard].epoch) for shard in sorted(shards))
        self._sent_ms = -inf  # makes the reports due at once

    def tick(self) -> float:
        """Send the reports if they are due. Return the time of the next tick."""
        if not self._epochs:
            return inf
        if self._state.now_ms - self._sent_ms >= REPORT_MS:
            self._sent_ms = self._state.now_ms
            for learner, reports in self._epochs.items():
                shards = list(islice(reports, REPORT_LIMIT))
                self._state.outbox.send(MANAGER, Filled(learner, shards, [reports[shard] for shard in shards]))
        return self._sent_ms + REPORT_MS

    def on_acked(self, learner: int, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Drop the reports that the manager has acknowledged."""
        reports = self._epochs.get(learner, {})
        for shard, epoch in zip(shards, epochs, strict=True):
            if reports.get(shard) == epoch:
                del reports[shard]
        if not reports:
            self._epochs.pop(learner, None)
        else:
            self._sent_ms = -inf  # the rest did not fit into one report

    def forget(self, shards: set[int]) -> None:
        """Drop the reports of `shards`, whose epochs have changed."""
        for learner, reports in list(self._epochs.items()):
            for shard in shards.intersection(reports):
                del reports[shard]
            if not reports:
                del self._epochs[learner]
