"""Resolve partitions between nodes that the manager itself can still hear (SAFETY 32).

A node that its peers cannot reach blocks all writes to the shards that it shares with them, even though its heartbeats
reach the manager. The peers report it with each heartbeat. A report counts only after it has persisted without a gap
for `dead_ms` and the larger margin of the two nodes (SAFETY 31).

- A node that is reported by a majority of the live nodes that share shards with it, and by at least two, is *isolated*.
  It counts as down until it has not been reported for a while.
- If only two nodes cannot reach each other, they are *separated*: each leaves the shards of which the other is primary.

Before it separates a pair, the manager waits for more recent reports that could still form a majority. Otherwise the
first reporter could be dropped instead of the faulty node. The manager also waits while one of the two is silent,
because that node is partitioned and `failure_detector` will deal with it (a new node may be allowed more time).
Separating the two first would leave some shards with only the silent node.

A separated pair shares no shards for a period that grows each time the link flaps. Times are on the failure detector's
awake clock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from zkv.core.manager.membership.flap_damping import FlapDamping
from zkv.core.settings import ClusterSettings

READMIT_MS = 3000.0
"""Time without reports from live nodes after which an isolated node is readmitted. Flapping increases it."""

MAJORITY_WAIT_FACTOR = 2
"""The separation of a pair waits for a majority for at most this multiple of `dead_ms`."""


class _Report(NamedTuple):
    since_ms: float
    last_ms: float


class PeerDecisions(NamedTuple):
    """The decisions of one step."""

    isolated: list[int]
    """Nodes that have just become isolated."""
    readmitted: list[int]
    """Nodes that are no longer isolated."""
    pairs: list[tuple[int, int]]
    """Pairs (reporter, unreachable node) that must be separated."""


class PeerReports:
    """The current peer reports, and the isolations and separations that result from them."""

    def __init__(self, settings: ClusterSettings, margin_of: Callable[[int], float]) -> None:
        self._margin_of = margin_of
        self.set_timers(settings)
        self._reports: dict[int, dict[int, _Report]] = {}
        """Reports by reporter, then by unreachable node."""
        self._isolated: dict[int, float] = {}
        """By isolated node, when it was last reported."""
        self._isolation_damping: FlapDamping[int] = FlapDamping(READMIT_MS)
        self._separated: dict[tuple[int, int], float] = {}
        """By separated pair, lower boot id first, when its nodes last could not reach each other."""
        self._pair_damping: FlapDamping[tuple[int, int]] = FlapDamping(READMIT_MS)

    def set_timers(self, settings: ClusterSettings) -> None:
        """Judge reports by the timers in `settings`."""
        self._min_age_ms = float(settings.dead_ms)
        self._gap_ms = float(settings.suspect_ms)

    def __bool__(self) -> bool:
        return bool(self._reports or self._isolated)

    def separated_pairs(self, awake_ms: float) -> set[tuple[int, int]]:
        """Return the pairs of nodes, lower boot id first, that should currently share no shard."""
        self._separated = {
            pair: last
            for pair, last in self._separated.items()
            if awake_ms - last < self._pair_damping.penalty_ms(pair)
        }
        return set(self._separated)

    def report(self, reporter: int, unreachable: Collection[int], awake_ms: float) -> None:
        """Record that `reporter` cannot reach the nodes in `unreachable`, and can reach all others."""
        before = self._reports.get(reporter, {})
        now = {}
        for boot in unreachable:
            if boot == reporter:
                continue
            old = before.get(boot)
            if old is not None and self._is_current(reporter, old, awake_ms):
                now[boot] = _Report(old.since_ms, awake_ms)  # it has persisted without a gap
            else:
                now[boot] = _Report(awake_ms, awake_ms)
        if now:
            self._reports[reporter] = now
        else:
            self._reports.pop(reporter, None)

    def postpone(self, boot: int, busy_ms: float) -> None:
        """Make the reports about `boot` younger by a time in which it was too busy to reply."""
        for unreachable in self._reports.values():
            if boot in unreachable:
                since_ms, last_ms = unreachable[boot]
                unreachable[boot] = _Report(min(since_ms + busy_ms, last_ms), last_ms)

    def forget(self, boot: int) -> None:
        """Discard all reports by or about `boot`."""
        self._reports.pop(boot, None)
        self._isolated.pop(boot, None)
        self._isolation_damping.forget(boot)
        for pair in [pair for pair in self._separated if boot in pair]:
            del self._separated[pair]
            self._pair_damping.forget(pair)
        for unreachable in self._reports.values():
            unreachable.pop(boot, None)

    def is_reported(self, boot: int, live: AbstractSet[int], awake_ms: float) -> bool:
        """Return whether a live node currently cannot reach `boot`."""
        return any(boot in self._current_reports(reporter, awake_ms) for reporter in live)

    def is_isolated(self, boot: int) -> bool:
        """Return whether `boot` counts as down because its peers could not reach it."""
        return boot in self._isolated

    def evaluate(
        self,
        live: Collection[int],
        responsive: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
    ) -> PeerDecisions:
        """Decide which nodes to isolate, readmit or separate.

        `live` holds the nodes that are up with fresh heartbeats. `responsive` holds those that have actually sent a
        frame recently, and are not merely new. `neighbours` gives the nodes that share a shard with each node.

        The reports of an isolated node do not count, so that two halves of a cluster do not expel each other.
        """
        for reporter in list(self._reports):
            if not self._current_reports(reporter, awake_ms):
                del self._reports[reporter]
        self._isolation_damping.prune(awake_ms)
        self._pair_damping.prune(awake_ms)
        voters = {boot for boot in live if boot not in self._isolated}
        readmitted = self._readmit(voters, awake_ms)
        found: list[int] = []
        while worst := self._most_reported(voters, neighbours, awake_ms):
            found.append(worst)
            self._isolated[worst] = awake_ms
            self._isolation_damping.record_failure(worst, awake_ms)
            voters.discard(worst)
        return PeerDecisions(found, readmitted, self._pairs_to_separate(voters, responsive, neighbours, awake_ms))

    def _readmit(self, voters: AbstractSet[int], awake_ms: float) -> list[int]:
        for boot in self._isolated:
            if self.is_reported(boot, voters, awake_ms):
                self._isolated[boot] = awake_ms
        readmitted = [
            b for b, last in self._isolated.items() if awake_ms - last >= self._isolation_damping.penalty_ms(b)
        ]
        for boot in readmitted:
            del self._isolated[boot]
        return readmitted

    def _pairs_to_separate(
        self,
        voters: AbstractSet[int],
        responsive: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
    ) -> list[tuple[int, int]]:
        pairs = []
        heard = voters & responsive
        for reporter in sorted(heard):
            for boot, report in self._current_reports(reporter, awake_ms).items():
                age_ms = self._age_ms(reporter, boot, report, awake_ms)
                if boot not in heard or age_ms < self._min_age_ms:
                    continue
                may_wait = age_ms < MAJORITY_WAIT_FACTOR * self._min_age_ms
                pending = any(
                    self._majority(suspect, voters, neighbours, awake_ms, 0.0) for suspect in (reporter, boot)
                )
                if not (may_wait and pending):
                    pairs.append((reporter, boot))
        for first, other in pairs:
            pair = (min(first, other), max(first, other))
            if pair not in self.separated_pairs(awake_ms):
                self._pair_damping.record_failure(pair, awake_ms)
            self._separated[pair] = awake_ms
        return pairs

    def _current_reports(self, reporter: int, awake_ms: float) -> dict[int, _Report]:
        """Return the reports that `reporter` has repeated recently."""
        unreachable = self._reports.get(reporter, {})
        return {boot: entry for boot, entry in unreachable.items() if self._is_current(reporter, entry, awake_ms)}

    def _is_current(self, reporter: int, report: _Report, awake_ms: float) -> bool:
        return awake_ms - report.last_ms < self._gap_ms + self._margin_of(reporter)

    def _age_ms(self, reporter: int, boot: int, report: _Report, awake_ms: float) -> float:
        """Return for how long a report has persisted beyond the margins of its two nodes."""
        margin_ms = max(self._margin_of(reporter), self._margin_of(boot))
        return max(0.0, awake_ms - report.since_ms - margin_ms)

    def _majority(
        self,
        boot: int,
        voters: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
        age_ms: float,
    ) -> int:
        """Return how many live neighbours have reported `boot` for at least `age_ms`, or 0 unless they are a majority
        of at least two.
        """
        peers = neighbours.get(boot, frozenset()) & voters
        reporters = 0
        for peer in peers:
            entry = self._current_reports(peer, awake_ms).get(boot)
            if entry is not None and self._age_ms(peer, boot, entry, awake_ms) >= age_ms:
                reporters += 1
        return reporters if reporters >= 2 and 2 * reporters > len(peers) else 0

    def _most_reported(
        self, voters: AbstractSet[int], neighbours: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> int | None:
        votes = {b: self._majority(b, voters, neighbours, awake_ms, self._min_age_ms) for b in voters}
        worst = max(sorted(voters), key=lambda boot: votes[boot], default=None)
        return worst if worst is not None and votes[worst] else None
