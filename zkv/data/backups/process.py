"""Makes the backups of one schedule, and reports their state to the manager.

Invariant: backups are removed only by the process that has just verified a newer one of the same schedule, and has held
the directory's lock since before it began that one. So a failed attempt removes nothing.

The next backup is due one interval after the start of the schedule's newest good one, whichever process wrote it.
Restarts therefore neither postpone backups nor add any, and two processes of one schedule share the work. Ages are
measured in cluster time and waits on the boot clock, so setting a wall clock has no effect.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable
from typing import Final

from zkv.core.backups import TEXT_LIMIT, BackupReport, BackupSchedule, GoodBackup
from zkv.core.dates import is_notable
from zkv.core.text import one_line
from zkv.data.backups.directory import BackupDirectory
from zkv.data.backups.file_names import Backup, schedule_id
from zkv.data.backups.naming import DefaultName
from zkv.data.backups.retention import removable, scheduled
from zkv.data.backups.source import ClusterSource
from zkv.data.format import BadDump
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
POLL_S: Final = 0.2
"""Interval at which a cluster that is starting, or a lock that is held, is checked again."""
_ADVICE: Final = {
    errno.ENOENT: "create the directory again, or mount its disk",
    errno.ENOSPC: "make room for one more backup than you keep",
    errno.EDQUOT: "make room for one more backup than you keep",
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
        self._id = "" if schedule.keep is None else schedule_id(given_name, schedule.every_s)
        self.watchdog = DiskWatchdog(log, f"the backups in {schedule.directory}", "backups wait for it")
        """Logs that the directory's disk hangs. A caller that has a log starts and closes it."""
        self._directory = BackupDirectory(schedule.directory, self.watchdog.background)
        self._find_manager = find_manager
        self._timeout_s = timeout_s
        self._cluster = 0
        """The id of the cluster that `report` is about; 0 until it is known."""
        self.report = BackupReport(one_line(name), one_line(schedule.directory), schedule.every_s)
        self._default_name = None if is_named or schedule.every_s is None else DefaultName(self.report, self._files)
        self.removed: list[str] = []
        """The backups that the last attempt removed."""
        self._checked: Backup | None = None
        """The newest backup that this process has written or read."""
        self._due_s = 0.0
        self._retry_s = FIRST_RETRY_S
        self.report_trouble = ""
        """Why the manager did not get the last report, if it did not."""

    def run_once(self) -> None:
        """Make a backup now, and report it. `report.error` says whether that has failed."""
        self._send_report()  # a secret that is not a member's might dump only some namespaces, and is refused here
        deadline_s = now_s() + self._timeout_s
        while not self._attempt(only_if_due=False):
            if now_s() >= deadline_s:
                self._fail(f"another process is still writing a backup to {self._directory.path}: try again later")
                break
            time.sleep(POLL_S)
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
        try:
            manager = self._find_manager()
            with AdminLink(manager, self._timeout_s) as link, self._directory.locked():
                source = ClusterSource(manager, link, self._timeout_s)
                self._set_cluster(source.cluster)
                started_s = now_s()
                if not (only_if_due and self._postpone(source.now.cluster_ms, started_s)):
                    self._add_backup(source, started_s)
                    self._remove_old_backups()
        except BlockingIOError:
            return False
        except AccessDenied:
            raise
        except BadDump as error:
            self._fail(f"the new dump did not pass verification, so check the disk of {self._directory.path}: {error}")
        except ZkvError as error:
            self._fail(str(error))
        except OSError as error:
            advice = _ADVICE.get(error.errno or 0, "check the directory and its disk")
            self._fail(f"cannot write to {self._directory.path} ({error.strerror or error}): {advice}")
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
        own = scheduled(self._directory.backups(), self._cluster, self._id)
        if not own or (own[-1] != self._checked and not self._adopt(own[-1])):
            return False
        good = self.report.good
        if good is None or good.file != own[-1].name or self.report.error:
            return False
        # A backup seems to be from the future if the whole cluster was restarted under a clock that was set back.
        age_s = (cluster_ms - good.started_ms) / 1000
        if not 0 <= age_s < self._every_s:
            return False
        self._due_s = then_s + self._every_s - age_s
        return True

    def _adopt(self, backup: Backup) -> bool:
        """Verify a backup that another process has written, and return whether it is good."""
        self._checked = backup
        try:
            summary = self._directory.verify(backup.name)
        except (BadDump, OSError) as error:
            log.warning("the newest backup, %s, cannot be used, so a new one is made: %s", backup.name, error)
            return False
        self._succeed(GoodBackup(backup.name, summary.head.cluster_ms, summary.keys, summary.bytes))
        return True

    def _add_backup(self, source: ClusterSource, started_s: float) -> None:
        if is_notable(source.now.offset_s):
            log.warning(describe_saved_offset(source.now.offset_s))
        backup, _, summary = self._directory.add(source.write, self._id)
        duration_s = round(now_s() - started_s, 3)
        self._checked = backup
        self._due_s = started_s + self._every_s
        self._succeed(GoodBackup(backup.name, summary.head.cluster_ms, backup.keys, summary.bytes, duration_s))
        size = f"{counted(backup.keys, 'key')}, {byte_count(summary.bytes)}"
        log.info("wrote and verified %s: %s in %.1f s", self._directory.path / backup.name, size, duration_s)

    def _remove_old_backups(self) -> None:
        if self._schedule.keep is None:
            return
        own = scheduled(self._directory.backups(), self._cluster, self._id)
        for backup in removable(own, self._schedule.keep):
            try:
                self._directory.remove(backup)
            except OSError as error:
                self._fail(f"the new backup is good, but {backup.name} cannot be removed: {error.strerror}")
            else:
                self.removed.append(backup.name)
                log.info("removed %s", backup.name)

    def _succeed(self, good: GoodBackup) -> None:
        self.report = self.report._replace(good=good, error="")
        self._retry_s = FIRST_RETRY_S

    def _fail(self, why: str) -> None:
        self.report = self.report._replace(error=one_line(why)[:TEXT_LIMIT])
        self._due_s = max(self._due_s, now_s() + min(self._retry_s, self._every_s))  # later if only a removal failed
        self._retry_s = min(MAX_RETRY_S, 2 * self._retry_s)
        log.error("the backup failed: %s", why)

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
            return {backup.name for backup in self._directory.backups() if backup.schedule == self._id}
        except OSError:
            return set()

    def _inspect_directory(self) -> None:
        """Update the report from the files, which an operator may have deleted, and replace a backup that is gone."""
        good = self.report.good
        if good is None:
            return
        try:
            backups = self._directory.backups()
        except OSError:  # the next attempt reports it
            backups = None
        if not self.report.error and all(backup.name != good.file for backup in backups or ()):
            self._due_s = 0.0
        if backups is None or self._schedule.keep is None:
            return
        spared = [backup for backup in scheduled(backups, self._cluster, self._id) if backup.is_protected]
        newest = spared[-1].name if spared else ""
        if newest > self.report.newest_protected:
            path = self._directory.path / newest
            log.warning(
                "the cluster has lost data or shrunk since the backup %s, which stays until you delete it", path
            )
        foreign = sum(backup.cluster != self._cluster for backup in backups)
        self.report = self.report._replace(protected=len(spared), newest_protected=newest, foreign=foreign)
