"""Find the cluster for programs and commands that do not name one.

All commands and `Client()` use the first of these that applies:

1. The manager in ZKV_MANAGER.
2. The cluster that `zkv launch` runs in the run directory, which is ZKV_RUN_DIR or else ~/.zkv/default.
3. The manager at the default endpoint, tcp://127.0.0.1:5550.

The secret comes from ZKV_SECRET_FILE, or else from the text in ZKV_SECRET. Otherwise it comes from the URL in
ZKV_MANAGER or from the run directory, provided that these refer to the same cluster, or from the record of a manager
that this account runs on this machine (`zkv.runtime.files.local_managers`).

While the manager of a local cluster is down, a client starts from the nodes in the run directory (`local_nodes`).

The pytest plugin and `zkv scratch` set these variables. A program may change or remove them again, so the search also
obeys the process's isolation (`zkv.runtime.client.isolation`).

`zkv-client` starts a new process for each operation, so this module avoids slow imports.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from zkv.core.locations import Location, parse_location
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, SECRET_TEXT_ENV, is_loopback, managers_in, split_endpoint
from zkv.errors import START_COMMAND, ManagerUnreachable, SettingError, UsageError, ZkvError, holds_secret
from zkv.runtime.client.isolation import current_isolation, is_allowed
from zkv.runtime.files.local_managers import recorded_secret
from zkv.runtime.files.origin import is_copied_cluster
from zkv.runtime.system import has_proc, is_listened_on, path_of_descriptor

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import SecretSource

__all__ = [
    "CLUSTER_FILE",
    "CONTROL_SOCKET",
    "address_of",
    "check_found",
    "check_named",
    "check_run_dir",
    "find_location",
    "find_manager",
    "find_secret",
    "default_run_dir",
    "local_nodes",
    "local_secret",
    "own_run_dirs",
    "pids_in",
]

CLUSTER_FILE: Final = "cluster.json"
CONTROL_SOCKET: Final = "control.sock"
"""File names in a run directory; see `zkv.launcher.files.rundir`."""
DEFAULT_RUN_DIR: Final = "~/.zkv/default"
LOCAL_NODES_ASKED: Final = 8
"""The largest number of nodes in a run directory that a client asks for the map."""
own_run_dirs: Final[dict[str, str]] = {}
"""The run directory of each `LocalCluster` that this process has started, by the endpoint of its manager."""
_OUTSIDE_OF_TEST: Final = (
    "there is no cluster, because the tests are isolated and this call comes from outside a test that uses "
    "zkv_cluster: request that fixture, and move calls that run at import or in a fixture of a wider scope into a test"
)
_ADVICE_FOR_TESTS: Final = (
    "the tests are isolated, and have not started the cluster at {}: call zkv only in a test that uses zkv_cluster, "
    "or in its fixtures of the same scope. Set the application's address to zkv:// in tests, and do not let a .env "
    "file override ZKV_MANAGER or ZKV_RUN_DIR. To use that cluster on purpose, call zkv.pytest_plugin.allow_cluster"
)
_ADVICE_FOR_SCRATCH: Final = (
    "this command is isolated by `zkv scratch`, but ZKV_MANAGER or ZKV_RUN_DIR now leads to the cluster at {}: do not "
    "let a .env file override them. To use that cluster on purpose, run the command outside `zkv scratch`"
)
# The path of a Unix socket is limited to 108 bytes on Linux and 104 on macOS, including the terminator.
_PATH_LIMIT_BYTES: Final = 100


def check_found(managers: str) -> None:
    """Raise ManagerUnreachable if this process is isolated from a cluster that a search has found."""
    isolation = current_isolation()
    if isolation is None:
        return
    for manager in managers_in(managers):  # a client uses whichever of them answers
        if is_allowed(manager):
            continue
        if _is_same_cluster(manager, _manager_in(isolation.run_dir) or ""):  # it may run on other machines
            continue
        if any(_is_node_in(run_dir, manager) for run_dir in (isolation.run_dir, *own_run_dirs.copy().values())):
            continue
        if _is_free(manager):
            continue  # a manager that was started in the background may not be listening yet
        advice = _ADVICE_FOR_TESTS if isolation.is_test else _ADVICE_FOR_SCRATCH
        raise _certainly_unreachable(advice.format(manager))


def check_named(managers: str) -> None:
    """Raise ManagerUnreachable if this process is isolated from a cluster that the caller has named."""
    isolation = current_isolation()
    if isolation is None:
        return
    is_from_variable = False
    with suppress(UsageError):  # a malformed address leads nowhere
        is_from_variable = _is_same_cluster(managers, _location_in_environment().managers)
    if isolation.is_test or is_from_variable:
        check_found(managers)


def check_run_dir(run_dir: str) -> None:
    """Raise ManagerUnreachable if this process is isolated from the cluster that is running in a directory."""
    managers = _manager_in(run_dir) if current_isolation() else None
    if managers is None:
        return
    if os.path.abspath(run_dir) == default_run_dir():
        check_found(managers)
    else:
        check_named(managers)


def _is_same_cluster(managers: str, others: str) -> bool:
    return not set(_endpoints_of(managers)).isdisjoint(_endpoints_of(others))


def _endpoints_of(managers: str) -> list[str]:
    return managers_in(managers.replace("//localhost:", "//127.0.0.1:"))


def _is_free(endpoint: str) -> bool:
    return is_loopback(endpoint) and not is_listened_on(split_endpoint(endpoint)[1])


def _certainly_unreachable(text: str) -> ManagerUnreachable:
    error = ManagerUnreachable(text)
    error.certain = True
    return error


def default_run_dir() -> str:
    """Return ZKV_RUN_DIR, or else `~/.zkv/default`, which does not depend on the working directory or login session.

    An isolated process has the directory of its own cluster in place of the latter.
    """
    isolation = current_isolation()
    fallback = DEFAULT_RUN_DIR if isolation is None else isolation.run_dir
    return os.path.abspath(os.path.expanduser(os.environ.get("ZKV_RUN_DIR") or fallback))


def find_location(named: str | None) -> Location:
    """Return the location of the cluster that `named` refers to. Its `managers` field is never empty.

    If `named` has no host (None, `zkv://`, `zkv:///shop`), the managers are discovered, and ZKV_MANAGER also supplies
    the namespace and any options that `named` omits. Raises SettingError for a malformed name, and ManagerUnreachable
    if ZKV_RUN_DIR names a directory in which no cluster is running, or if this process is isolated from the cluster.
    """
    given = Location("") if named is None else parse_location(named)
    if given.managers:
        return given
    default = _location_in_environment()
    return Location(
        find_manager(),
        given.namespace or default.namespace,
        default.secret if given.secret is None else given.secret,
        default.timeout_s if given.timeout_s is None else given.timeout_s,
    )


def find_manager(previous: str = "") -> str:
    """Return the managers' endpoints as comma-separated `tcp://HOST:PORT`. Raises the same errors as `find_location`.

    A caller that has used a cluster passes it as `previous`, and gets it back if no other is found. While its own
    cluster is stopped, it therefore does not join an unrelated one at the default endpoint.
    """
    managers = _location_in_environment().managers or _local_manager(previous)
    check_found(managers)
    return managers


def _location_in_environment() -> Location:
    text = os.environ.get("ZKV_MANAGER")
    return parse_location(text, "ZKV_MANAGER") if text else Location("")


def _local_manager(previous: str = "") -> str:
    found = _manager_in(default_run_dir())
    isolation = current_isolation()
    if found is None and isolation is not None and default_run_dir() == os.devnull:
        raise _certainly_unreachable(_OUTSIDE_OF_TEST)
    if found is None and (isolation is not None or os.environ.get("ZKV_RUN_DIR")):
        where = f"{default_run_dir()} (from ZKV_RUN_DIR)"
        raise _certainly_unreachable(f"no cluster is running in {where}: start one with `{START_COMMAND}`")
    return found or previous or DEFAULT_MANAGER


def find_secret(manager: str, previous: SecretSource = "") -> SecretSource:
    """Return the secret for this manager, or "" if there is none. Raises SettingError if a variable is misused.

    A caller that has used a secret passes it as `previous`, and gets it back if no other is found, so that it never
    falls back to an unencrypted cluster.
    """
    if holds_secret(os.environ.get(SECRET_ENV, "")):
        raise SettingError(f"{SECRET_ENV} must be a path, not the secret itself: put that into {SECRET_TEXT_ENV}")
    named = os.environ.get(SECRET_ENV)
    if named:
        return os.path.abspath(os.path.expanduser(named))
    if os.environ.get(SECRET_TEXT_ENV) and not _is_path(os.environ[SECRET_TEXT_ENV]):
        from zkv.runtime.transport.secret import EnvironmentSecret

        return EnvironmentSecret()
    with suppress(SettingError):  # a malformed ZKV_MANAGER must not affect a caller that names its own manager
        default = _location_in_environment()
        if default.secret and not set(managers_in(manager)).isdisjoint(managers_in(default.managers)):
            return os.path.abspath(os.path.expanduser(default.secret))
    return local_secret(manager) or previous


def local_secret(manager: str) -> str:
    """Return the path of the secret of a cluster that this account runs, or "" if `manager` belongs to none."""
    with (
        suppress(OSError, ValueError, TypeError, KeyError),
        open(os.path.join(default_run_dir(), CLUSTER_FILE), "rb") as file,
    ):
        cluster = json.load(file)
        if cluster["secret"] and (is_launched(manager) or _is_node_in(default_run_dir(), manager)):
            return str(cluster["secret"])
    try:
        return recorded_secret(manager)
    except (OSError, SettingError):  # the connection reports a malformed address
        return ""


def _is_path(value: str) -> bool:
    """Return whether the value of ZKV_SECRET is a path or a short name, rather than a secret, even a damaged one.

    Such a value is ignored. An application may use this variable for the path of its secret, or for another purpose.
    """
    is_name = re.fullmatch(r"[\w-]{1,31}(?:[./][\w-]{1,31})*", value) is not None
    if holds_secret(value):
        return False
    return is_name or value.startswith(("/", "~", ".")) or os.path.exists(value)


def is_launched(manager: str) -> bool:
    """Return whether `manager` belongs to the cluster in the default run directory."""
    return _is_same_cluster(manager, _manager_in(default_run_dir()) or "")


def local_nodes(managers: str) -> list[str]:
    """Return the endpoints of some running nodes, if `managers` names a cluster whose run directory is known."""
    run_dir = own_run_dirs.get(managers) or default_run_dir()
    if not _is_same_cluster(managers, _manager_in(run_dir) or ""):
        return []
    return _nodes_in(run_dir)[:LOCAL_NODES_ASKED]


def pids_in(run_dir: str | os.PathLike[str], *, managers: str = "", with_nodes: bool = True) -> list[int]:
    """Return the pids of the launcher of a run directory, and of its manager and its nodes on this machine.

    If `managers` is given and names another cluster, the result is empty.
    """
    try:
        with open(os.path.join(run_dir, CLUSTER_FILE), "rb") as file:
            cluster = json.load(file)
        if managers and not _is_same_cluster(managers, cluster["manager"]["endpoint"]):
            return []
        processes = [cluster["supervisor"], cluster["manager"]]
        if with_nodes:
            processes += cluster["nodes"]
        # Only a process that runs on this machine has a start time.
        return [int(process["pid"]) for process in processes if process and process["start_time"]]
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return []


def _is_node_in(run_dir: str, endpoints: str) -> bool:
    """Return whether one of `endpoints` is that of a node of the cluster that is running in a directory."""
    return _is_same_cluster(endpoints, ",".join(_nodes_in(run_dir))) and _manager_in(run_dir) is not None


def _nodes_in(run_dir: str) -> list[str]:
    try:
        with open(os.path.join(run_dir, CLUSTER_FILE), "rb") as file:
            return [str(node["endpoint"]) for node in json.load(file)["nodes"] if node["up"] and node["endpoint"]]
    except (OSError, ValueError, TypeError, KeyError):
        return []


def _manager_in(run_dir: str) -> str | None:
    try:
        with open(os.path.join(run_dir, CLUSTER_FILE), "rb") as file:
            cluster = json.load(file)
        endpoint = cluster["manager"]["endpoint"]
        if is_copied_cluster(cluster, run_dir):
            return None
        if str(cluster.get("on")).startswith("ssh:"):
            return str(endpoint)  # a cluster started over ssh outlives its launcher
        # A killed launcher leaves its file behind, so check that it accepts connections.
        with (
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as launcher,
            address_of(os.path.join(run_dir, CONTROL_SOCKET)) as address,
            suppress(BlockingIOError),  # the launcher is running but busy
        ):
            launcher.setblocking(False)
            launcher.connect(address)
    except (OSError, ValueError, TypeError, KeyError, ZkvError):
        return None
    return endpoint if isinstance(endpoint, str) else None


@contextmanager
def address_of(path: str) -> Iterator[str]:
    """Yield a path to the Unix socket `path` that fits in a socket address. Raises LaunchError if there is none."""
    if len(os.fsencode(path)) <= _PATH_LIMIT_BYTES:
        yield path
        return
    if not has_proc():
        from zkv.errors import LaunchError

        raise LaunchError(f"the socket path {path} is too long: choose a shorter --run-dir", exit_status=2)
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"{path_of_descriptor(directory)}/{os.path.basename(path)}"
    finally:
        os.close(directory)
