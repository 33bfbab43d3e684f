"""Manages the run directory, which holds the files of a running launcher.

    lock            locked (flock) by the launcher; the kernel releases it however the launcher exits
    cluster.json    the running processes: names, pids with start times, endpoints, boot ids (mode 0600)
    control.sock    the control socket (mode 0600)
    data/           the default data directory (`zkv.launcher.files.datadir`)
    cuts.json       the simulated partitions, if any (`zkv.runtime.partition_file`; mode 0600)
    user-NAME.secret the secret of a user, written by `zkv launch env --user NAME` (mode 0600)
    last-start.json where the data of the last cluster is (`zkv.launcher.files.last_start`)
    ssh/, slurm/    the launcher's own files of a cluster on other machines
    ssh.used, …     records that this folder has described stored data, so that its loss is noticed
    state/          the manager's state, if the cluster has no data directory
    reshard/        the run directory of the private clusters of a change of shards, with their logs
    launcher.log    manager.log    server1.log …    and the previous cluster's logs: server1.log.old …

Only `lock` shows whether a cluster is running here, because a killed launcher leaves the other files behind. A new
start removes them, except for `data/`, `reshard/`, the records of earlier clusters and the secrets.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import signal
import socket
import time
from pathlib import Path
from typing import Any

from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.privacy import RUN_ENTRIES, make_private
from zkv.launcher.processes import works_in
from zkv.runtime.client.discovery import CLUSTER_FILE, CONTROL_SOCKET, address_of, default_run_dir, pids_in
from zkv.runtime.deadlines import Deadline
from zkv.runtime.files.atomic import TEMPORARY_SUFFIX, write_atomically
from zkv.runtime.files.format_version import check_version
from zkv.runtime.files.origin import is_copied_cluster
from zkv.runtime.files.ownership import advice_on_access, check_owner
from zkv.runtime.files.places import VOLUME_ENTRIES
from zkv.runtime.logs.options import LogOptions
from zkv.runtime.system import signal_process, start_time_of

__all__ = ["RunDir", "display_path"]

FORMAT = 1
"""The version of `cluster.json`."""
_SWEEP_TIMEOUT_S = 5.0
_OLD_LOG = ".log.old"


def display_path(path: Path) -> str:
    """Format a path for messages, with `~` for the home directory."""
    with contextlib.suppress(ValueError, RuntimeError):
        home = Path.home()
        if home.name:  # containers give a user without a home HOME=/
            return f"~/{path.relative_to(home)}"
    return str(path)


class RunDir:
    """The paths in a run directory, and its lock. The constructor touches no file."""

    def __init__(self, path: Path) -> None:
        self.path = Path(os.path.expanduser(path)).absolute()
        self.lock_file = self.path / "lock"
        self.cluster_file = self.path / CLUSTER_FILE
        self.partitions_file = self.path / "cuts.json"
        self.socket = self.path / CONTROL_SOCKET
        self.data = self.path / "data"
        self.last_start_file = self.path / "last-start.json"
        self.state = self.path / "state"
        self.private = self.path / "reshard"
        self.lock = DirectoryLock(self.path)

    def __str__(self) -> str:
        """Format the path for messages, with `~` for the home directory."""
        return display_path(self.path)

    def log(self, name: str) -> Path:
        """Return the path of a process's log, such as `manager.log`, `server1.log` or `launcher.log`."""
        return self.path / f"{name}.log"

    def remote_output(self, name: str, logs: LogOptions) -> Path:
        """Return the file for what ssh or Slurm prints. That is plain text, so it stays out of a JSON log."""
        return self.path / f"{name}.remote.txt" if logs.is_json else self.log(name)

    def used_marker(self, folder: Path) -> Path:
        """Return the file which shows that `ssh/` or `slurm/` has described a cluster with stored data."""
        return self.path / f"{folder.name}.used"

    def user_secret(self, name: str) -> Path:
        """Return the path to which `zkv launch env --user` writes the secret of a user."""
        return self.path / f"user-{name}.secret"

    def acquire(self) -> None:
        """Create the directory, lock it, and clean up after an earlier cluster.

        Raises LaunchError if a cluster is running here, or if the directory is not empty and not a run directory.
        """
        try:
            self.read()  # raises for a file of a newer version
            if self.path.is_dir() and not self._is_usable():
                raise LaunchError(
                    f"{self} is not empty and is not a zkv run directory: choose another with --run-dir", exit_status=2
                )
            check_owner(self.last_start_file)
            self.lock.take()
            make_private(self.path, RUN_ENTRIES)
        except BlockingIOError:
            launcher = self.read().get("supervisor")
            pid = launcher.get("pid") if isinstance(launcher, dict) else None
            where = "" if str(self.path) == default_run_dir() else f" --run-dir {self}"
            launcher_pid = f" (launcher pid {pid})" if pid else ""
            raise LaunchError(
                (
                    f"a cluster is already running in {self}{launcher_pid}: stop it with "
                    f"`zkv stop{where}`, or start a second one with --run-dir OTHER --port 0"
                ),
                exit_status=2,
            ) from None
        except SettingError as error:
            raise LaunchError(str(error), exit_status=2) from None
        except OSError as error:
            raise LaunchError(self.describe_failure(error), exit_status=2) from None
        try:
            self.check_socket()
        except LaunchError:
            self.lock.close()
            raise
        self._kill_leftovers()
        self._clear(logs=True)

    def check_socket(self) -> None:
        """Raise LaunchError if the directory, which must exist, cannot hold the control socket."""
        path = self.path / f"{CONTROL_SOCKET}.test"  # it is no shorter, and leaves a running launcher's socket alone
        try:
            path.unlink(missing_ok=True)
            with socket.socket(socket.AF_UNIX) as probe, address_of(str(path)) as address:
                probe.bind(address)
            path.unlink(missing_ok=True)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return  # the start reports a full disk, with its own advice
            raise LaunchError(
                f"the run directory {self} cannot hold a Unix socket ({error.strerror or error}): choose one on a "
                "local file system with --run-dir (ZKV_RUN_DIR). In a container, mount a named volume instead of a "
                "shared folder",
                exit_status=2,
            ) from None

    def describe_failure(self, error: OSError) -> str:
        """Return the message for an error that makes the directory unusable."""
        advice = advice_on_access(error, self.path)
        return f"cannot use {self} as the run directory ({error.strerror}): choose another with --run-dir{advice}"

    def _is_usable(self) -> bool:
        """Return whether the directory is empty or a run directory. A backup of one may lack the lock file."""
        if any((self.path / name).exists() for name in ("lock", "launcher.log", "last-start.json", "data/plan.json")):
            return True
        return all(file.name in ("ssh", "slurm", "data", *VOLUME_ENTRIES) for file in self.path.iterdir())

    def release(self) -> None:
        """Remove the files that describe the running cluster, and unlock. Logs, data and the lock file remain."""
        if self.lock.is_held:  # otherwise the files at this path belong to another launcher
            self._clear(logs=False)
        self.lock.close()

    def remove(self) -> None:
        """Remove the directory and its contents."""
        shutil.rmtree(self.path, ignore_errors=True)

    def write(self, cluster: dict[str, Any]) -> None:
        """Replace `cluster.json`."""
        write_atomically(self.cluster_file, json.dumps(cluster, indent=1), sync=False)

    def write_partitions(self, text: str) -> None:
        """Replace `cuts.json`. Raises OSError."""
        write_atomically(self.partitions_file, text, sync=False)

    def deadline(self, limit_s: float) -> Deadline:
        """Return the deadline of a wait for the launcher and its processes, which begins now."""
        return Deadline(limit_s, lambda: pids_in(self.path))

    def read(self) -> dict[str, Any]:
        """Return the content of `cluster.json`; an empty dict if there is none, or it was copied from elsewhere.

        Raises LaunchError if the file has a newer version.
        """
        cluster = self.read_any()
        return {} if is_copied_cluster(cluster, self.path) else cluster

    def read_any(self) -> dict[str, Any]:
        """Like `read`, but also return a file that was copied from another run directory."""
        try:
            cluster = json.loads(self.cluster_file.read_bytes())
        except (OSError, ValueError):
            return {}
        if not isinstance(cluster, dict):
            return {}
        try:
            check_version(cluster, FORMAT, self.cluster_file, key="format")
        except SettingError as error:
            raise LaunchError(str(error), exit_status=2) from None
        return cluster

    @property
    def is_copy(self) -> bool:
        """Whether `cluster.json` describes the cluster of another run directory."""
        return is_copied_cluster(self.read_any(), self.path)

    def _kill_leftovers(self) -> None:
        """Kill the remaining processes of a cluster whose launcher was killed.

        On Linux the kernel is already killing them. The new cluster must wait until they have exited, because it may
        use the same port.
        """
        killed = []
        cluster = self.read()
        with contextlib.suppress(TypeError, KeyError, ValueError):
            launcher = cluster["supervisor"]
            if start_time_of(int(launcher["pid"])) == launcher["start_time"]:
                return  # that launcher is running without this lock, so its processes belong to another directory
        nodes = cluster.get("nodes")
        entries: list[Any] = [cluster.get("manager")]
        if isinstance(nodes, list):
            entries += nodes
        for entry in entries:
            with contextlib.suppress(TypeError, KeyError, ValueError, AttributeError):
                pid = int(entry["pid"])
                start_time = entry["start_time"]
                if works_in(pid, self.path) and signal_process(pid, start_time, signal.SIGKILL):
                    killed.append((pid, start_time))
        deadline = Deadline(_SWEEP_TIMEOUT_S, lambda: [pid for pid, _ in killed])
        for pid, start_time in killed:
            # They are not children of this process, so poll instead of calling wait.
            while start_time_of(pid) == start_time and not deadline.has_passed():
                time.sleep(0.002)

    def _clear(self, *, logs: bool) -> None:
        for path in [
            *self.state.glob("manager.sqlite*"),
            self.cluster_file,
            self.partitions_file,
            self.socket,
            *self.path.glob(f"*.json*{TEMPORARY_SUFFIX}"),
        ]:
            with contextlib.suppress(OSError):
                path.unlink()
        with contextlib.suppress(OSError):  # a user may have chosen this directory for data or backups
            self.state.rmdir()
        if not logs:
            return
        for log in self.path.glob("*.log"):
            with contextlib.suppress(OSError):
                log.replace(log.with_suffix(_OLD_LOG))
        for output in self.path.glob("*.remote.txt"):
            with contextlib.suppress(OSError):
                output.unlink()
