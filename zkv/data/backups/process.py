"""Makes the backups of one schedule, and reports their state to the manager.

Invariant: backups are removed only by the process that has just verified a newer one of the same schedule, and has held
the directory's lock since before it began that one. So a failed attempt removes nothing.

The next backup is due one interval after the start of the schedule's newest good one, whichever process wrote it.
Restarts therefore add no backups, and a second process of one schedule stands in for the first. Ages are measured in
cluster time and waits on the boot clock, so setting a wall clock neither delays a backup nor adds one.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from zkv.core.backups import TEXT_LIMIT, BackupReport, BackupSchedule, GoodBackup
from zkv.core.dates import is_notable
from zkv.core.text import one_line
from zkv.data.backups.directory import BackupDirectory, Written
from zkv.data.backups.file_names import Backup, schedule_id
from zkv.data.backups.history import History
from zkv.data.backups.naming import DefaultName
from zkv.data.backups.open_chain import OpenChain
from zkv.data.backups.retention import removable, scheduled
from zkv.data.backups.source import ClusterSource
from zkv.data.format import BadDump, Sink
from zkv.data.increments.links import Link
from zkv.errors import AccessDenied, ManagerUnreachable, ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.clock import now_s
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.text.dates import describe_saved_offset
from zkv.text.render import byte_count, counted

log = logging.getLogger("zkv.dump.backups.process")  # the name appears in JSON logs, where users may filter by it
log.addHandler(logging.NullHandler())  # a single backup prints its outcome instead of a log

REPORT_S: Final = 10.0
"""Interval at which the report is repeated, so that a manager that has lost its state learns of the schedule again."""
FIRST_RETRY_S: Final = 5.0
MAX_RETRY_S: Final = 600.0
"""The delay after a failure doubles up to this limit, or up to the interval if that is shorter."""
DISK_REST_FACTOR: Final = 10
"""After a failure of the disk, the delay may exceed the interval, up to so many times the duration of the attempt."""
GAP_S: Final = 1.0
GAP_FRACTION: Final = 0.25
"""Backups that outlast the interval leave the shorter of these gaps, in which primaries move and the lock is free."""
STANDBY_S: Final = 2.0
"""How much longer a process waits if another one wrote the last link. That one can go on without reading the chain."""
POLL_S: Final = 0.2
"""How long a report waits for a manager that is not listening."""
_MAKE_ROOM: Final = "make room, for example by deleting the oldest backups, and keep fewer with --backup-keep"
_ADVICE: Final = {
    errno.ENOENT: "create the directory again, or mount its disk",
    errno.ENOSPC: _MAKE_ROOM,
    errno.EDQUOT: _MAKE_ROOM,
    errno.EACCES: "let the account of the backup process write to it",
}


class BackupProcess:
    """The work of `zkv admin backup`. Each method that contacts the cluster may raise AccessDenied."""

    def __init__(
        self,
        schedule: BackupSchedule,
        name: str,
        find_manager: Callable[[], str],
        timeout_s: float,
        *,
        is_named: bool = False,
    ) -> None:
        """`name` identifies the schedule to the manager. `timeout_s` applies to each request and wait.

        `find_manager` returns the managers' endpoints, which may change while the process runs. `is_named` means that
        `name` is not a default, so that it also identifies the schedule in the directory.
        """
        self._schedule = schedule
        given_name = name if is_named else None
        self._id = "" if schedule.is_manual else schedule_id(given_name, schedule.every_s)
        self.watchdog = DiskWatchdog(log, f"the backups in {schedule.directory}", "backups wait for it")
        """Logs that the directory's disk hangs. A caller that has a log starts and closes it."""
        self._directory = BackupDirectory(schedule.directory, self.watchdog.background)
        self._chain = OpenChain(self._directory, self._every_s, log.warning)
        self._find_manager = find_manager
        self._timeout_s = timeout_s
        self._cluster = 0
        """The id of the cluster that `report` is about; 0 until it is known."""
        self.report = BackupReport(one_line(name), one_line(schedule.directory), schedule.every_s)
        self._default_name = None if is_named or schedule.every_s is None else DefaultName(self.report, self._files)
        self.removed: list[str] = []
        """The backups that the last attempt removed."""
        self.stored_bytes = 0
        """The size of the file that this process has last written."""
        self._checked: Backup | None = None
        """The newest backup that this process has written or read."""
        self._is_standby = False
        """Whether another process has written that backup."""
        self._due_s = 0.0
        self._retry_s = FIRST_RETRY_S
        self.report_trouble = ""
        """Why the manager did not get the last report, if it did not."""

    def run_once(self) -> None:
        """Make a backup now, and report it. `report.error` says whether that has failed."""
        self._send_report()  # a secret that is not a member's might dump only some namespaces, and is refused here
        if not self._attempt(only_if_due=False):
            self._fail(f"another process is still writing a backup to {self._directory.path}: try again later")
        self._send_report()

    def step(self) -> float:
        """Make a backup if one is due, and report. Return the seconds after which to call this again."""
        self._send_report()
        if now_s() >= self._due_s:
            if not self._attempt(only_if_due=True):
                self._due_s = now_s() + min(self._every_s, FIRST_RETRY_S)
            self._send_report()
        return max(0.0, min(REPORT_S, self._due_s - now_s()))

    @property
    def _every_s(self) -> float:
        return self._schedule.every_s or 0.0

    # --- one attempt --------------------------------------------------------------------------------------------------

    def _attempt(self, *, only_if_due: bool) -> bool:
        """Try to make a backup, and record the outcome. Return False if another process holds the directory."""
        self.removed = []
        lock_wait_s = 0.0 if only_if_due else self._timeout_s
        started_s = now_s()
        try:
            manager = self._find_manager()
            with AdminLink(manager, self._timeout_s) as link, self._directory.locked(lock_wait_s):
                source = ClusterSource(manager, link, self._timeout_s)
                self._set_cluster(source.cluster)
                started_s = now_s()
                if not (only_if_due and self._postpone(source.now.cluster_ms, started_s)):
                    had_failed = bool(self.report.error)
                    backup = self._add_backup(source, started_s)
                    # A day of points is too many to examine after each increment.
                    if backup.is_full or had_failed or self._schedule.kept_count is not None:
                        self._remove_old_backups()
        except BlockingIOError:
            return False
        except AccessDenied:
            raise
        except BadDump as error:
            why = f"the new backup did not pass verification, so check the disk of {self._directory.path}: {error}"
            self._fail(why, rest_s=DISK_REST_FACTOR * (now_s() - started_s))
        except ZkvError as error:
            self._fail(str(error))
        except OSError as error:
            advice = _ADVICE.get(error.errno or 0, "check the directory and its disk")
            why = f"cannot write to {self._directory.path} ({error.strerror or error}): {advice}"
            self._fail(why, rest_s=DISK_REST_FACTOR * (now_s() - started_s))
        return True

    def _set_cluster(self, cluster: int) -> None:
        """Record which cluster is at the manager's address. The backups of an earlier one do not count for it."""
        if self._cluster not in (0, cluster):
            self.report = BackupReport(self.report.name, self.report.directory, self.report.every_s)
            self._checked = None
            self._due_s = 0.0
        self._cluster = cluster

    def _postpone(self, cluster_ms: int, then_s: float) -> bool:
        """Return whether a good backup is recent enough at `cluster_ms`, and if so, set the time of the next one."""
        own = self._history().own
        if not own or (own[-1] != self._checked and not self._adopt(own[-1])):
            return False
        good = self.report.good
        if good is None or good.file != own[-1].name or self.report.error:
            return False
        # A backup seems to be from the future if the whole cluster was restarted under a clock that was set back.
        age_s = (cluster_ms - good.started_ms) / 1000
        wait_s = self._every_s
        if self._is_standby and self._schedule.is_incremental:
            wait_s += min(STANDBY_S, self._every_s)
        if not 0 <= age_s < wait_s:
            return False
        self._due_s = then_s + wait_s - age_s
        return True

    def _adopt(self, backup: Backup) -> bool:
        """Verify a backup that another process has written, and return whether it is good."""
        self._checked = backup
        self._is_standby = True
        try:
            link = self._directory.verify(backup.name)
        except (BadDump, OSError) as error:
            log.warning("the newest backup, %s, cannot be used, so a new one is made: %s", backup.name, error)
            return False
        self._succeed(_good_backup(backup, link))
        return True

    def _add_backup(self, source: ClusterSource, started_s: float) -> Backup:
        own = self._history().own
        baseline = None
        write: Callable[[Sink], Written] = source.write_dump
        if self._schedule.is_incremental:
            baseline = self._chain.baseline(own, source.lineage, source.now.date_ms)
            write = partial(source.write_link, baseline=baseline)
        if baseline is None and is_notable(source.now.offset_s):
            log.warning(describe_saved_offset(source.now.offset_s))
        backup, link = self._directory.add(write, self._id, self._schedule, own[-1].number if baseline else None)
        if source.next_baseline is not None:
            self._chain.extend(backup, source.next_baseline)
        duration_s = round(now_s() - started_s, 3)
        # At a short interval, a line for each increment would displace everything else from the log.
        level = logging.INFO if backup.is_full or self.report.error else logging.DEBUG
        size = f"{counted(backup.keys, 'key')}, {byte_count(link.bytes)}"
        log.log(level, "wrote and verified %s: %s in %.1f s", self._directory.path / backup.name, size, duration_s)
        self._checked = backup
        self._is_standby = False
        self._due_s = max(started_s + self._every_s, now_s() + min(GAP_S, GAP_FRACTION * self._every_s))
        self.stored_bytes = link.bytes
        self._succeed(_good_backup(backup, link, duration_s))
        return backup

    def _remove_old_backups(self) -> None:
        if self._schedule.is_manual:
            return
        self._directory.remove_stray_marks()
        own = scheduled(self._directory.backups(), self._cluster, self._id)
        needed = set()  # by a file that could not be removed
        for backup in removable(own, self._schedule):
            if backup.is_link and backup.number in needed:
                needed.add(backup.parent)
                continue
            try:
                self._directory.remove(backup)
            except OSError as error:
                needed.add(backup.parent)
                self._fail(f"the new backup is good, but {backup.name} cannot be removed: {error.strerror}")
            else:
                self.removed.append(backup.name)
                log.log(logging.INFO if backup.is_full else logging.DEBUG, "removed %s", backup.name)

    def _history(self) -> History:
        return self._directory.history(self._cluster, self._id)

    def _succeed(self, good: GoodBackup) -> None:
        self.report = self.report._replace(good=good, error="")
        self._retry_s = FIRST_RETRY_S

    def _fail(self, why: str, *, rest_s: float = 0.0) -> None:
        """Record a failure. `rest_s` keeps dumps that fail at their end from running without a pause."""
        error = one_line(why)[:TEXT_LIMIT]
        if error != self.report.error or not self._schedule.is_incremental:
            log.error("the backup failed: %s", why)
        self.report = self.report._replace(error=error)
        delay_s = min(self._retry_s, max(self._every_s, rest_s))
        self._due_s = max(self._due_s, now_s() + delay_s)  # later if only a removal failed
        self._retry_s = min(MAX_RETRY_S, 2 * self._retry_s)

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _send_report(self) -> None:
        """Tell the manager the state of the backups. Backups are made even if that fails."""
        self._inspect_directory()
        trouble = ""
        try:
            with AdminLink(self._find_manager(), min(self._timeout_s, REPORT_S), absent_s=POLL_S) as link:
                if self._default_name is not None:
                    is_working = self.report.good is not None and not self.report.error
                    name = self._default_name.choose(link.status, is_working=is_working)
                    self.report = self.report._replace(name=name)
                self._set_cluster(link.ask("report-backup", cluster=self._cluster, **self.report.to_wire())["cluster"])
        except AccessDenied:
            raise
        except ZkvError as error:
            trouble = "no manager replies" if isinstance(error, ManagerUnreachable) else str(error)
        if trouble and trouble != self.report_trouble:
            log.warning("`zkv status` does not show the state of these backups, because %s", trouble)
        self.report_trouble = trouble

    def _files(self) -> set[str]:
        """Return the names of this schedule's backups, or none if the directory cannot be read."""
        try:
            if self._cluster:
                return self._history().names
            return {backup.name for backup in self._directory.backups() if backup.schedule == self._id}
        except OSError:
            return set()

    def _inspect_directory(self) -> None:
        """Update the report from the files, which an operator may have deleted, and replace a backup that is gone."""
        good = self.report.good
        if good is None:
            return
        try:
            history = self._history()
        except OSError:  # the next attempt reports it
            history = None
        if not self.report.error and not (history and good.file in history.names):
            self._due_s = 0.0
        if history is None or self._schedule.is_manual:
            return
        newest = history.protected[-1].name if history.protected else ""
        if newest > self.report.newest_protected:
            path = self._directory.path / newest
            log.warning("the cluster has lost data or shrunk since the backup %s, which is now protected", path)
        protected = len(history.protected)
        self.report = self.report._replace(protected=protected, newest_protected=newest, foreign=history.foreign)


def _good_backup(backup: Backup, link: Link, duration_s: float = 0.0) -> GoodBackup:
    size = link.bytes if backup.is_full else link.data_bytes
    return GoodBackup(backup.name, link.head.cluster_ms, link.keys, size, duration_s)
