"""Find the cluster for programs and commands that do not name one.

All commands and `Client()` use the first of these that applies:

1. The manager in ZKV_MANAGER.
2. The cluster that `zkv launch` runs in the run directory, which is ZKV_RUN_DIR or else ~/.zkv/default.
3. The manager at the default endpoint, tcp://127.0.0.1:5550.

The secret comes from ZKV_SECRET_FILE, or else from the text in ZKV_SECRET. Otherwise it comes from the URL in
ZKV_MANAGER or from the run directory, provided that these refer to the same cluster, or from the record of a manager
that this account runs on this machine (`zkv.runtime.files.local_managers`).

The pytest plugin sets these variables to isolate a test run from the developer's cluster. The application under test
may change them again, so the search then also refuses the clusters that it could find before (`Isolation`).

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
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, SECRET_TEXT_ENV, managers_in, split_endpoint
from zkv.errors import START_COMMAND, ManagerUnreachable, SettingError, UsageError, ZkvError, holds_secret
from zkv.runtime.files.local_managers import recorded_secret
from zkv.runtime.files.origin import is_copied_cluster
from zkv.runtime.system import has_proc, path_of_descriptor

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import SecretSource

__all__ = [
    "CLUSTER_FILE",
    "CONTROL_SOCKET",
    "ISOLATED_ENV",
    "ISOLATION",
    "address_of",
    "find_location",
    "find_manager",
    "find_secret",
    "default_run_dir",
    "local_secret",
]

CLUSTER_FILE: Final = "cluster.json"
CONTROL_SOCKET: Final = "control.sock"
"""File names in a run directory; see `zkv.launcher.files.rundir`."""
DEFAULT_RUN_DIR: Final = "~/.zkv/default"
ISOLATED_ENV: Final = "ZKV_ISOLATED"
"""Set in a test run in which each test has its own cluster, or none. It passes `Isolation` to child processes."""
_OUTSIDE_OF_TEST: Final = (
    "there is no cluster, because the pytest option zkv_isolate is set and this call comes from outside a test that "
    "uses zkv_cluster: request that fixture, and move calls that run at import into a fixture or a test"
)
# The path of a Unix socket is limited to 108 bytes on Linux and 104 on macOS, including the terminator.
_PATH_LIMIT_BYTES: Final = 100


class Isolation:
    """The developer's clusters, which an isolated test run must not find.

    The process that runs the tests also keeps them in memory, because a test may empty the environment.
    """

    def __init__(self) -> None:
        self._text = ""
        """The value of ZKV_ISOLATED: "1", and then the forbidden endpoints, separated by spaces."""
        self._leaked: set[str] = set()
        """The endpoints that ZKV_MANAGER has named during the run. The application may have kept a copy."""

    @property
    def is_active(self) -> bool:
        """Whether this process belongs to an isolated test run."""
        return bool(self._words())

    @contextmanager
    def forbidding_developers_clusters(self) -> Iterator[str]:
        """Forbid the clusters that a search can find now, and yield the value of ZKV_ISOLATED for child processes.

        A run inside another one, such as a worker of pytest-xdist, continues the isolation of that one.
        """
        outer_text = self._text
        self._text = " ".join(self._words() or ["1", *_developers_endpoints()])
        try:
            yield self._text
        finally:
            self._text = outer_text

    def check(self, managers: str) -> None:
        """Raise ManagerUnreachable if a search has found a forbidden cluster."""
        if set(self._words()).isdisjoint(_endpoints_of(managers)):
            return
        error = ManagerUnreachable(
            f"the pytest option zkv_isolate forbids your own cluster at {managers}: the application has changed or "
            "removed ZKV_MANAGER or ZKV_RUN_DIR, as load_dotenv(override=True) does; leave these variables as they "
            "are in tests"
        )
        error.certain = True
        raise error

    def check_named(self, managers: str) -> None:
        """Check a cluster that the caller has named, if it may have taken the address from ZKV_MANAGER."""
        self.note_environment()
        if self._leaked.intersection(_endpoints_of(managers)):
            self.check(managers)

    def note_environment(self) -> None:
        """Remember the cluster in ZKV_MANAGER for `check_named`, if it is forbidden."""
        words = self._words()
        if words:
            self._leaked.update(set(_endpoints_in_environment()).intersection(words))

    def _words(self) -> list[str]:
        return (self._text or os.environ.get(ISOLATED_ENV, "")).split()


ISOLATION: Final = Isolation()


def _endpoints_of(managers: str) -> list[str]:
    return managers_in(managers.replace("//localhost:", "//127.0.0.1:"))


def _endpoints_in_environment() -> list[str]:
    try:
        managers = _location_in_environment().managers
    except UsageError:  # a malformed address leads nowhere
        return []
    return _endpoints_of(managers) if managers else []


def _developers_endpoints() -> list[str]:
    """Return the endpoints of every cluster that a search can find, whichever variables are removed."""
    endpoints = _endpoints_in_environment()
    for run_dir in (default_run_dir(), os.path.expanduser(DEFAULT_RUN_DIR)):
        managers = _manager_in(run_dir)
        if managers:
            endpoints += _endpoints_of(managers)
    # If the default port is free, the tests may use it for a cluster of their own.
    if _is_in_use(DEFAULT_MANAGER):
        endpoints.append(DEFAULT_MANAGER)
    return endpoints


def _is_in_use(endpoint: str) -> bool:
    """Return whether a process listens at an endpoint of this machine. This does not connect to it."""
    with socket.socket() as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind(split_endpoint(endpoint))
        except OSError:
            return True
    return False


def default_run_dir() -> str:
    """Return ZKV_RUN_DIR, or else `~/.zkv/default`, which does not depend on the working directory or login session."""
    return os.path.abspath(os.path.expanduser(os.environ.get("ZKV_RUN_DIR") or DEFAULT_RUN_DIR))


def find_location(named: str | None) -> Location:
    """Return the location of the cluster that `named` refers to. Its `managers` field is never empty.

    If `named` has no host (None, `zkv://`, `zkv:///shop`), the managers are discovered, and ZKV_MANAGER also supplies
    the namespace and any options that `named` omits. Raises SettingError for a malformed name, and ManagerUnreachable
    if ZKV_RUN_DIR names a directory in which no cluster is running, or if an isolated test run forbids the cluster.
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
    ISOLATION.check(managers)
    return managers


