"""Keep the reports of backup processes, and describe them in the status.

The reports are part of the stored state, and the manager computes the age of a backup itself. The age therefore keeps
growing if the backup process has died, also across a restart or a failover of the manager. It is measured in cluster
time, which does not follow the jumps of a wall clock (SAFETY 28).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Any, Final

from zkv.core.backups import INCREMENT_SUFFIX, BackupReport
from zkv.core.manager.effects import StoredBackup
from zkv.core.manager.event_log import EventLog

SCHEDULES_KEPT: Final = 16
"""Maximum number of schedules. A further one replaces the one that has been silent for longest."""
STORE_EVERY_MS: Final = 30_000
"""A schedule with a shorter interval has only one good backup in each such period stored. It is less than the grace."""
MIN_GRACE_S: Final = 60.0
GRACE_FRACTION: Final = 0.25
"""The part of the interval by which a backup may be late before it is overdue, if that exceeds `MIN_GRACE_S`."""


class BackupReports:
    """The last report of each schedule."""

    def __init__(self, stored: Iterable[StoredBackup], log: EventLog) -> None:
        self._log = log
        self._by_name = {entry.report.name: entry for entry in stored}
        """In the order of their last reports."""
        self._has_changed = False

    @property
    def stored(self) -> tuple[StoredBackup, ...]:
        """The reports, as they are stored."""
        return tuple(self._by_name.values())

    def take_changed(self) -> tuple[StoredBackup, ...] | None:
        """Return the reports if they have changed since the last call. The caller must store them."""
        has_changed = self._has_changed
        self._has_changed = False
        return self.stored if has_changed else None

    def record(self, report: BackupReport, cluster_ms: int) -> None:
        """Record a report that arrives at `cluster_ms`. Repeating it changes nothing."""
        known = self._by_name.pop(report.name, None)
        if known is None or known.report.directory != report.directory:
            known = StoredBackup(BackupReport(report.name, report.directory, None), cluster_ms)
            self._has_changed = True
        old = known.report
        if report.good is None:  # the process has just started, or cannot read the directory
            report = old._replace(every_s=report.every_s, error=report.error or old.error)
        elif old.good and report.good.file.endswith(INCREMENT_SUFFIX):
            # The next backup may be a full dump again, and must be allowed the time that the last one took.
            duration_s = max(report.good.duration_s, old.good.duration_s)
            report = report._replace(good=report.good._replace(duration_s=duration_s))
        self._by_name[report.name] = known._replace(report=report)
        if len(self._by_name) > SCHEDULES_KEPT:
            del self._by_name[next(iter(self._by_name))]
        if report != old and not _is_routine(old, report):
            self._has_changed = True
            self._log_change(old, report)

    def _log_change(self, old: BackupReport, new: BackupReport) -> None:
        """Log what is new to an operator. An event for every good backup could displace all other events."""
        directory = new.directory
        if new.error and new.error != old.error:
            self._log.add("backup_failed", f"a backup to {directory} failed: {new.error}", directory=directory)
        elif new.good and _is_working(new) and not _is_working(old):
            text = f"backups to {directory} work: {new.good.file} is verified"
            self._log.add("backup", text, directory=directory, file=new.good.file)
        if new.newest_protected > old.newest_protected:  # the names sort by age
            backup = f"{new.newest_protected} in {directory}"
            text = f"the cluster has lost data or shrunk since the backup {backup}, which is now protected"
            self._log.add("backup", text, directory=directory, file=new.newest_protected)

    def forget(self, name: str | None) -> list[str]:
        """Forget one schedule, or all if `name` is None, and return their directories."""
        names = [known for known in self._by_name if name in (None, known)]
        directories = [self._by_name.pop(known).report.directory for known in names]
        for directory in directories:
            self._has_changed = True
            self._log.add("backup", f"backups to {directory} are no longer expected", directory=directory)
        return directories

    def status(self, cluster_ms: int) -> list[dict[str, Any]]:
        """Return the field "backups" of STATUS."""
        return [_describe(self._by_name[name], cluster_ms) for name in sorted(self._by_name)]


def _is_working(report: BackupReport) -> bool:
    """Return whether a schedule has a good backup, and its last attempt has not failed."""
    return report.good is not None and not report.error


def _is_routine(old: BackupReport, new: BackupReport) -> bool:
    """Return whether a report only names the next good backup, so soon after the last that it need not be stored."""
    if old.good is None or new.good is None or new._replace(good=old.good) != old:
        return False
    is_frequent = 1000 * (new.every_s or inf) < STORE_EVERY_MS
    return is_frequent and new.good.started_ms // STORE_EVERY_MS == old.good.started_ms // STORE_EVERY_MS


def _describe(entry: StoredBackup, cluster_ms: int) -> dict[str, Any]:
    report = entry.report
    good = entry.report.good
    since_ms = good.started_ms if good else entry.since_ms
    waited_s = max(0, cluster_ms - since_ms) / 1000
    duration_s = good.duration_s if good else None
    return {
        "name": report.name,
        "directory": report.directory,
        "every_s": report.every_s,
        "age_s": waited_s if good else None,
        "file": good.file if good else None,
        "keys": good.keys if good else None,
        "bytes": good.bytes if good else None,
        "error": report.error or None,
        "overdue": report.every_s is not None and waited_s > _allowed_age_s(report.every_s, duration_s),
        "protected": report.protected,
        "newest_protected": report.newest_protected or None,
        "foreign": report.foreign,
    }


def _allowed_age_s(every_s: float, duration_s: float | None) -> float:
    """Return the age that the last good backup may reach while the next one is written."""
    return every_s + max(MIN_GRACE_S, GRACE_FRACTION * every_s) + 2 * (duration_s or 0)
