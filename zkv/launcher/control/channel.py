"""The launcher's control socket: a Unix socket in the run directory that carries one line of JSON each way.

The socket has mode 0600, so only the user who started the cluster can connect. Each connection carries one request,
such as `{"do": "status"}`. The reply is `{"ok": true, …}` or `{"ok": false, "error": "…", "exit_status": 3}`. Commands
and launchers of different releases exchange these messages.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zkv.errors import START_COMMAND, LaunchError, NoAnswer, NotRunning
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.runtime.client.discovery import address_of, default_run_dir

__all__ = ["ControlReply", "ControlServer", "call"]

_REQUEST_LIMIT_BYTES = 65536
_SEND_TIMEOUT_S = 2.0


class ControlReply:
    """Sends the reply to one request, immediately or later. The client closes the connection."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection: socket.socket | None = connection

    def ok(self, **body: Any) -> None:
        self._send({"ok": True, **body})

    def error(self, message: str, *, exit_status: int = 3, **details: Any) -> None:
        self._send({"ok": False, "error": message, "exit_status": exit_status, **details})

    def _send(self, body: dict[str, Any]) -> None:
        connection = self._connection
        self._connection = None
        if connection is None:
            return
        # The client may have disconnected. Its request has been executed anyway.
        with contextlib.suppress(OSError):
            connection.settimeout(_SEND_TIMEOUT_S)
            connection.sendall(json.dumps(body).encode() + b"\n")
            connection.setblocking(False)


class ControlServer:
    """Listens on the control socket and passes each request to `handle(request, reply)`."""

    def __init__(self, loop: Loop, run_dir: RunDir, handle: Callable[[dict[str, Any], ControlReply], None]) -> None:
        self._loop = loop
        self._handle = handle
        self._connections: dict[socket.socket, bytes] = {}
        self._path = run_dir.socket
        self._socket = self._listen()

    def _listen(self) -> socket.socket:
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
        listener.listen(16)
        listener.setblocking(False)
        self._loop.add(listener.fileno(), self._accept)
        return listener

    def repair(self) -> None:
        """Recreate the socket if its file was deleted. Raises OSError."""
        if not self._path.exists():
            listener = self._listen()
            self.close()
            self._socket = listener

    def close(self) -> None:
        """Stop listening. Open connections stay open, so that their clients see end of file when the launcher exits."""
        self._loop.remove(self._socket.fileno())
        self._socket.close()

    def close_connections(self) -> None:
        """Close the open connections. This is needed only if the process continues after `close`, as in tests."""
        for connection in self._connections:
            self._loop.remove(connection.fileno())
            connection.close()
        self._connections.clear()

    def _accept(self) -> None:
        try:
            connection, _ = self._socket.accept()
        except OSError:
            return
        connection.setblocking(False)
        self._connections[connection] = b""
        self._loop.add(connection.fileno(), lambda: self._read(connection))

    def _read(self, connection: socket.socket) -> None:
        try:
            data = connection.recv(_REQUEST_LIMIT_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        text = self._connections[connection] + data
        if not data or len(text) > _REQUEST_LIMIT_BYTES:
            self._loop.remove(connection.fileno())
            del self._connections[connection]
            connection.close()
            return
        line, newline, _ = text.partition(b"\n")
        # A client sends only one request, so anything after the first line is discarded.
        self._connections[connection] = b"" if newline else text
        if not newline:
            return
        reply = ControlReply(connection)
        try:
            request = json.loads(line)
        except ValueError:
            request = None
        if not isinstance(request, dict):
            reply.error("a request must be one JSON object on one line", exit_status=2)
            return
        try:
            self._handle(request, reply)
        except Exception as error:  # noqa: BLE001  # a crash of the launcher would kill the nodes
            what = f"{type(error).__name__}: {error}"
            reply.error(f"the launcher failed to handle this request and is still running: {what}")


def call(
    run_dir: RunDir, request: dict[str, Any], *, timeout_s: float = 15.0, until_gone: bool = False
) -> dict[str, Any]:
    """Send a request to the launcher of `run_dir` and return its reply.

    With `until_gone`, return only after the launcher has exited. Raises NotRunning if there is no launcher, and
    LaunchError if it replies with an error or does not reply within `timeout_s` seconds.
    """
    if run_dir.is_copy:  # a copy made with hard links even shares the socket of its original
        raise NotRunning(
            f"no cluster is running in {run_dir}, which is a copy of another run directory: "
            "start one from it with `zkv start --restore`"
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout_s)
        try:
            with address_of(str(run_dir.socket)) as address:
                connection.connect(address)
            connection.sendall(json.dumps(request).encode() + b"\n")
            with connection.makefile("rb") as lines:
                line = lines.readline()
                if until_gone and line:
                    lines.read()  # returns when the launcher exits, which closes the connection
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
