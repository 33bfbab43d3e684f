"""Find the cluster for programs and commands that do not name one.

All commands and `Client()` use the first of these that applies:

1. The manager in ZKV_MANAGER.
2. The cluster that `zkv-launch` runs in the run directory, which is ZKV_RUN_DIR or else ~/.zkv/default.
3. The manager at the default endpoint, tcp://127.0.0.1:5550.

The secret comes from ZKV_SECRET_FILE, or else from the text in ZKV_SECRET. Otherwise it comes from the URL in
ZKV_MANAGER or from the run directory, provided that these refer to the same cluster.

The pytest plugin sets these variables to isolate a test run from the developer's cluster. The application under test
may change them again, so the search then also refuses every cluster that the tests have not started (`Isolation`).

`zkv-client` starts a new process for each operation, so this module avoids slow imports, including pathlib.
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
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, SECRET_TEXT_ENV, managers_in
from zkv.errors import START_COMMAND, ManagerUnreachable, SettingError, UsageError, ZkvError, holds_secret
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
]

CLUSTER_FILE: Final = "cluster.json"
CONTROL_SOCKET: Final = "control.sock"
"""File names in a run directory; see `zkv.launcher.files.rundir`."""
ISOLATED_ENV: Final = "ZKV_ISOLATED"
"""Set in a test run in which each test has its own cluster, or none. It passes `Isolation` to child processes."""
_OUTSIDE_OF_TEST: Final = (
    "there is no cluster, because the pytest option zkv_isolate is set and this call comes from outside a test that "
    "uses zkv_cluster: request that fixture, and move calls that run at import into a fixture or a test"
)
# The path of a Unix socket is limited to 108 bytes on Linux and 104 on macOS, including the terminator.
_PATH_LIMIT_BYTES: Final = 100


class Isolation:
    """The clusters that a search may find in an isolated test run.

    They are those that were admitted, and the one in the run directory if it was started after the isolation began. The
    process that runs the tests also keeps this in memory, because a test may empty the environment.
    """

    def __init__(self) -> None:
        self._text = ""
        """The time at which the isolation began, and the admitted endpoints, separated by spaces."""
        self._foreign: set[str] = set()
        """The endpoints of forbidden clusters that ZKV_MANAGER has named. The application may have kept a copy."""

    @property
    def is_active(self) -> bool:
        """Whether this process belongs to an isolated test run."""
        return bool(self._words())

    @contextmanager
    def since(self, began_s: float) -> Iterator[None]:
        """Isolate this process and its children during the block. `began_s` is the present Unix time.

        A run inside another one, such as a worker of pytest-xdist, continues the isolation of that one.
        """
        outer_text = self._text
        self._text = os.environ[ISOLATED_ENV] = " ".join(self._words()) or str(began_s)
        try:
            yield
        finally:
            self._text = outer_text
            if not outer_text:
                self._foreign.clear()

    def admit(self, managers: str) -> None:
        """Let searches find this cluster, until `withdraw` has been called as often."""
        if words := self._words():
            self._store([*words, *_endpoints_of(managers)])

    def withdraw(self, managers: str) -> None:
        """Undo `admit`, so that the variable does not grow with the number of tests."""
        if words := self._words():
            for endpoint in set(_endpoints_of(managers)).intersection(words):
                words.remove(endpoint)
            self._store(words)

    def check(self, managers: str) -> None:
        """Raise ManagerUnreachable if this is an isolated test run, and the cluster does not belong to it."""
        if self._allows(managers):
            return
        error = ManagerUnreachable(
            f"the pytest option zkv_isolate forbids the cluster at {managers}: the application has changed or removed "
            "ZKV_MANAGER or ZKV_RUN_DIR, as load_dotenv(override=True) does; leave these variables as they are in "
            "tests, or set ZKV_RUN_DIR to the cluster's run directory if a test has started it"
        )
        error.certain = True
        raise error

    def check_named(self, managers: str) -> None:
        """Check a cluster that the caller has named, if it may have taken the address from ZKV_MANAGER."""
        if self.is_active:
            self.note_environment()
            if self._foreign.intersection(_endpoints_of(managers)):
                self.check(managers)

    def note_environment(self) -> None:
        """Remember the cluster in ZKV_MANAGER for `check_named`, if it is forbidden."""
        with suppress(UsageError):  # a malformed address leads nowhere
            managers = _location_in_environment().managers
            if managers and not self._allows(managers):
                self._foreign.update(_endpoints_of(managers))

    def _allows(self, managers: str) -> bool:
        words = self._words()
        if not words or set(_endpoints_of(managers)).intersection(words):
            return True
        try:
            started_s = os.stat(os.path.join(default_run_dir(), CONTROL_SOCKET)).st_mtime
            return started_s >= float(words[0]) and is_launched(managers)
        except (OSError, ValueError):
            return False

    def _words(self) -> list[str]:
        return (self._text or os.environ.get(ISOLATED_ENV, "")).split()

    def _store(self, words: list[str]) -> None:
        os.environ[ISOLATED_ENV] = " ".join(words)
        if self._text:
            self._text = os.environ[ISOLATED_ENV]


ISOLATION: Final = Isolation()


def _endpoints_of(managers: str) -> list[str]:
    return managers_in(managers.replace("//localhost:", "//127.0.0.1:"))


def default_run_dir() -> str:
    """Return ZKV_RUN_DIR, or else `~/.zkv/default`, which does not depend on the working directory or login session."""
    return os.path.abspath(os.path.expanduser(os.environ.get("ZKV_RUN_DIR") or "~/.zkv/default"))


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
    if named := os.environ.get(SECRET_ENV):
        return os.path.abspath(os.path.expanduser(named))
    if os.environ.get(SECRET_TEXT_ENV) and not _is_path(os.environ[SECRET_TEXT_ENV]):
        from zkv.runtime.transport.secret import EnvironmentSecret

        return EnvironmentSecret()
    with suppress(SettingError):  # a malformed ZKV_MANAGER must not affect a caller that names its own manager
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
    return "" if ISOLATION.is_active else previous


def _is_path(value: str) -> bool:
    """Return whether the value of ZKV_SECRET is a path or a short name, rather than a secret, even a damaged one.

    Such a value is ignored. It belongs to an application written for zkv 0.2, which did not read this variable.
    """
    is_name = re.fullmatch(r"[\w-]{1,31}(?:[./][\w-]{1,31})*", value) is not None
    return not holds_secret(value) and (is_name or value.startswith(("/", "~", ".")) or os.path.exists(value))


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