def _location_in_environment() -> Location:
    text = os.environ.get("ZKV_MANAGER")
    return parse_location(text, "ZKV_MANAGER") if text else Location("")


def _local_manager(previous: str = "") -> str:
    found = _manager_in(default_run_dir())
    if found is None and os.environ.get("ZKV_RUN_DIR"):
        where = f"{default_run_dir()} (from ZKV_RUN_DIR)"
        text = f"no cluster is running in {where}: start one with `{START_COMMAND}`"
        error = ManagerUnreachable(_OUTSIDE_OF_TEST if ISOLATION.is_active else text)
        error.certain = True
        raise error
    return found or previous or DEFAULT_MANAGER


def find_secret(manager: str, previous: SecretSource = "") -> SecretSource:
    """Return the secret for this manager, or "" if there is none. Raises SettingError if a variable is misused.

    A caller that has used a secret passes it as `previous`, and gets it back if no other is found, so that it never
    falls back to an unencrypted cluster. In an isolated test run, that secret belonged to an earlier test's cluster.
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
    return local_secret(manager) or ("" if ISOLATION.is_active else previous)


def local_secret(manager: str) -> str:
    """Return the path of the secret of a cluster that this account runs, or "" if `manager` belongs to none."""
    with (
        suppress(OSError, ValueError, TypeError, KeyError),
        open(os.path.join(default_run_dir(), CLUSTER_FILE), "rb") as file,
    ):
        cluster = json.load(file)
        if cluster["secret"] and is_launched(manager):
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
    meant = set(_endpoints_of(manager))
    return not meant.isdisjoint(managers_in(_manager_in(default_run_dir()) or ""))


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
