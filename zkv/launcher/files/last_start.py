"""Records in the run directory where its last local cluster is, so that `zkv start` without --data-dir resumes it.

The fields of `last-start.json` are those of `LastStart`. A field that has its default is omitted, so a run directory
whose data is in `data/` names no path, and can be moved or copied.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from zkv.errors import SettingError
from zkv.launcher.files.data_check import dangling_link, has_node_data
from zkv.launcher.files.datadir import previous_cluster, run_dir_of
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.files.security import security_of
from zkv.launcher.spec import ClusterSpec
from zkv.migrations.run_directories import current_last_start
from zkv.runtime.files.format_version import check_version

_VERSION: Final = 1
_MISSING: Final = (
    "no data can be read there: mount its disk, or give its new location with --data-dir, and add --restore if it was "
    "copied or moved to another file system. To start an empty cluster, add --fresh (in Python: fresh=True)"
)


class LastStart(NamedTuple):
    """What a run directory knows about its clusters, even while their data is unavailable."""

    data_dir: str = ""
    """The directory of the last cluster that stored data; "" if that is `data/`."""
    in_memory: bool = False
    """Whether the last cluster had no data directory. Such a cluster leaves `data_dir` as it was."""
    secure: bool = False
    secret: str = ""
    """These two fields repeat a secret that the user asked for, because `data_dir` may become unavailable."""
    used_default: bool = False
    """Whether the last cluster that stored data did so in `data/`."""

    def security(self) -> Mapping[str, Any]:
        """Return the fields of the spec that keep a cluster encrypted if it replaces the last one."""
        if self.secure:
            return security_of(self._asdict())
        with suppress(OSError):
            return security_of(previous_cluster(self.data_dir) if self.data_dir else None)
        return {}


def read_last_start(run_dir: RunDir) -> LastStart:
    """Return the record of a run directory. Raises SettingError if it is unreadable, or has a newer version."""
    file = run_dir.last_start_file
    if not os.path.exists(file):
        return LastStart()
    stored = None
    with suppress(OSError, ValueError):
        stored = json.loads(file.read_bytes())
    if isinstance(stored, dict):
        check_version(stored, _VERSION, file)
        stored = current_last_start(stored)
        last = LastStart(**{name: stored[name] for name in LastStart._fields if name in stored})
        if all(type(value) is type(default) for value, default in zip(last, LastStart(), strict=True)):
            return last
    raise SettingError(
        f"cannot read {file}, which records where the data of the last cluster is: give that directory with --data-dir "
        f"(the default is {run_dir.data})"
    )


def record_of_start(spec: ClusterSpec, run_dir: RunDir) -> Content:
    """Return the record that replaces the current one once the cluster of this spec serves."""
    last = LastStart(secure=spec.secure and not spec.has_default_secret, secret=spec.secret)
    if spec.data_dir is None:
        last = last._replace(in_memory=True)
        with suppress(SettingError):
            before = read_last_start(run_dir)
            last = last._replace(data_dir=before.data_dir, used_default=before.used_default)
    elif os.path.realpath(spec.data_dir) == os.path.realpath(run_dir.data):
        last = LastStart(used_default=True)
    else:
        # A symbolic link is kept, so that it can follow the data. A path with ".." would need the working directory.
        is_roundabout = ".." in Path(spec.data_dir).parts
        last = last._replace(data_dir=os.path.realpath(spec.data_dir) if is_roundabout else spec.data_dir)
    fields = {name: value for name, value in last._asdict().items() if value}
    return Content(json.dumps({"version": _VERSION, **fields}).encode())


def data_dir_to_resume(last: LastStart, run_dir: RunDir, *, restore: bool) -> str:
    """Return the data directory for a start without --data-dir and --fresh. This function modifies no file.

    Raises SettingError if the start might otherwise serve another cluster than the user means.
    """
    if not last.data_dir:
        return str(run_dir.data)
    has_data = False
    dangling = ""
    with suppress(OSError):
        has_data = has_node_data(Path(last.data_dir))
        dangling = dangling_link(Path(last.data_dir))
    # A copy of a run directory has the same record as the original, and must not take the original's data.
    is_own = has_data and run_dir_of(Path(last.data_dir)) == os.path.realpath(run_dir.path)
    if restore and has_node_data(run_dir.data):
        if not is_own:
            return str(run_dir.data)
        problem = f"{run_dir.data} also holds data: select the copy to restore with --data-dir"
    elif is_own:
        return last.data_dir
    elif has_data:
        problem = (
            "that data may now belong to another run directory: to use it here, give "
            f"--data-dir {shlex.quote(last.data_dir)}, or else give another directory"
        )
    elif dangling:
        problem = dangling
    else:
        problem = _MISSING
    raise SettingError(f"the last cluster in {run_dir} stored its data in {last.data_dir}, but {problem}")


def check_not_missing(spec: ClusterSpec, run_dir: RunDir) -> None:
    """Raise SettingError if the last cluster's data is missing, and this start would create an empty cluster.

    That includes a start on another empty directory, whose name may be a mistyped new location of the data.
    """
    if spec.data_dir is None or spec.fresh or spec.restore:  # a restore has its own check for missing data
        return
    recorded = _recorded_data_dir(run_dir)
    if recorded and not _has_readable_data(recorded) and not _has_readable_data(spec.data_dir):
        raise SettingError(f"the last cluster in {run_dir} stored its data in {recorded}, but {_MISSING}")


def check_fresh_is_unambiguous(last: LastStart, run_dir: RunDir) -> None:
    """Raise SettingError if --fresh without --data-dir would delete the data of another cluster than the last one."""
    if last.data_dir and _has_readable_data(str(run_dir.data)):
        raise SettingError(
            f"--fresh would delete the data in {run_dir.data}, but the last cluster in {run_dir} stored its data in "
            f"{last.data_dir}: name the directory that is to start empty with --data-dir"
        )


def _recorded_data_dir(run_dir: RunDir) -> str:
    """Return where the last cluster of a run directory that stored data has done so, or "" if that is unknown."""
    try:
        last = read_last_start(run_dir)
    except SettingError:
        return ""
    return str(run_dir.data) if last.used_default else last.data_dir


def _has_readable_data(data_dir: str) -> bool:
    try:
        return has_node_data(Path(data_dir))
    except OSError:
        return False
