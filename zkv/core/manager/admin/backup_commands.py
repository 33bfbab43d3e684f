"""The commands with which backup processes report to the manager. Both may be repeated."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from zkv.core.backups import BackupReport
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.protocol import wire


def _report(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Record a report, unless it is about another cluster that had this address. Return the id of this cluster.

    "cluster" is 0 if the process does not know it yet.
    """
    report = BackupReport.from_wire(args)
    cluster = wire.number(args["cluster"])
    if cluster in (0, state.map.cluster):
        state.admin.backups.record(report, state.estimate_cluster_ms())
    return {"cluster": state.map.cluster}


def _forget(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Stop expecting the backups of the schedule "name", or of all schedules."""
    name = args.get("name")
    return {"forgotten": state.admin.backups.forget(None if name is None else wire.text(name))}


BACKUP_VERBS: Final[Mapping[str, Callable[[ClusterState, Mapping[str, Any]], dict[str, Any]]]] = {
    "report-backup": _report,
    "forget-backups": _forget,
}
