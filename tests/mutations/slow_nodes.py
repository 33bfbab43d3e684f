"""Mutations that make the manager mistake a slow node for a failed one, or a failed one for a slow one (SAFETY 31)."""

from __future__ import annotations

from math import inf

from tests.mutations.registry import mutation
from tests.simulator.patch import Patch
from zkv.core.manager import pace
from zkv.core.manager.membership import delays
from zkv.core.manager.membership.client_reports import ClientReports
from zkv.core.manager.membership.delays import RecentDelays
from zkv.core.manager.membership.failure_detector import FailureDetector
from zkv.core.manager.membership.peer_reports import PeerReports
from zkv.core.manager.state.election import Election
from zkv.core.node.cluster.working_notices import WorkingNotices


@mutation
def rule_31_silence_has_no_margin(patch: Patch) -> None:
    """The manager marks a node down after `dead_ms`, however slow its machine has been."""
    patch.set(FailureDetector, "counted_silence_ms", FailureDetector.silence_ms)


@mutation
def rule_31_peer_reports_have_no_margin(patch: Patch) -> None:
    """The reports of peers count after `dead_ms`, however slow the machines have been."""
    patch.set(PeerReports, "_age_ms", lambda self, reporter, boot, report, awake_ms: awake_ms - report.since_ms)


@mutation
def rule_31_client_reports_have_no_margin(patch: Patch) -> None:
    """The reports of clients count after `dead_ms`, however slow the node's machine has been."""
    patch.set(
        ClientReports, "_has_persisted", lambda self, boot, report: report.last_ms - report.since_ms >= self._min_age_ms
    )


@mutation
def rule_31_takeover_has_no_margin(patch: Patch) -> None:
    """A standby replaces a leader whose renewals are merely slow."""
    patch.set(Election, "_margin_ms", lambda self, now_ms: 0.0)


@mutation
def rule_31_single_delay_counts(patch: Patch) -> None:
    """One pause of a node delays the next failover."""
    patch.set(RecentDelays, "_previous_ms", lambda self, boot, began_ms: inf)


@mutation
def rule_31_outage_counts_as_delay(patch: Patch) -> None:
    """The outages of a node behind a flapping link delay the next failover."""
    patch.set(RecentDelays, "_was_outage", lambda self, host, delay_ms, now_ms: False)


@mutation
def rule_31_margin_is_unbounded(patch: Patch) -> None:
    """The timeout grows with the delays without a limit."""
    patch.set(delays, "LIMIT_FACTOR", inf)


@mutation
def rule_31_margin_never_fades(patch: Patch) -> None:
    """Failovers stay slow after the machine has become quiet."""
    patch.set(delays, "HALF_LIFE_MS", inf)


@mutation
def rule_31_long_step_is_silent(patch: Patch) -> None:
    """A node sends nothing during a long step."""
    patch.set(WorkingNotices, "is_due", lambda self, now_ms: False)


@mutation
def rule_31_peers_report_a_long_step(patch: Patch) -> None:
    """The time of a long step counts towards the reports of the node's peers."""
    patch.set(PeerReports, "postpone", lambda self, boot, busy_ms: None)


@mutation
def rule_31_clients_report_a_long_step(patch: Patch) -> None:
    """The time of a long step counts towards the reports of clients."""
    patch.set(ClientReports, "postpone", lambda self, boot, busy_ms: None)


@mutation
def rule_31_endless_step_counts_as_work(patch: Patch) -> None:
    """A node whose loop never ends a step keeps its shards for ever."""
    patch.set(WorkingNotices, "_is_stuck", lambda self, cpu_ms: False)


@mutation
def rule_31_periodic_work_never_slows_down(patch: Patch) -> None:
    """Heartbeats and lease renewals keep their usual intervals on an overloaded machine."""
    patch.set(pace, "SLOWDOWN", 1)


@mutation
def rule_31_one_late_beacon_slows_down(patch: Patch) -> None:
    """One pause of the manager delays the next failover."""
    patch.set(pace, "LATE_BEACONS", 1)


@mutation
def rule_31_slowdown_never_ends(patch: Patch) -> None:
    """Failovers stay slow after the machine has become quiet."""
    patch.set(pace.Pace, "slowdown", lambda self, settings: pace.SLOWDOWN if self._calm_since_ms else 1)


@mutation
def rule_31_slowdown_counts_as_silence(patch: Patch) -> None:
    """The awake clock keeps its rate while the nodes send fewer heartbeats."""
    patch.set(FailureDetector, "_awake_gap_ms", lambda self, now_ms: now_ms - self._now_ms)
