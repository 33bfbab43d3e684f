"""Child processes of the launcher: starts them so that they cannot outlive it, signals them, and reaps them at once.

Three things keep a child from being left behind, or mistaken for another process:

- On Linux the kernel sends it SIGKILL when the launcher ends, for whatever reason, and SIGKILL ends a stopped process
  too. Elsewhere the child checks now and then whether its launcher has ended (`zkv.runtime.parent_process`).
- It has a process group of its own, so Ctrl-C reaches only the launcher, which then stops its children in order.
- Only its launcher reaps it, so its pid cannot be reused while the launcher may still signal it. Other processes read
  the pid and the start time from `cluster.json`, and `signal_process` compares both. That file may be a copy, or older
  than the last reboot, so they also check with `works_in` that the process belongs to their directory.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import zkv
from zkv.launcher.loop import Loop
from zkv.runtime import system
from zkv.runtime.parent_process import PARENT_PID_ENV
from zkv.runtime.system import die_with, start_time_of

__all__ = ["Child", "Process", "child_environment", "python_command", "works_in"]

_SERVERS = frozenset({"zkv.cli.node", "zkv.cli.manager", "zkv.remote.keeper"})
_ENDPOINT_LIMIT_BYTES = 4096
# A killed process is gone at once, unless a device holds it up in the kernel.
_DEATH_TIMEOUT_S = 5.0


def python_command(module: str, *arguments: str) -> list[str]:
    """The command line that runs `module` of this installation with the Python that runs now."""
    # -P: neither the working directory nor anything in it is searched for modules.
    return [sys.executable, "-P", "-m", module, *arguments]


def child_environment() -> dict[str, str]:
    """The environment for a child process: it finds the same `zkv`, and knows its parent's pid.

    It does not inherit ZKV_ variables. The launcher passes settings as flags, and a variable might contradict them.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZKV_")}
    home = Path(zkv.__file__).resolve().parent.parent
    if home.name not in ("site-packages", "dist-packages"):  # a checkout that is not installed
        paths = [str(home), *environment.get("PYTHONPATH", "").split(os.pathsep)]
        environment["PYTHONPATH"] = os.pathsep.join(path for path in dict.fromkeys(paths) if path)
    environment[PARENT_PID_ENV] = str(os.getpid())
    environment["PYTHONUNBUFFERED"] = "1"
    return environment


class Process(ABC):
    """A node or a manager, wherever it runs."""

    pid: int | None = None
    start_time: str | None = None
    """Only on this machine."""
    start_requested = True
    """Whether its machine was told to start it."""
    was_reaped = True
    """Whether its end, when it comes, is certain. One on another machine may only be out of reach."""

    def __init__(self, name: str, boot_id: int | None = None) -> None:
        self.name = name
        self.boot_id = boot_id
        self.endpoint: str | None = None
        self.up = True
        self.stopped = False
        """Whether it was sent SIGSTOP and not SIGCONT since."""
        self.exit_status: int | None = None
        """As in subprocess: a negative number is the signal that ended it. None while it runs."""

    @abstractmethod
    def signal(self, number: int) -> None:
        """Send a signal; does nothing if it has ended."""

    def terminate(self) -> None:
        """Ask it to end. A stopped process cannot react to that, so it is continued as well."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)

    def describe_exit(self) -> str:
        """`was killed by SIGKILL`, `ended with status 2`."""
        if self.exit_status is None:
            return "runs"
        if self.exit_status < 0:
            with contextlib.suppress(ValueError):
                return f"was killed by {signal.Signals(-self.exit_status).name}"
        return f"ended with status {self.exit_status}"

    def record(self) -> dict[str, Any]:
        """Its entry in `cluster.json`."""
        return {
            "name": self.name,
            "pid": self.pid if self.up else None,
            "start_time": self.start_time if self.up else None,
            "endpoint": self.endpoint,
            "up": self.up,
        } | ({"boot": f"{self.boot_id:016x}"} if self.boot_id is not None else {})


class Child(Process):
    """A process that writes its endpoint to a pipe once it is ready, and whose end is noticed at once.

    Must be made in the launcher's main thread: the kernel ties the death signal to the thread that forked.
    """

    def __init__(
        self,
        loop: Loop,
        name: str,
        command: Sequence[str],
        *,
        log: Path,
        on_ready: Callable[[Child], None],
        on_exit: Callable[[Child], None],
        boot_id: int | None = None,
        pass_fds: Sequence[int] = (),
        environment: Mapping[str, str] | None = None,
        persistent: bool = False,
    ) -> None:
        """Start it. Its standard error is appended to `log`; `--ready-fd` is added to `command`. It inherits
        `pass_fds`. `environment`: variables in addition to those of `child_environment`. `lasting`: it does outlive
        this process. Raises OSError."""
        super().__init__(name, boot_id)
        self._loop = loop
        self._on_ready = on_ready
        self._on_exit = on_exit
        self._line = b""
        self._pidfd: int | None = None
        self._ready_fd: int | None
        self._ready_fd, ready_write = os.pipe()
        try:
            with log.open("ab") as output:
                self._popen = subprocess.Popen(
                    [*command, "--ready-fd", str(ready_write)],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=(ready_write, *pass_fds),
                    cwd=log.parent,
                    env=child_environment() | dict(environment or {}) | ({PARENT_PID_ENV: ""} if persistent else {}),
                    start_new_session=persistent,
                    process_group=None if persistent else 0,
                    preexec_fn=None if persistent else die_with(os.getpid()),
                )
        except OSError:
            os.close(self._ready_fd)
            raise
        finally:
            os.close(ready_write)
        self.pid = self._popen.pid
        self.start_time = start_time_of(self.pid)
        os.set_blocking(self._ready_fd, False)
        loop.add(self._ready_fd, self._read_ready)
        self._pidfd = system.open_pidfd(self.pid)
        if self._pidfd is not None:  # otherwise SIGCHLD is enough
            loop.add(self._pidfd, self.reap)

    def signal(self, number: int) -> None:
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.stopped = number == signal.SIGSTOP
        self._popen.send_signal(number)

    def reap(self) -> None:
        """If it has ended: note that and call `on_exit`, once."""
        if not self.up or self._popen.poll() is None:
            return
        self.up = False
        self.exit_status = self._popen.returncode
        self._read_ready()  # it may have become ready and died in one turn of the loop
        self._close_ready()
        if self._pidfd is not None:
            self._loop.remove(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = None
        self._on_exit(self)

    def wait_for_death(self) -> None:
        """Block until it has ended, for a process that was just killed."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._popen.wait(_DEATH_TIMEOUT_S)

    def _read_ready(self) -> None:
        if self._ready_fd is None:
            return
        try:
            data = os.read(self._ready_fd, _ENDPOINT_LIMIT_BYTES)
        except BlockingIOError:
            return
        self._line += data
        if b"\n" in self._line:
            self.endpoint = self._line.split(b"\n", 1)[0].decode("utf-8", "replace")
            self._close_ready()
            self._on_ready(self)
        elif not data or len(self._line) > _ENDPOINT_LIMIT_BYTES:
            self._close_ready()

    def _close_ready(self) -> None:
        if self._ready_fd is not None:
            self._loop.remove(self._ready_fd)
            os.close(self._ready_fd)
            self._ready_fd = None


def works_in(pid: int, directory: Path) -> bool:
    """Return whether the process is a node, manager or keeper of zkv whose working directory is `directory`.

    Returns True on systems without /proc. Their start times are dates, which do not repeat after a reboot.
    """
    return not system.has_proc() or not _SERVERS.isdisjoint(system.arguments_in(pid, directory))
