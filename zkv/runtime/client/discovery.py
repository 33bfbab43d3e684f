"""Finds the cluster for programs and commands that name none. All commands and `Client()` take the first of these:

    1. the manager that ZKV_MANAGER names
    2. the cluster that `zkv-launch` runs in the run directory: that of ZKV_RUN_DIR, else ~/.zkv/default
    3. the manager at tcp://127.0.0.1:5550, where one listens unless told otherwise

The secret is that of ZKV_SECRET_FILE; else that of the URL in ZKV_MANAGER or of the cluster in the run directory, if
that is the cluster that is meant.

`zkv-client` is a new process for each operation, so nothing is imported here that takes time, not even pathlib.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zkv.core.locations import Location, parse_location
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, managers_in
from zkv.errors import ManagerUnreachable, SettingError, ZkvError
from zkv.runtime.files.origin import is_copied_cluster
from zkv.runtime.system import has_proc, path_of_descriptor

__all__ = [
    "CLUSTER_FILE",
    "CONTROL_SOCKET",
    "address_of",
    "find_location",
    "find_manager",
    "find_secret",
    "default_run_dir",
]

CLUSTER_FILE: Final = "cluster.json"
CONTROL_SOCKET: Final = "control.sock"
"""Files of a run directory; see `zkv.launcher.files.rundir`."""
# The system's limit on the path of a Unix socket is 108 bytes on Linux, 104 on macOS, its terminator included.
_PATH_LIMIT_BYTES: Final = 100


def default_run_dir() -> str:
    """The directory in ZKV_RUN_DIR, or `~/.zkv/default`, which is the same in every working directory and login
    session."""
    return os.path.abspath(os.path.expanduser(os.environ.get("ZKV_RUN_DIR") or "~/.zkv/default"))


def find_location(named: str | None) -> Location:
    """Return the location of the cluster that `named` means. Its `managers` are never empty.

    If `named` has no host (None, `zkv://`, `zkv:///shop`), the managers are looked up, and ZKV_MANAGER also supplies
    the namespace and the options that `named` leaves out. Raises SettingError for a malformed name, and
    ManagerUnreachable if ZKV_RUN_DIR names a directory in which no cluster runs.
    """
    given = Location("") if named is None else parse_location(named)
    if given.managers:
        return given
    default = _location_in_environment()
    return Location(
        default.managers or _local_manager(),
        given.namespace or default.namespace,
        default.secret if given.secret is None else given.secret,
        default.timeout_s if given.timeout_s is None else given.timeout_s,
    )


def find_manager() -> str:
    """Return the managers' endpoints, as `tcp://HOST:PORT` with commas. Raises as `find_location`."""
    return find_location(None).managers


def _location_in_environment() -> Location:
    text = os.environ.get("ZKV_MANAGER")
    return parse_location(text, "ZKV_MANAGER") if text else Location("")


def _local_manager() -> str:
    found = _manager_in(default_run_dir())
    if found is None and os.environ.get("ZKV_RUN_DIR"):
        where = f"{default_run_dir()}, which ZKV_RUN_DIR names"
        error = ManagerUnreachable(f"no cluster runs in {where}: start a cluster there")
        error.certain = True
        raise error
    return found or DEFAULT_MANAGER


def find_secret(manager: str) -> str:
    """Return the file with the secret for this manager; "": there is none."""
    if named := os.environ.get(SECRET_ENV):
        return os.path.abspath(os.path.expanduser(named))
    with suppress(SettingError):  # a malformed ZKV_MANAGER does not concern a caller that names its own manager
        default = _location_in_environment()
        if default.secret and not set(managers_in(manager)).isdisjoint(managers_in(default.managers)):
            return os.path.abspath(os.path.expanduser(default.secret))
    with (
        suppress(OSError, ValueError, TypeError, KeyError),
        open(os.path.join(default_run_dir(), CLUSTER_FILE), "rb") as file,
    ):
        cluster = json.load(file)
        if cluster["secret"] and is_launched(manager):
            return str(cluster["secret"])
    return ""


def is_launched(manager: str) -> bool:
    """Whether this names the cluster in the usual run directory."""
    meant = set(managers_in(manager.replace("//localhost:", "//127.0.0.1:")))
    return not meant.isdisjoint(managers_in(_manager_in(default_run_dir()) or ""))


def _manager_in(run_dir: str) -> str | None:
    try:
        with open(os.path.join(run_dir, CLUSTER_FILE), "rb") as file:
            cluster = json.load(file)
        endpoint = cluster["manager"]["endpoint"]
        if is_copied_cluster(cluster, run_dir):
            return None
        if str(cluster.get("on")).startswith("ssh:"):
            return str(endpoint)  # that outlives its launcher
        # A killed launcher leaves its file behind, but only a running one accepts connections.
        with (
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as launcher,
            address_of(os.path.join(run_dir, CONTROL_SOCKET)) as address,
            suppress(BlockingIOError),  # it runs, but is busy
        ):
            launcher.setblocking(False)
            launcher.connect(address)
    except (OSError, ValueError, TypeError, KeyError, ZkvError):
        return None
    return endpoint if isinstance(endpoint, str) else None


@contextmanager
def address_of(path: str) -> Iterator[str]:
    """Yield a name of the socket `path` that is short enough for a socket address. Raises LaunchError if there is
    none."""
    if len(os.fsencode(path)) <= _PATH_LIMIT_BYTES:
        yield path
        return
    if not has_proc():
        from zkv.errors import LaunchError

        raise LaunchError(f"{path} is too long for a socket: name a shorter directory with --run-dir", exit_status=2)
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"{path_of_descriptor(directory)}/{os.path.basename(path)}"
    finally:
        os.close(directory)
