"""Record what primaries report about their shards: activations, finished backfills and exhausted version counters.

An activation or a backfill counts only if the shard's current primary reports it for the current epoch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping

from zkv.core.protocol.messages import Active, Filled
from zkv.core.shardmap import Delta, Shard, ShardMap


def _is_current_backfill(shard: Shard, epoch: int, primary: int, learner: int) -> bool:
    """Return whether a report of a backfill describes the shard's present entry (SAFETY 22)."""
    return shard.epoch == epoch and shard.primary == primary and learner in shard.learners


class PrimaryReports:
    """The reports that apply to the current map."""

    def __init__(self, map: ShardMap, backfilled: Mapping[int, frozenset[int]], *, adopted: bool) -> None:
        """Resume with the stored `backfilled` learners. `adopted` says whether `map` was obtained from a member."""
        self.active = [0] * len(map.shards)
        """By shard, the newest epoch that its primary has reported as active.

        This is not stored, because nodes repeat their reports to a new manager. Until they have, wait lists are longer
        than necessary, which is safe.
        """
        known = {number: set(boots) for number, boots in backfilled.items()}
        self.backfilled: defaultdict[int, set[int]] = defaultdict(set, known)
        """By shard, the learners reported as backfilled in its current epoch (SAFETY 22).

        A report is durable before it is acknowledged, because a reset may depend on it (SAFETY 33).
        """
        self.exhausted: set[int] = set()
        """Primaries that have asked for new epochs because their version counters are nearly used up."""
        self._unstored: defaultdict[int, set[int]] = defaultdict(set)
        """The additions to `backfilled` in this step."""
        learners = {number: set(shard.learners) for number, shard in enumerate(map.shards) if shard.learners}
        self._unknown = learners if adopted else {}
        """By shard, the learners of an adopted map. Only a previous manager knew whether they are backfilled."""

    @property
    def maybe_backfilled(self) -> Mapping[int, set[int]]:
        """By shard, the learners that may have all of its data. A reset must not overlook them (SAFETY 33)."""
        if not self._unknown:
            return self.backfilled
        merged = {number: boots | self.backfilled.get(number, set()) for number, boots in self._unknown.items()}
        return {**self.backfilled, **merged}

    def record_active(self, map: ShardMap, boot: int, report: Active) -> list[int]:
        """Record the epochs in which `boot` serves its shards, and return the shards for which the report counts.

        Once a shard is active, no node can hold a lease from an earlier epoch (SAFETY 15).
        """
        shards = map.shards
        served = []
        for number, epoch in zip(*report, strict=True):
            if number < len(shards) and shards[number].epoch == epoch and shards[number].primary == boot:
                self.active[number] = epoch
                served.append(number)
        return served

    def record_backfilled(self, map: ShardMap, boot: int, report: Filled) -> None:
        """Record that `boot` has finished backfilling a learner (SAFETY 22)."""
        learner = report.learner
        shards = map.shards
        for number, epoch in zip(report.shards, report.epochs, strict=True):
            if number >= len(shards):
                continue
            if not _is_current_backfill(shards[number], epoch, boot, learner):
                continue
            if learner not in self.backfilled[number]:
                self.backfilled[number].add(learner)
                self._unstored[number].add(learner)

    def take_unstored(self, changed: Container[int]) -> dict[int, frozenset[int]]:
        """Return the backfills recorded since the last call, except those of the shards in `changed`."""
        unstored = {number: frozenset(boots) for number, boots in self._unstored.items() if number not in changed}
        self._unstored.clear()
        return unstored

    def on_delta(self, delta: Delta, map: ShardMap) -> None:
        """Discard the backfills that the new epochs in `delta` invalidate. `map` is the map after the change."""
        if not delta.base:
            self.active = [0] * len(map.shards)
        for number in delta.shards:
            self.backfilled.pop(number, None)
            self._unknown.pop(number, None)
