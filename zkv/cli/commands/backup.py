"""`zkv admin backup`: write verified backups into a directory, once or at an interval, and remove old ones."""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import closing, suppress
from math import inf
from typing import TYPE_CHECKING, Final

import click

from zkv._release import FOR_TOOLS, import_now
from zkv.cli.common.admin_context import open_admin_link, slow_admin_options
from zkv.cli.common.backup_options import backup_options
from zkv.cli.common.options import CONTEXT, EXIT_UNAVAILABLE, CommandFailure, resolve_manager, was_given
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.cli.common.server_command import ServerCommand
from zkv.cli.common.signals import exit_on_signal
from zkv.cli.common.unused_settings import log_unused_settings
from zkv.core.backups import INCREMENT_SUFFIX, MANUAL, BackupSchedule
from zkv.runtime.files.places import expand_home
from zkv.runtime.health.check import HEALTHY, SILENCE_S
from zkv.runtime.health.report import REPORT_MS, HealthReporter
from zkv.runtime.logs.options import LogOptions
from zkv.runtime.parent_process import parent_is_gone
from zkv.text.render import as_json, byte_count, counted

if TYPE_CHECKING:
    from zkv.data.backups.process import BackupProcess

EPILOG: Final = """\
Each backup is a restore point of all namespaces, which `zkv admin restore` and `zkv admin load` restore. At an
interval below an hour, most backups are increments, which store only what has changed since the one before. A full
dump is written about every hour, and whenever the increments outweigh the last one.

A backup gets its name only after it was read back and verified, and only then are old backups of the same schedule
removed. A schedule is identified by its --name, or without that option by its interval. Other files, the backups of
other clusters, manual backups, protected backups, and the files that a kept point needs are never removed. The last
backup before a loss of shards, or of half of the data, is protected. `zkv status` shows the age of the last good
backup, and any failure.

With --backup-every, the command runs until it is stopped, and repeats a backup that has failed. Otherwise it makes one
backup, and exits with status 3 if that fails. If the cluster has a secret, the command needs the member secret.

Examples:

  zkv admin backup --backup-dir /srv/backups --backup-every 1m          keep each minute of the last day
  zkv admin backup --backup-dir /srv/backups                            make a manual backup, which stays
  zkv admin backup --backup-dir /srv/backups --backup-every 1d --once   in a daily cron job
  zkv admin backup --forget                                             after backups were ended on purpose
"""


class _BackupCommand(ServerCommand):
    def begin_log(self, ctx: click.Context, options: LogOptions) -> None:
        """Start the log of a schedule. A single backup prints its outcome, and has a log only on request."""
        is_schedule = ctx.params["backup_every"] is not None and not ctx.params["once"]
        if is_schedule or options.is_json or was_given(ctx, "log_level"):
            super().begin_log(ctx, options)


@click.command(cls=_BackupCommand, context_settings=CONTEXT, epilog=EPILOG)
@backup_options(default_every="make one backup")
@click.option("--once", is_flag=True, help="Make one backup now. --backup-every then says when the next is expected.")
@click.option(
    "--forget", is_flag=True, help="Make no backup, and remove the schedules that no longer run from the status."
)
@click.option("--name", metavar="NAME", help="The schedule's name in the status and the metrics.  [default: HOST:DIR]")
@click.option("--ready-fd", type=int, hidden=True)  # a launcher passes it to every child
@slow_admin_options
def backup(
    backup_dir: str | None,
    backup_every: float | None,
    backup_keep: int | None,
    once: bool,
    forget: bool,
    name: str | None,
    ready_fd: int | None,
    manager: str | None,
    timeout: float,
    json_: bool,
) -> None:
    """Write verified backups into a directory, and remove old ones."""
    if forget:
        _forget(name, manager, timeout, json_)
        return
    if backup_dir is None:
        raise click.UsageError("name the directory for the backups with --backup-dir")
    directory = os.path.abspath(expand_home(backup_dir)) if backup_dir else ""
    schedule = BackupSchedule(directory, backup_every, backup_keep)
    managers = resolve_manager(manager)

    from zkv.data.backups.process import BackupProcess
    from zkv.runtime.client.discovery import find_manager
    from zkv.runtime.node.host_and_zone import host_of

    import_now(FOR_TOOLS)
    is_named = bool(name)
    name = name or (MANUAL if backup_every is None else f"{host_of(os.environ)}:{schedule.directory}")
    # The managers of a launcher's cluster can move, and its run directory says where they are.
    process = BackupProcess(schedule, name, (lambda: managers) if manager else find_manager, timeout, is_named=is_named)
    if ready_fd is not None:
        os.write(ready_fd, b"\n")
    if once or backup_every is None:
        _run_once(process, schedule, json_)
    else:
        _run_until_stopped(process)


def _forget(name: str | None, manager: str | None, timeout_s: float, json_: bool) -> None:
    with open_admin_link(manager, timeout_s) as link:
        directories = link.ask("forget-backups", name=name)["forgotten"]
    if json_:
        echo(as_json({"forgotten": directories}))
    elif directories:
        echo(f"Forgot the backups to {', '.join(directories)}. A backup process that still runs will report again.")
    else:
        echo("No such backups are known.")


def _run_once(process: BackupProcess, schedule: BackupSchedule, json_: bool) -> None:
    with exit_on_signal(lambda: "the backup is complete" if process.report.good else "no backup was made or removed"):
        process.run_once()
    report = process.report
    good = process.report.good
    if process.report_trouble and good:
        echo(f"Warning: `zkv status` does not show this backup, because {process.report_trouble}", err=True)
    if report.protected:
        echo(f"Warning: the cluster has lost data or shrunk since {report.newest_protected}, which is kept", err=True)
    file = os.path.join(schedule.directory, good.file) if good else None
    if json_:
        sizes: dict[str, float | None] = {"keys": None, "bytes": None, "seconds": None}
        if good:
            sizes = {"keys": good.keys, "bytes": process.stored_bytes, "seconds": good.duration_s}
        print_result(as_json({"file": file, **sizes, "removed": process.removed, "error": report.error or None}))
    elif good:
        removed = f"{counted(len(process.removed), 'old backup')} removed"
        rest = "it stays until you delete it" if schedule.is_manual else removed
        stored = byte_count(process.stored_bytes)
        if good.file.endswith(INCREMENT_SUFFIX):
            stored += " of changes"
        print_result(f"{counted(good.keys, 'key')} ({stored}) dumped to {file} and verified; {rest}")
    if report.error:
        message = report.error if good else f"the backup failed, and no older one was removed: {report.error}"
        raise CommandFailure(message, EXIT_UNAVAILABLE)


def _run_until_stopped(process: BackupProcess) -> None:
    from zkv.runtime.signals import hangup_means_exit

    log_unused_settings()
    if not hangup_means_exit():
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    process.watchdog.start()
    # A signal is the normal end, so the exit status is 0.
    with closing(process.watchdog), HealthReporter() as health, suppress(click.exceptions.Exit), exit_on_signal():
        threading.Thread(target=_report_health, args=(process, health), daemon=True).start()
        while not parent_is_gone():
            time.sleep(process.step())


def _report_health(process: BackupProcess, health: HealthReporter) -> None:
    """Report from a thread, because a backup occupies the main one. Only the disk can block that without a timeout."""
    while health.due_ms != inf:
        if process.watchdog.slow_ms >= SILENCE_S * 1000:
            health.report("the disk of the backups hangs or is slow")
        else:
            health.report(f"the backup failed: {process.report.error}" if process.report.error else HEALTHY)
        time.sleep(REPORT_MS / 1000)
