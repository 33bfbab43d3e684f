"""A minimal Redis client for the chaos test.

It never sends a command twice and never reconnects, so the caller knows which commands may have been executed. It also
lets the test run where no Redis library is installed.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

TIMEOUT_S: Final = 30.0
"""Time limit for a reply. It covers the start of a gateway, and the gateway's own time limit for a command."""

Command = Sequence[str | int]


@dataclass(frozen=True)
class GatewayAddress:
    """What a client needs to connect to a gateway."""

    host: str
    port: int
    password: str = field(default="", repr=False)
    certificate: str = ""
    """The path of the gateway's certificate, or "" if it does not use TLS."""


class ErrorReply(Exception):
    """An error that the gateway has replied."""

    @property
    def code(self) -> str:
        """The first word of the error, such as TRYAGAIN."""
        return str(self).partition(" ")[0]


class RedisConnection:
    """A blocking connection that speaks RESP2. After an `OSError` it must be closed."""

    def __init__(self, address: GatewayAddress, database: int = 0) -> None:
        """Connect, log in and select a database. Raises OSError or ErrorReply."""
        self._socket = socket.create_connection((address.host, address.port), TIMEOUT_S)
        if address.certificate:  # a failed handshake closes the socket
            context = ssl.create_default_context(cafile=address.certificate)
            self._socket = context.wrap_socket(self._socket, server_hostname=address.host)
        self._replies = self._socket.makefile("rb")
        try:
            if address.password:
                self.call("AUTH", address.password)
            if database:
                self.call("SELECT", database)
        except BaseException:
            self.close()
            raise

    def call(self, *command: str | int) -> Any:
        """Send a command and return its reply, with strings as str. Raises OSError or ErrorReply."""
        return self._exchange([command])

    def transact(self, commands: Sequence[Command]) -> list[Any] | None:
        """Send commands between MULTI and EXEC. Return their replies, or None if a watched key has changed."""
        replies: list[Any] | None = self._exchange([["MULTI"], *commands, ["EXEC"]])
        if any(isinstance(reply, ErrorReply) for reply in replies or ()):
            raise ErrorReply(f"ERR a command failed inside EXEC: {replies}")
        return replies

    def close(self) -> None:
        """Close the connection."""
        self._replies.close()
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _exchange(self, commands: Sequence[Command]) -> Any:
        """Send commands at once, and read all their replies. Raise the first error, or return the last reply."""
        self._socket.sendall(b"".join(map(_encoded, commands)))
        replies = [self._read_reply() for _ in commands]
        for reply in replies:
            if isinstance(reply, ErrorReply):
                raise reply
        return replies[-1]

    def _read_reply(self) -> Any:
        line = self._replies.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionResetError("the gateway has closed the connection")
        match line[:1], line[1:-2].decode():
            case b"+", status:
                return status
            case b"-", error:
                return ErrorReply(error)
            case b":", number:
                return int(number)
            case b"$" | b"*", "-1":
                return None
            case b"*", count:
                return [self._read_reply() for _ in range(int(count))]
            case b"$", length:
                text = self._replies.read(int(length) + 2)
                if len(text) < int(length) + 2:
                    raise ConnectionResetError("the gateway has closed the connection within a reply")
                return text[:-2].decode()
        raise ValueError(f"the gateway has sent a line that is not RESP2: {line!r}")


def _encoded(command: Command) -> bytes:
    words = [str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
