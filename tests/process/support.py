"""Helpers for tests with real processes: run commands, wait for conditions, and find leftover processes."""

from __future__ import annotations

import ctypes
import os
import select
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from multiprocessing import resource_tracker
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from tests.support.processes import child_environment
from tests.support.servers import permitted
from zkv import LocalCluster

# Every descendant of the test process inherits this variable, even one that has been orphaned. It does not start with
# ZKV_, because those variables are settings, which a launcher does not pass on.
MARK = f"ZKVTEST_{uuid.uuid4().hex}"
os.environ[MARK] = "1"

WAIT_S = 30.0
"""Timeout of any wait in a test. Only a failing test waits this long."""

COMMAND_S = 4 * WAIT_S
"""Timeout of a whole command, which can wait several times. A start that changes the number of shards runs three
clusters in turn, and copies the data between them.
"""

STEADY = {"suspect_ms": 10_000, "dead_ms": 20_000}
"""Settings with which a stalled node is neither suspected nor declared down. A killed node is still detected at once,
because the launcher reports its exit. A restarted manager needs up to these times to learn the cluster's time,
and writes with a TTL wait for that.
"""
BRIEFLY_STEADY = {"dead_ms": 5000}
"""For a test that restarts the manager: a node that stalls for two seconds is suspected, but not declared down."""

NO_FAILOVER = {"dead_ms": STEADY["dead_ms"]}
"""The part of `STEADY` for a cluster whose manager restarts, or which resumes from its data directory."""

PAST_STALL_S = 3.5
"""A timeout that a test waits for, but that must not pass merely because a process stalls for two seconds."""


def as_flags(settings: dict[str, int]) -> tuple[str, ...]:
    """Return the flags of `zkv-launch start` for settings such as `STEADY`."""
    return tuple(f"--{name.replace('_', '-')}={value}" for name, value in settings.items())


def eventually(holds: Callable[[], Any], what: str) -> Any:
    """Wait until `holds()` is true, and return its result. Fail the test after `WAIT_S`."""
    deadline = time.monotonic() + WAIT_S
    while not (result := holds()):
        assert time.monotonic() < deadline, f"never happened: {what}"
        select.select([], [], [], 0.01)
    return result


def with_growing_timeout(attempt: Callable[[float], Any], what: str) -> Any:
    """Call `attempt` with ever longer timeouts until its result is true, and return that.

    This is for a call that must time out, but only after something else has happened within the same timeout.
    """
    for timeout_s in (0.1, 0.4, 1.6, 6.4, WAIT_S):
        if result := attempt(timeout_s):
            return result
    raise AssertionError(f"never happened: {what}")


