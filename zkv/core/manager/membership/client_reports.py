"""Detect nodes that clients cannot reach although the manager and their peers can (SAFETY 32).

Such a node is useless as a primary. It keeps its copies, because its peers can still replicate to it, but it is
*excluded* from being primary: in-sync backups take over its shards, which moves no data. It is readmitted after a
period without reports, which grows each time the node flaps.

The fault may be on the client's side, so a report counts only after it has persisted without a gap for `dead_ms` and
the node's margin (SAFETY 31). A client that cannot reach more than half of the nodes is ignored. At most half of the
nodes are excluded, and never all in-sync replicas of a shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from zkv.core.manager.membership.flap_damping import FlapDamping
from zkv.core.settings import ClusterSettings

EXCLUSION_MS: Final = 5000.0
"""Time without reports after which an excluded node may be primary again. Flapping increases it."""
CLIENT_LIMIT: Final = 4096
"""Maximum number of reporting clients that are tracked; further ones are ignored."""


class _Report(NamedTuple):
    since_ms: float
    last_ms: float


class ClientReports:
    """The current client reports, and the nodes excluded because of them. Times are on the failure detector's awake
    clock.
    """

    def __init__(self, settings: ClusterSettings, margin_of: Callable[[int], float]) -> None:
        self._margin_of = margin_of
        self.set_timers(settings)
        self._reports: dict[int, dict[int, _Report]] = {}
        """Reports by client, then by unreachable node."""
        self.excluded: dict[int, float] = {}
        """By excluded node, when it was last reported."""
        self.persistent: frozenset[int] = frozenset()
        """Nodes with a report that has persisted long enough, even if the reporting client is ignored."""
        self._damping: FlapDamping[int] = FlapDamping(EXCLUSION_MS)

    def set_timers(self, settings: ClusterSettings) -> None:
        """Judge reports by the timers in `settings`."""
        self._min_age_ms = float(settings.dead_ms)
        self._gap_ms = float(settings.dead_ms)

    def __bool__(self) -> bool:
        return bool(self._reports or self.excluded)

    def report(self, client: int, nodes: Collection[int], awake_ms: float) -> None:
        """Record that `client` cannot reach the members `nodes`. The client repeats the report while the problem
        lasts.
        """
        if client not in self._reports and len(self._reports) >= CLIENT_LIMIT:
            return
        before = self._reports.pop(client, {})
        now = {}
        for boot in nodes:
            old = before.get(boot)
            if old is not None and awake_ms - old.last_ms < self._gap_ms:
                now[boot] = _Report(old.since_ms, awake_ms)  # it has persisted without a gap
            else:
                now[boot] = _Report(awake_ms, awake_ms)
        if now:
            self._reports[client] = now

    def postpone(self, boot: int, busy_ms: float) -> None:
        """Make the reports about `boot` younger by a time in which it was too busy to reply."""
        for nodes in self._reports.values():
            if boot in nodes:
                since_ms, last_ms = nodes[boot]
                nodes[boot] = _Report(min(since_ms + busy_ms, last_ms), last_ms)

    def forget(self, boot: int) -> None:
        """Discard all reports about `boot`."""
        self.excluded.pop(boot, None)
        self._damping.forget(boot)
        for nodes in self._reports.values():
            nodes.pop(boot, None)

    def evaluate(
        self, up: AbstractSet[int], leaves_a_primary: Callable[[AbstractSet[int]], bool], awake_ms: float
    ) -> tuple[list[int], list[int]]:
        """Return the nodes that are newly excluded and those that are readmitted.

        `up` holds the nodes that are up. `leaves_a_primary(excluded)` says whether every shard has an in-sync replica
        outside `excluded`.
        """
        reported, confirmed = self._unreachable(up, awake_ms)
        for boot in reported & self.excluded.keys():
            self.excluded[boot] = awake_ms
        readmitted = [b for b, last in self.excluded.items() if awake_ms - last >= self._damping.penalty_ms(b)]
        for boot in readmitted:
            del self.excluded[boot]
        found = []
        for boot in sorted(confirmed - self.excluded.keys()):
            excluded = {*self.excluded, boot}
            if 2 * len(excluded & up) <= len(up) and leaves_a_primary(excluded):
                found.append(boot)
                self.excluded[boot] = awake_ms
                self._damping.record_failure(boot, awake_ms)
        self._damping.prune(awake_ms)
        return found, readmitted

    def _unreachable(self, up: AbstractSet[int], awake_ms: float) -> tuple[set[int], set[int]]:
        """Return the nodes that credible clients currently report, and those among them whose reports have
        persisted.
        """
        reported: set[int] = set()
        confirmed: set[int] = set()
        persistent: set[int] = set()
        for client, nodes in list(self._reports.items()):
            current = {b: c for b, c in nodes.items() if b in up and awake_ms - c.last_ms < self._gap_ms}
            if not current:
                del self._reports[client]
                continue
            old = {boot for boot, report in current.items() if self._has_persisted(boot, report)}
            persistent |= old
            if 2 * len(current) <= len(up):
                reported.update(current)
                confirmed |= old
        self.persistent = frozenset(persistent)
        return reported, confirmed

    def _has_persisted(self, boot: int, report: _Report) -> bool:
        return report.last_ms - report.since_ms >= self._min_age_ms + self._margin_of(boot)
