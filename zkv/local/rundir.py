"""The run directory of a cluster of local processes.

    lock            locked (flock) by the launcher; the kernel releases it however the launcher ends
    cluster.json    what runs: names, pids with start times, endpoints, boot ids (mode 0600)
    control.sock    requests to the launcher (mode 0600)
    data/           what the cluster keeps when it ends (`zkv.local.keeping`)
    cuts.json       which nodes are cut off from whom, where that was asked for (`zkv.net.cuts`; mode 0600)
    state/          the manager's state, if nothing is kept
    launcher.log    manager.log    server1.log …    and those of the cluster before: server1.log.old …

Only `lock` says whether a cluster runs here: the other files may have been left behind by a launcher that was killed. A
new start removes them, but for `data/`.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

from zkv.local.plan import LaunchError
from zkv.local.processes import signal_process, start_time_of
from zkv.net.atomic import TEMPORARY_SUFFIX, write_atomically
from zkv.net.found import CLUSTER_FILE, CONTROL_SOCKET, usual_run_dir

__all__ = ["RunDir", "shown"]

_SWEEP_TIMEOUT_S = 5.0
_OLD_LOG = ".log.old"


def shown(path: Path) -> str:
    """The path for messages, with `~` for the home directory."""
    with contextlib.suppress(ValueError, RuntimeError):
        return f"~/{path.relative_to(Path.home())}"
    return str(path)


class RunDir:
    """The paths in a run directory, and its lock. The constructor touches no file."""

    def __init__(self, path: Path) -> None:
        self.path = path.expanduser().absolute()
        self.lock_file = self.path / "lock"
        self.cluster_file = self.path / CLUSTER_FILE
        self.cuts_file = self.path / "cuts.json"
        self.socket = self.path / CONTROL_SOCKET
        self.state = self.path / "state"
        self._lock_fd: int | None = None

    def __str__(self) -> str:
        """The path for messages, with `~` for the home directory."""
        return shown(self.path)

    def log(self, name: str) -> Path:
        """The log of one process: `manager.log`, `server1.log`, `launcher.log`."""
        return self.path / f"{name}.log"

    def acquire(self) -> None:
        """Make the directory, lock it, and clear what an earlier cluster left.

        Raises LaunchError if a cluster runs here, or if the directory holds files and is no run directory.
        """
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self.lock_file.exists() and any(one.name not in ("ssh", "slurm") for one in self.path.iterdir()):
                raise LaunchError(
                    f"{self} is not empty and no run directory of zkv: name another with --run-dir", exit_status=2
                )
            fd = os.open(self.lock_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise LaunchError(
                f"cannot use {self} as run directory ({error.strerror}): name another with --run-dir", exit_status=2
            ) from None
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            launcher = self.read().get("supervisor")
            pid = launcher.get("pid") if isinstance(launcher, dict) else None
            where = "" if str(self.path) == usual_run_dir() else f" --run-dir {self}"
            raise LaunchError(
                f"a cluster already runs in {self}{f' (launcher pid {pid})' if pid else ''}: end it with "
                f"`zkv-launch stop{where}`, or start this one beside it with --run-dir OTHER --port 0",
                exit_status=2,
            ) from None
        self._lock_fd = fd
        self._sweep()
        self._clear(logs=True)

    def release(self) -> None:
        """Remove everything but the logs and the lock file, and unlock."""
        if self._lock_fd is None:
            return
        self._clear(logs=False)
        os.close(self._lock_fd)
        self._lock_fd = None

    def remove(self) -> None:
        """Remove the directory with all in it."""
        shutil.rmtree(self.path, ignore_errors=True)

    def write(self, cluster: dict[str, Any]) -> None:
        """Replace `cluster.json`."""
        write_atomically(self.cluster_file, json.dumps(cluster, indent=1))

    def write_cuts(self, text: str) -> None:
        """Replace `cuts.json`. Raises OSError."""
        write_atomically(self.cuts_file, text)

    def read(self) -> dict[str, Any]:
        """What `cluster.json` says, or an empty dict."""
        try:
            cluster = json.loads(self.cluster_file.read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return {}
        return cluster if isinstance(cluster, dict) else {}

    def _sweep(self) -> None:
        """End what is left of a cluster whose launcher was killed.

        On Linux the kernel is killing it already. The new cluster has to wait until it is gone, because both may use
        the same port.
        """
        left = []
        cluster = self.read()
        nodes = cluster.get("nodes")
        entries: list[Any] = [cluster.get("manager"), *(nodes if isinstance(nodes, list) else ())]
        for entry in entries:
            with contextlib.suppress(TypeError, KeyError, ValueError, AttributeError):
                pid, start_time = int(entry["pid"]), entry["start_time"]
                if signal_process(pid, start_time, signal.SIGKILL):
                    left.append((pid, start_time))
        deadline = time.monotonic() + _SWEEP_TIMEOUT_S
        for pid, start_time in left:
            # They are not children of this process, so it cannot wait for them, only look whether they are gone.
            while start_time_of(pid) == start_time and time.monotonic() < deadline:
                time.sleep(0.002)

    def _clear(self, *, logs: bool) -> None:
        shutil.rmtree(self.state, ignore_errors=True)
        for path in [self.cluster_file, self.cuts_file, self.socket, *self.path.glob(f"*.json*{TEMPORARY_SUFFIX}")]:
            with contextlib.suppress(OSError):
                path.unlink()
        for log in self.path.glob("*.log") if logs else ():
            with contextlib.suppress(OSError):
                log.replace(log.with_suffix(_OLD_LOG))
