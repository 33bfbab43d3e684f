"""Start child processes for a test or experiment, and stop them however the `with` block exits, including by Ctrl-C.

`Children` runs other programs, such as servers. On Linux they are killed even if the parent is killed. The output of
each goes to a file in a temporary directory. If a program does not start, the error shows the last lines of this file.

`running` and `working` run a Python function in other processes and communicate with it through a pipe.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from tests.support.servers import permitted
from zkv.launcher import processes
from zkv.launcher.ports import HOST

READY_S: Final = 60.0
"""How long a program may take until it is ready."""
END_S: Final = 10.0
"""How long processes may take to exit before they are killed."""
ANSWER_S: Final = 60.0
"""How long to wait for a message from a function in another process."""
_PR_SET_PDEATHSIG: Final = 1
_libc: Final = ctypes.CDLL(None) if sys.platform.startswith("linux") else None


class Closing(ABC):
    """A context manager that is closed with its block."""

    @abstractmethod
    def close(self) -> None:
        """Release all resources. This is idempotent."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


# --- other programs -------------------------------------------------------------------------------------------------


def child_environment() -> dict[str, str]:
    """Return the environment of a launcher's child, in which any Python command imports this zkv."""
    environment = processes.child_environment()
    home = Path(processes.__file__).resolve().parents[2]
    if home.name not in ("site-packages", "dist-packages"):
        paths = [str(home), *environment.get("PYTHONPATH", "").split(os.pathsep)]
        environment["PYTHONPATH"] = os.pathsep.join(path for path in dict.fromkeys(paths) if path)
    return environment


def free_ports(count: int) -> list[int]:
    """Return distinct TCP ports that are not in use, and that the kernel gives to no other socket for a minute.

    Otherwise any process that binds port 0 could get one before the server for which it is meant, and the server's
    clients would talk to that process. Each port is left with a connection in the state TIME_WAIT. A server can still
    bind it with SO_REUSEADDR, as all servers here do.
    """
    ports = []
    for _ in range(count):
        with socket.create_server((HOST, 0)) as listener, socket.create_connection(listener.getsockname()):
            listener.accept()[0].close()  # the end that closes first keeps its port
            ports.append(listener.getsockname()[1])
    return ports


def die_with_parent() -> None:
    """Have the kernel kill this process when the thread that started it exits. Use it as a `preexec_fn`."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


class Children(Closing):
    """A context manager that stops the programs started with it. Use it in the main thread: the kernel kills a child
    when the thread that started it exits.
    """

    def __init__(self) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="experiment-")
        self.directory = Path(self._temporary.name)
        """For files of the programs. It is removed at the end."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self, name: str, command: Sequence[str], *, pass_fds: Sequence[int] = (), stdin: bool = False
    ) -> subprocess.Popen[bytes]:
        """Start a program. `stdin`: whether its standard input is a pipe that the caller can write to."""
        with self._log(name).open("ab") as log:
            process = subprocess.Popen(
                permitted(command),
                stdin=subprocess.PIPE if stdin else subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=child_environment(),
                pass_fds=pass_fds,
                process_group=0,  # Ctrl-C reaches only the parent, which then stops its children
                preexec_fn=die_with_parent,
            )
        self._processes[name] = process
        return process

    def start_ready(
        self, name: str, command: Sequence[str], *, stdin: bool = False
    ) -> tuple[subprocess.Popen[bytes], str]:
        """Start a program that takes `--ready-fd`. Return its process, and the line that it wrote there when it was
        ready."""
        ours, theirs = os.pipe()
        with os.fdopen(ours, "rb") as ready:
            try:
                process = self.start(name, [*command, "--ready-fd", str(theirs)], pass_fds=(theirs,), stdin=stdin)
            finally:
                os.close(theirs)
            readable, _, _ = select.select([ready], [], [], READY_S)
            line = ready.readline() if readable else b""
        if not line:
            raise self._failed(name)
        return process, line.decode().strip()

    def start_listening(self, name: str, command: Sequence[str], port: int) -> subprocess.Popen[bytes]:
        """Start a program that listens on a port; returns once it does."""
        process = self.start(name, command)
        deadline_s = time.monotonic() + READY_S
        while True:
            try:
                socket.create_connection((HOST, port), READY_S).close()
                return process
            except ConnectionRefusedError:
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise self._failed(name) from None
                time.sleep(0.02)

    def close(self) -> None:
        """Stop all programs, with SIGKILL if they do not exit in time, and wait for them."""
        for process in self._processes.values():
            process.terminate()
        deadline_s = time.monotonic() + END_S
        for process in self._processes.values():
            try:
                process.wait(max(0.0, deadline_s - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.stdin is not None:
                process.stdin.close()
        self._processes.clear()
        self._temporary.cleanup()

    def output(self, name: str) -> str:
        """Return what a program has written to its standard output and error."""
        return self._log(name).read_text(errors="replace")

    def _failed(self, name: str) -> RuntimeError:
        """Return the exception for a program that did not start, with the last lines of its output."""
        last = self.output(name).splitlines()[-5:]
        return RuntimeError(f"{name} did not become ready; its last words: {' / '.join(last) or 'none'}")

    def _log(self, name: str) -> Path:
        return self.directory / f"{name}.log"


# --- functions in processes of their own ----------------------------------------------------------------------------

Work = Callable[..., None]
"""A function that runs in another process. It receives its end of a pipe and then its arguments. It need not catch
EOFError, which means that the parent has finished.
"""


class _Failure(NamedTuple):
    text: str


def spawn(work: Work, *arguments: Any) -> tuple[Any, Connection]:
    """Start `work(its end of a pipe, *arguments)` in a new process. Return the process and our end of the pipe."""
    context = get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run, args=(work, theirs, *arguments), daemon=True)
    process.start()
    theirs.close()
    return process, ours


def _run(work: Work, end: Connection, *arguments: Any) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C the parent stops this process
    try:
        work(end, *arguments)
    except (EOFError, BrokenPipeError):
        pass  # the parent has finished
    except Exception as error:  # noqa: BLE001 - whatever it is, the experiment tells it
        end.send(_Failure(f"{type(error).__name__}: {error}"))


def answer(end: Connection, wait_s: float = ANSWER_S) -> Any:
    """Return the next message from a process. Raises RuntimeError if the process failed, or sends nothing in time."""
    if not end.poll(wait_s):
        raise RuntimeError(f"a client process has not answered for {wait_s:g} s")
    try:
        found = end.recv()
    except EOFError:
        raise RuntimeError("a client process ended early") from None
    if isinstance(found, _Failure):
        raise RuntimeError(f"a client process failed: {found.text}")
    return found


@contextmanager
def running(work: Work, *arguments: Any) -> Iterator[Connection]:
    """Run `work` in another process during the block; yields our end of the pipe to it. At the end the pipe is closed,
    and the process is killed if it does not end by itself."""
    process, end = spawn(work, *arguments)
    try:
        yield end
    finally:
        end.close()
        process.join(END_S)
        process.kill()
        process.join()


@contextmanager
def working(work: Work, *each: Sequence[Any]) -> Iterator[list[Any]]:
    """Run `work` in one process for `each` tuple of arguments. After the block the list has the reports of all.

    Each process sends a message when it is ready, and begins when it receives one. It works until another message
    arrives, receives that as well, and sends its report.
    """
    reports: list[Any] = []
    with ExitStack() as stack:
        ends = [stack.enter_context(running(work, *arguments)) for arguments in each]
        for end in ends:
            answer(end)
        for end in ends:
            end.send("go")
        yield reports
        for end in ends:
            end.send("stop")
        reports += map(answer, ends)
