"""The launcher's control socket: a Unix socket in the run directory that carries one line of JSON each way.

The socket has mode 0600, so only the user who started the cluster can connect. Each connection carries one request,
such as `{"do": "status"}`. The reply is `{"ok": true, …}` or `{"ok": false, "error": "…", "exit_status": 3}`. Commands
and launchers of different releases exchange these messages.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zkv import __version__
from zkv.core import cluster_version
from zkv.errors import START_COMMAND, LaunchError, NoAnswer, NotRunning, Unsupported
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.migrations.run_directories import launcher_release
from zkv.runtime.client.discovery import address_of, default_run_dir
from zkv.runtime.deadlines import Deadline

if TYPE_CHECKING:  # short commands import this module, and asyncio is slow to import
    from asyncio import StreamReader, StreamWriter, Task

__all__ = ["ControlReply", "ControlServer", "call", "check_launcher_release"]

_REQUEST_LIMIT_BYTES = 65536
_SEND_TIMEOUT_S = 2.0
_BACKLOG = socket.SOMAXCONN
_STARTING_REQUESTS = ("add", "restart", "restart-backups")


class ControlReply:
    """Sends the reply to one request, immediately or later. Further replies are ignored."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._is_sent = False

    def ok(self, **body: Any) -> None:
        self._send({"ok": True, **body})

    def error(self, message: str, *, exit_status: int = 3, **details: Any) -> None:
        self._send({"ok": False, "error": message, "exit_status": exit_status, **details})

    def _send(self, body: dict[str, Any]) -> None:
        if not self._is_sent:
            self._write(json.dumps(body).encode() + b"\n")
            self._is_sent = True


class ControlServer:
    """Listens on the control socket and passes each request to `handle(request, reply)`, until the loop is closed."""

    def __init__(self, loop: Loop, run_dir: RunDir, handle: Callable[[dict[str, Any], ControlReply], None]) -> None:
        self._loop = loop
        self._handle = handle
        self._path = run_dir.socket
        self._listening = self._listen()

    def repair(self) -> None:
        """Recreate the socket if its file was deleted. Raises OSError."""
        if not self._path.exists():
            previous = self._listening
            self._listening = self._listen()
            previous.cancel()

    def _listen(self) -> Task[None]:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        umask = os.umask(0o177)
        try:
            with address_of(str(self._path)) as address:
                listener.bind(address)
        except BaseException:
            listener.close()
            raise
        finally:
            os.umask(umask)
        listener.listen(_BACKLOG)  # clients may connect before the loop runs
        return self._loop.spawn(self._accept(listener), cleanup=listener.close)

    async def _accept(self, listener: socket.socket) -> None:
        import asyncio

        def on_connection(reader: StreamReader, writer: StreamWriter) -> None:
            self._loop.spawn(self._serve(reader, writer), cleanup=writer.transport.abort)

        server = await asyncio.start_server(
            on_connection, sock=listener, limit=_REQUEST_LIMIT_BYTES, backlog=_BACKLOG, start_serving=False
        )
        with closing(server):
            await server.start_serving()
            await asyncio.Future()  # since Python 3.12, `serve_forever` would not end while a connection is open

    async def _serve(self, reader: StreamReader, writer: StreamWriter) -> None:
        import asyncio

        writer.transport.set_write_buffer_limits(0)  # `drain` then waits for the last byte
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError, asyncio.CancelledError):
            line = await reader.readuntil(b"\n")
            self._loop.call_now(lambda: self._execute(line, ControlReply(writer.write)))
            while await reader.read(_REQUEST_LIMIT_BYTES):
                pass  # the client closes the connection when it has the reply
        with suppress(OSError):
            await asyncio.wait_for(writer.drain(), _SEND_TIMEOUT_S)

    def _execute(self, line: bytes, reply: ControlReply) -> None:
        try:
            request = json.loads(line)
        except (ValueError, RecursionError):
            request = None
        if not isinstance(request, dict):
            reply.error("a request must be one JSON object on one line", exit_status=2)
            return
        try:
            self._handle(request, reply)
        except Exception as error:  # noqa: BLE001  # a crash of the launcher would kill the nodes
            what = f"{type(error).__name__}: {error}"
            reply.error(f"the launcher failed to handle this request and is still running: {what}")


def check_launcher_release(run_dir: RunDir) -> None:
    """Raise Unsupported if the launcher of `run_dir` is too old to start the processes of this release."""
    cluster = run_dir.read()
    if cluster and cluster_version.of_release(launcher_release(cluster)) < cluster_version.PREVIOUS:
        raise Unsupported(
            f"the launcher in {run_dir} is too old to start zkv {__version__}, so nothing was changed: "
            "upgrade with `zkv stop` and `zkv start`"
        )


def _await_reply(connection: socket.socket, deadline: Deadline) -> None:
    """Return when the reply begins or the connection is closed. Raises TimeoutError, or another OSError."""
    for wait_s in deadline.waits_s():
        connection.settimeout(wait_s)
        with suppress(TimeoutError):
            connection.recv(1, socket.MSG_PEEK)
            return
    raise TimeoutError


def call(
    run_dir: RunDir, request: dict[str, Any], *, timeout_s: float = 15.0, until_gone: bool = False
) -> dict[str, Any]:
    """Send a request to the launcher of `run_dir` and return its reply.

    With `until_gone`, return only when the launcher is exiting. Raises NotRunning if there is no launcher, and
    LaunchError if it replies with an error or does not reply within `timeout_s`, as a `Deadline`. A request that
    starts a process also raises like `check_launcher_release`.
    """
    if run_dir.is_copy:  # a copy made with hard links even shares the socket of its original
        raise NotRunning(
            f"no cluster is running in {run_dir}, which is a copy of another run directory: "
            "start one from it with `zkv start --restore`"
        )
    if request.get("do") in _STARTING_REQUESTS:
        check_launcher_release(run_dir)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout_s)
        try:
            with address_of(str(run_dir.socket)) as address:
                connection.connect(address)
            connection.sendall(json.dumps(request).encode() + b"\n")
            _await_reply(connection, run_dir.deadline(timeout_s))
            connection.settimeout(timeout_s)
            with connection.makefile("rb") as lines:
                line = lines.readline()
                if until_gone and line:
                    lines.read()  # the launcher closes the connection as its last step
        except (FileNotFoundError, NotADirectoryError, ConnectionError):
            on = run_dir.read().get("on") or ""
            if on.startswith("ssh:"):
                advice = f"reattach with `zkv start --detach --on {on}`"
                raise NotRunning(
                    f"the launcher in {run_dir} has exited, but its cluster is running: {advice}"
                ) from None
            start = START_COMMAND
            if run_dir.path.resolve() != Path(default_run_dir()).resolve():
                start += f" --run-dir {shlex.quote(str(run_dir.path))}"
            raise NotRunning(f"no cluster is running in {run_dir}: start one with `{start}`") from None
        except TimeoutError:
            pending = "" if request.get("do") == "status" else "; it may still execute the request"
            raise NoAnswer(
                f"the launcher in {run_dir} did not reply: see {run_dir}/launcher.log for the reason{pending}"
            ) from None
        except OSError as error:
            raise LaunchError(f"cannot connect to the launcher in {run_dir}: {error.strerror}") from None
        if not line:
            raise LaunchError(f"the launcher in {run_dir} exited before it replied: see {run_dir}/launcher.log")
        body: dict[str, Any] = json.loads(line)
        if not body.pop("ok"):
            failure = LaunchError(body["error"], exit_status=body["exit_status"])
            failure.nodes = body.get("nodes", [])
            raise failure
        return body
