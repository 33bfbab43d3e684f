"""Requests to a running launcher: one line of JSON each way, over a Unix socket in its run directory.

Only the user who started the cluster can connect: the socket has mode 0600. One connection carries one request:
`{"do": "status"}`, answered by `{"ok": true, …}` or `{"ok": false, "error": "…", "exit_status": 3}`.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Callable
from typing import Any

from zkv.errors import LaunchError, NoAnswer, NotRunning
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.runtime.client.discovery import address_of

__all__ = ["ControlServer", "Reply", "call"]

_REQUEST_LIMIT_BYTES = 65536
_SEND_TIMEOUT_S = 2.0


class Reply:
    """Answers one request, at once or later. Leaves the connection open: the caller closes it."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection: socket.socket | None = connection

    def ok(self, **reply_body: Any) -> None:
        self._send({"ok": True, **reply_body})

    def error(self, message: str, *, exit_status: int = 3, **details: Any) -> None:
        self._send({"ok": False, "error": message, "exit_status": exit_status, **details})

    def _send(self, reply_body: dict[str, Any]) -> None:
        connection, self._connection = self._connection, None
        if connection is None:
            return
        # The caller may be gone. Its request was carried out all the same.
        with contextlib.suppress(OSError):
            connection.settimeout(_SEND_TIMEOUT_S)
            connection.sendall(json.dumps(reply_body).encode() + b"\n")
            connection.setblocking(False)


class ControlServer:
    """Listens in the run directory and hands each request to `handle(request, reply)`."""

    def __init__(self, loop: Loop, run_dir: RunDir, handle: Callable[[dict[str, Any], Reply], None]) -> None:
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
        """Listen again if the socket's file was deleted. Raises OSError."""
        if not self._path.exists():
            listener = self._listen()
            self.close()
            self._socket = listener

    def close(self) -> None:
        """Stop listening. Open connections are kept: they close when the launcher ends, which tells their callers."""
        self._loop.remove(self._socket.fileno())
        self._socket.close()

    def close_connections(self) -> None:
        """Close the open connections too. Only needed if the process goes on after `close`, as in tests."""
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
        # A caller sends one request only; all that follows is the end of the connection.
        self._connections[connection] = b"" if newline else text
        if not newline:
            return
        reply = Reply(connection)
        try:
            request = json.loads(line)
        except ValueError:
            request = None
        if not isinstance(request, dict):
            reply.error("a request is one JSON object on one line", exit_status=2)
            return
        try:
            self._handle(request, reply)
        except Exception as error:  # noqa: BLE001 - if the launcher ends so do the nodes, and the data
            what = f"{type(error).__name__}: {error}"
            reply.error(f"the launcher failed at this request, and goes on: {what}")


def call(
    run_dir: RunDir, request: dict[str, Any], *, timeout_s: float = 15.0, until_gone: bool = False
) -> dict[str, Any]:
    """Send a request to the launcher of `run_dir` and return its answer.

    `until_gone`: return only after the launcher process has ended. Raises NotRunning if there is none, LaunchError if
    it does not answer in `timeout_s` seconds or answers with an error.
    """
    if run_dir.is_copy:  # a copy made with hard links even shares the socket of its original
        raise NotRunning(
            f"no cluster runs in {run_dir}, which is a copy of another run directory: "
            "start one from it with `zkv-launch start --restore`"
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
                    lines.read()  # the connection is closed only by the end of the launcher process
        except (FileNotFoundError, NotADirectoryError, ConnectionError):
            if (on := run_dir.read().get("on") or "").startswith("ssh:"):
                advice = f"`zkv-launch start --detach --on {on}` takes it up again"
                raise NotRunning(f"the launcher in {run_dir} has ended, and its cluster goes on: {advice}") from None
            raise NotRunning(
                f"no cluster runs in {run_dir}: start one with `zkv-launch start`, or name its directory with --run-dir"
            ) from None
        except TimeoutError:
            pending = "" if request.get("do") == "status" else "; it may still carry out the request"
            raise NoAnswer(
                f"the launcher in {run_dir} does not answer: look at {run_dir}/launcher.log for the reason{pending}"
            ) from None
        except OSError as error:
            raise LaunchError(f"cannot talk to the launcher in {run_dir}: {error.strerror}") from None
        if not line:
            raise LaunchError(f"the launcher in {run_dir} ended before it answered: look at {run_dir}/launcher.log")
        reply_body: dict[str, Any] = json.loads(line)
        if not reply_body.pop("ok"):
            failure = LaunchError(reply_body["error"], exit_status=reply_body["exit_status"])
            failure.nodes = reply_body.get("nodes", [])
            raise failure
        return reply_body