def pidfd_open(pid: int) -> int:
    """Do what `os.pidfd_open` does, which is missing from Pythons that are built for old systems, such as conda's."""
    number_of_call = 434
    if (pidfd := ctypes.CDLL(None, use_errno=True).syscall(number_of_call, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return pidfd


def gone(pid: int, timeout_s: float = WAIT_S) -> bool:
    """Wait for any process, child or not, to exit, and return whether it did in time. A zombie has exited."""
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        return bool(select.select([pidfd], [], [], timeout_s)[0])
    finally:
        os.close(pidfd)


def is_up(pid: int) -> bool:
    """Return whether a process is running. A zombie is not."""
    return not gone(pid, 0)


def marked_processes() -> dict[int, str]:
    """Return the command line of each running process that the tests started, by pid."""
    found = {}
    own = os.getpid(), vars(resource_tracker._resource_tracker)["_pid"]  # the tracker exits with this process
    for directory in Path("/proc").glob("[0-9]*"):
        pid = int(directory.name)
        try:
            if pid not in own and f"{MARK}=1".encode() in (directory / "environ").read_bytes().split(b"\0"):
                command = (directory / "cmdline").read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
                if is_up(pid):
                    found[pid] = command
        except OSError:
            continue
    return found


def own_listeners(pid: int | str = "self") -> set[str]:
    """Return the inodes of a process's listening sockets."""
    own = set()
    for fd in Path(f"/proc/{pid}/fd").glob("*"):
        try:
            own.add(os.readlink(fd))
        except OSError:
            continue
    if not any(target.startswith("socket:") for target in own):
        return set()  # the kernel takes long to list all connections of the machine
    inodes = set()
    for table in ("tcp", "tcp6"):
        try:
            lines = Path(f"/proc/self/net/{table}").read_text().splitlines()[1:]
        except OSError:
            continue
        inodes |= {line.split()[9] for line in lines if " 0A " in line and line.split()[3] == "0A"}
    return {inode for inode in inodes if f"socket:[{inode}]" in own}


@contextmanager
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """Yield an idle process, and kill it when the block exits."""
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"]) as process:
        try:
            yield process
        finally:
            process.kill()


def command(name: str, *arguments: str) -> list[str]:
    """Return the command line of `zkv-NAME`. It works even if the scripts are not installed.

    A node or manager gets the flags with which it runs without a secret or a data directory, if it is given none.
    """
    return permitted([sys.executable, "-P", "-m", f"zkv.cli.{name}", *arguments])


def environment(**extra: str) -> dict[str, str]:
    """Return an environment in which commands run this checkout, with no ZKV_… settings except those in `extra`."""
    return {name: value for name, value in child_environment().items() if not name.startswith("ZKV_")} | extra


SHORT = ("admin", "client", "launch")
"""Short-lived commands, which `run` calls in this process, because there are hundreds of calls and starting a process
takes 0.3 s. Tests of signals, pipes and child processes start real processes.
"""
WITH_CHILDREN = {"lock", "start"}
"""The subcommands that `run` leaves to a real process. Their children need its file descriptors, or outlive it."""


def invoke(name: str, *arguments: str, stdin: bytes | None = None, **extra: str) -> Result:
    """Call `zkv-NAME` in this process, and check that it prints no traceback."""
    main = import_module(f"zkv.cli.{name}").main
    unset = dict.fromkeys(variable for variable in os.environ if variable.startswith("ZKV_"))
    result = CliRunner(env=unset | extra).invoke(main, arguments, stdin, prog_name=f"zkv-{name}")
    if not isinstance(result.exception, SystemExit | None):
        raise result.exception
    assert "Traceback" not in result.stderr
    return result


def run(name: str, *arguments: str, **extra: str) -> subprocess.CompletedProcess[str]:
    """Run `zkv-NAME`, and check that it prints no traceback."""
    if name in SHORT and WITH_CHILDREN.isdisjoint(arguments):
        result = invoke(name, *arguments, stdin=None, **extra)
        return subprocess.CompletedProcess(arguments, result.exit_code, result.stdout, result.stderr)
    done = subprocess.run(
        command(name, *arguments),
        env=environment(**extra),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=COMMAND_S,
        check=False,
    )
    assert "Traceback" not in done.stderr
    return done


def answering(answer: str, name: str, *arguments: str, **extra: str) -> subprocess.CompletedProcess[str]:
    """Run `zkv-NAME` with a terminal as its standard input, and type `answer` on it."""
    controller, terminal = os.openpty()
    try:
        os.write(controller, f"{answer}\n".encode())
        return subprocess.run(
            command(name, *arguments),
            env=environment(**extra),
            stdin=terminal,
            stdout=subprocess.PIPE,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
    finally:
        os.close(controller)
        os.close(terminal)


def succeed(name: str, *arguments: str, **extra: str) -> str:
    """Run `zkv-NAME`, check that it succeeds with nothing on stderr, and return its output."""
    done = run(name, *arguments, **extra)
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout


@contextmanager
def cluster_of_module(tmp_path_factory: pytest.TempPathFactory, **options: Any) -> Iterator[LocalCluster]:
    """Yield a `STEADY` cluster for all tests of a module, without the developer's ZKV_… settings. Check that it
    leaves no files.
    """
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("ZKV_")]:
            patch.delenv(name)
        temporary = tmp_path_factory.mktemp("tmp")
        # Only the cluster gets this directory, because another fixture of the module may be closed after it.
        with patch.context() as starting:
            starting.setattr(tempfile, "tempdir", str(temporary))
            cluster = LocalCluster(**STEADY | options)
        with cluster:
            yield cluster
        files = [*temporary.iterdir()]
        assert not files, f"files are left: {files}"


def own_network() -> list[str]:
    """Return the prefix that runs a command in a new network namespace, or [] if the system does not allow that."""
    command = ["unshare", "--user", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    try:
        allowed = subprocess.run([*command, "true"], capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        allowed = False
    return command if allowed else []


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
