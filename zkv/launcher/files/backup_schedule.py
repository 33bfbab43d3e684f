"""Decides the schedule of a start's automatic backups, from the given options and those of the previous start."""

from __future__ import annotations

import os
import shlex
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

from zkv.core.backups import FULL_EVERY_S, BackupSchedule
from zkv.core.durations import exact_duration
from zkv.errors import SettingError
from zkv.runtime.files.places import expand_home


class BackupOptions(NamedTuple):
    """The options as the user gave them: None if not given."""

    directory: str | os.PathLike[str] | Literal[False] | None = None
    """False turns backups off."""
    every_s: float | None = None
    keep: int | None = None


class ResumedBackups(NamedTuple):
    """The result of `resume_backups`. `kept` has the flags that were inherited, and `notes` says what was not."""

    schedule: BackupSchedule | None
    kept: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def resume_backups(given: BackupOptions, last: BackupSchedule | None, *, is_copy: bool) -> ResumedBackups:
    """Combine the given options with the `last` schedule. Raises SettingError."""
    changes: dict[str, Any] = {name: value for name, value in given._asdict().items() if value is not None}
    can_inherit = last is not None and not is_copy
    has_no_directory = given.directory is None and not can_inherit
    if given.directory is False or has_no_directory:
        if changes.keys() - {"directory"}:
            raise SettingError("backup_every and backup_keep need a directory for the backups: give backup_dir")
        if given.directory is None and last is not None:
            # A copy has the id of the original cluster, so it would remove the original's backups.
            why = "the original cluster may still write there: THIS CLUSTER MAKES NO BACKUPS until you give that option"
            return ResumedBackups(None, notes=(f"--backup-dir {last.directory} is not kept, because {why}",))
        return ResumedBackups(None)
    if given.directory is not None:
        path = os.fspath(given.directory) if isinstance(given.directory, str | os.PathLike) else ""
        if not path:
            raise SettingError(f"backup_dir must name a directory, not {given.directory!r}")
        changes["directory"] = os.path.abspath(expand_home(path))
    # A count that was meant for hourly backups would cover only minutes at a short interval.
    if last is None and given.keep is not None:
        changes.setdefault("every_s", FULL_EVERY_S)
    if last is not None and given.every_s is not None and given.every_s < min(last.every_s or 0, FULL_EVERY_S):
        last = replace(last, keep=None)
    schedule = BackupSchedule(**changes) if last is None else replace(last, **changes)
    if given.directory is not None:  # an inherited directory that fails must not keep the cluster from starting
        _check_writable(Path(schedule.directory))
    inherited = [] if last is None else [flag for name, flag in _flags(last).items() if name not in changes]
    return ResumedBackups(schedule, tuple(inherited))


def _flags(schedule: BackupSchedule) -> dict[str, str]:
    flags = {
        "directory": f"--backup-dir {shlex.quote(schedule.directory)}",
        "every_s": f"--backup-every {exact_duration(schedule.every_s or 0)}",
    }
    if schedule.keep is not None:
        flags["keep"] = f"--backup-keep {schedule.keep}"
    return flags


def _check_writable(directory: Path) -> None:
    """Raise SettingError unless files can be created in the directory, or in its nearest parent if it is missing."""
    try:
        with tempfile.TemporaryFile(dir=next(filter(os.path.lexists, (directory, *directory.parents)))):
            pass
    except OSError as error:
        raise SettingError(f"backups cannot be written to {directory} ({error.strerror}): change backup_dir") from None
