"""Decides about nodes that cannot reach each other, though the manager hears them all (SAFETY 32).

A node that its peers cannot reach holds up all writes that it shares with them, though its heartbeats arrive here. The
peers report it with each heartbeat. An accusation counts only after it has lasted for `dead_ms` without a gap.

- A node accused by most live nodes that share shards with it, and by at least two, is *isolated*: it counts as down
  until nobody has accused it for a while.
- If only two nodes cannot reach each other, the backup leaves the shards of which the other is primary.

Before a pair is separated the manager waits for younger accusations that could still make a majority. Otherwise the
first accuser whose accusation counts could be dropped instead of the accused. It also waits while one of the two is
silent: that node is cut off, and `detector` judges its silence (a new node may be allowed more). If the two were
separated first, shards would be left to the silent node alone.

A separated pair shares no shards for a while, which is longer at each relapse. Times are on the detector's awake clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from zkv.core.manager.membership.flap_damping import FlapDamping
from zkv.core.settings import ClusterSettings

READMIT_MS = 3000.0
"""An isolated node is taken back after this long without accusations by live nodes. Relapses make it longer."""

MAJORITY_WAIT_FACTOR = 2
"""A pair waits for a majority for at most this many times `dead_ms`."""


class _Report(NamedTuple):
    since_ms: float
    last_ms: float


class PeerDecisions(NamedTuple):
    """The decisions of one step."""

    isolated: list[int]
    """Nodes that have just become isolated."""
    readmitted: list[int]
    """No longer isolated."""
    pairs: list[tuple[int, int]]
    """(accuser, accused) that must be separated."""


class PeerReports:
    """Who accuses whom, for how long, and what follows from it."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._min_age_ms = float(settings.dead_ms)
        self._gap_ms = float(settings.suspect_ms)
        self._reports: dict[int, dict[int, _Report]] = {}
        """accuser -> accused -> since when."""
        self._isolated: dict[int, float] = {}
        """Isolated node -> when it was last accused."""
        self._isolation_damping: FlapDamping[int] = FlapDamping(READMIT_MS)
        self._separated: dict[tuple[int, int], float] = {}
        """Separated pair, the lower boot first -> when they last could not reach each other."""
        self._pair_damping: FlapDamping[tuple[int, int]] = FlapDamping(READMIT_MS)

    def __bool__(self) -> bool:
        return bool(self._reports or self._isolated)

    def separated_pairs(self, awake_ms: float) -> set[tuple[int, int]]:
        """Pairs of nodes, the lower boot first, that should share no shard for now."""
        self._separated = {
            pair: last
            for pair, last in self._separated.items()
            if awake_ms - last < self._pair_damping.penalty_ms(pair)
        }
        return set(self._separated)

    def report(self, reporter: int, unreachable: Collection[int], awake_ms: float) -> None:
        """Note that `accuser` cannot reach `accused`, and can reach the others."""
        before = self._reports.get(reporter, {})
        now = {}
        for boot in unreachable:
            if boot == reporter:
                continue
            old = before.get(boot)
            persistent = old is not None and awake_ms - old.last_ms < self._gap_ms
            now[boot] = _Report(old.since_ms if old is not None and persistent else awake_ms, awake_ms)
        if now:
            self._reports[reporter] = now
        else:
            self._reports.pop(reporter, None)

    def forget(self, boot: int) -> None:
        """Drop all accusations by or about `boot`."""
        self._reports.pop(boot, None)
        self._isolated.pop(boot, None)
        self._isolation_damping.forget(boot)
        for pair in [pair for pair in self._separated if boot in pair]:
            del self._separated[pair]
            self._pair_damping.forget(pair)
        for unreachable in self._reports.values():
            unreachable.pop(boot, None)

    def is_reported(self, boot: int, live: AbstractSet[int], awake_ms: float) -> bool:
        """Whether a live node cannot reach `boot` at present."""
        return any(boot in self._current_reports(reporter, awake_ms) for reporter in live)

    def is_isolated(self, boot: int) -> bool:
        """Whether `boot` counts as down because its peers could not reach it."""
        return boot in self._isolated

    def evaluate(
        self,
        live: Collection[int],
        responsive: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
    ) -> PeerDecisions:
        """Decide what follows from the accusations now.

        `live`: the nodes that are up with fresh heartbeats; `speaking`: those that have sent something lately, so not
        those that are only new; `neighbours`: node -> nodes that share a shard with it. An isolated node no longer
        counts as an accuser, so that two halves of a cluster do not expel each other.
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
                if boot not in heard or awake_ms - report.since_ms < self._min_age_ms:
                    continue
                may_wait = awake_ms - report.since_ms < MAJORITY_WAIT_FACTOR * self._min_age_ms
                pending = any(self._majority(one, voters, neighbours, awake_ms, 0.0) for one in (reporter, boot))
                if not (may_wait and pending):
                    pairs.append((reporter, boot))
        for one, other in pairs:
            pair = (min(one, other), max(one, other))
            if pair not in self.separated_pairs(awake_ms):
                self._pair_damping.record_failure(pair, awake_ms)
            self._separated[pair] = awake_ms
        return pairs

    def _current_reports(self, reporter: int, awake_ms: float) -> dict[int, _Report]:
        """The accusations of `accuser` that were repeated lately."""
        unreachable = self._reports.get(reporter, {})
        return {boot: entry for boot, entry in unreachable.items() if awake_ms - entry.last_ms < self._gap_ms}

    def _majority(
        self,
        boot: int,
        voters: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
        age_ms: float,
    ) -> int:
        """How many live neighbours have accused `boot` for at least `age_ms`; 0 unless they are two or more and a
        majority."""
        peers = neighbours.get(boot, frozenset()) & voters
        reporters = 0
        for peer in peers:
            entry = self._current_reports(peer, awake_ms).get(boot)
            reporters += entry is not None and awake_ms - entry.since_ms >= age_ms
        return reporters if reporters >= 2 and 2 * reporters > len(peers) else 0

    def _most_reported(
        self, voters: AbstractSet[int], neighbours: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> int | None:
        votes = {b: self._majority(b, voters, neighbours, awake_ms, self._min_age_ms) for b in voters}
        worst = max(sorted(voters), key=lambda boot: votes[boot], default=None)
        return worst if worst is not None and votes[worst] else None
