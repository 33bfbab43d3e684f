"""Limits what the connections to a process may take of its descriptors and its memory.

ZeroMQ limits neither their number, nor the parts of a message, which it keeps until the last has come; and it shows no
connection before its first message. But the kernel knows them all, and how much each has sent (Linux's TCP_INFO). So
whenever descriptors are scarce or the process has grown, all are looked at, and those are ended that take too much.
The newest have the highest descriptors, because the lowest free number is used first.
"""

from __future__ import annotations

import os
import resource
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from struct import Struct
from typing import Final

from zkv.core.limits import (
    CLIENT_BACKLOG_BYTES,
    CONNECTIONS,
    MIB,
    RESERVED_DESCRIPTORS,
    TOTAL_BACKLOG_BYTES,
    UNAUTHENTICATED_BYTES,
)
from zkv.runtime.system import rss_bytes, tcp_info

GROWN_BYTES: Final = 16 * MIB
SWEEP_BATCH: Final = 256
"""Connections in one turn: two milliseconds."""
ALERT_MS: Final = 60_000.0
PAUSE_MS: Final = 10.0
"""After a connection was ended rounds go on for so long, with such pauses: the next one fills the same memory, and the
process does not grow."""
GREETING_BYTES: Final = 64
WELCOME_BYTES: Final = 170
"""What a listener sends before the end of a handshake: to all, and besides if it encrypts."""
SILENT_MS: Final = 250
"""Where descriptors are scarce a handshake may stand still for so long."""
_INFO: Final = Struct("52xI64xQQ")
"""Of `tcp_info`: milliseconds since data came, bytes sent and acknowledged, bytes received."""


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    """A connection that libzmq owns. Raises OSError if it is none.

    libzmq may have closed it meanwhile, and the number may belong to another connection. At worst that one breaks.
    """
    connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, descriptor)
    try:
        connection.getpeername()  # raises if it listens
        yield connection
    finally:
        connection.detach()


def close_connection(descriptor: int) -> None:
    """End a connection of libzmq, which has no function for this."""
    with suppress(OSError), _borrowed(descriptor) as connection:
        connection.shutdown(socket.SHUT_RDWR)


class ReadAccount:
    """How much was taken of a busy connection. Whoever takes its frames keeps it."""

    __slots__ = ("read_bytes", "route")

    def __init__(self, taken: int) -> None:
        self.read_bytes = taken
        """Bytes, with all that it had sent when it was noticed."""
        self.route = b""


class ConnectionLimits:
    """Those that others have made to the `ports` of this process."""

    def __init__(self, *, encrypted: bool) -> None:
        self.ports: set[int] = set()
        self.is_full = False
        """Whether there is room for members only."""
        self.accounts: dict[int, ReadAccount] = {}
        """By descriptor."""
        self.has_caught_up = True
        """Whether no frames were left when they were last taken."""
        self._caught_up_rss = 0
        self._handshake_bytes = GREETING_BYTES + WELCOME_BYTES * encrypted
        self._sent: dict[int, tuple[object, int]] = {}
        """Descriptor -> its peer, and what that had sent at the last look."""
        self._least_rss = rss_bytes()
        self._max_descriptor = 0
        """The highest descriptor that a connection may have."""
        self._unswept: list[int] = []
        """Descriptors that this round has yet to visit."""
        self._pause_ms = 0.0
        self._alert_until_ms = float("-inf")
        self.due_ms = float("inf")
        """When `visit` has to be called."""

    def check_resources(self) -> None:
        """Find out whether the connections have to be visited. Called ten times a second."""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if not 0 < limit < CONNECTIONS + 2 * RESERVED_DESCRIPTORS:
            limit = CONNECTIONS + 2 * RESERVED_DESCRIPTORS
        spare = min(RESERVED_DESCRIPTORS, limit // 4)
        self._max_descriptor = limit - spare
        try:
            lowest = os.open(os.devnull, os.O_RDONLY)
            os.close(lowest)
        except OSError:
            lowest = limit
        size = rss_bytes()
        if self.has_caught_up:
            self._caught_up_rss = size
        self.is_full = lowest >= self._max_descriptor - spare or size > self._caught_up_rss + TOTAL_BACKLOG_BYTES
        self._least_rss = min(self._least_rss, size)
        if self.is_full or size > self._least_rss + GROWN_BYTES:
            self._least_rss, self.due_ms = size, 0.0

    def sweep(self, closed: Counter[str], now_ms: float) -> list[bytes]:
        """Look at the next connections, and count those that are ended by the reason. Returns their routes."""
        routes = []
        if not self._unswept:
            try:
                self._unswept = sorted(map(int, os.listdir("/dev/fd")))
            except OSError:
                self._unswept = list(range(self._max_descriptor + RESERVED_DESCRIPTORS))
            self._pause_ms = PAUSE_MS * (1 + len(self._unswept) / SWEEP_BATCH)
        for descriptor in self._unswept[-SWEEP_BATCH:]:
            with suppress(OSError, IndexError), _borrowed(descriptor) as connection:
                if connection.getsockname()[1] in self.ports and (why := self._violation(connection)):
                    connection.shutdown(socket.SHUT_RDWR)
                    if (account := self.accounts.pop(descriptor, None)) is not None and account.route:
                        routes.append(account.route)
                    closed[why] += 1
                    self._alert_until_ms = now_ms + ALERT_MS
        del self._unswept[-SWEEP_BATCH:]
        if not self._unswept:
            self.due_ms = now_ms + self._pause_ms if now_ms < self._alert_until_ms else float("inf")
        return routes

    def _violation(self, connection: socket.socket) -> str | None:
        descriptor = connection.fileno()
        if descriptor >= self._max_descriptor:
            return "connection"
        info = tcp_info(connection, _INFO.size)
        silent_ms, acked, sent = _INFO.unpack(info.ljust(_INFO.size, b"\0"))
        if acked <= self._handshake_bytes and (
            sent > UNAUTHENTICATED_BYTES or (self.is_full and silent_ms > SILENT_MS)
        ):
            return "handshake"
        peer, before = self._sent.get(descriptor, (None, 0))
        self._sent[descriptor] = connection.getpeername(), sent
        if peer != connection.getpeername():
            self.accounts.pop(descriptor, None)
        if sent > MIB and sent != before:
            account = self.accounts.setdefault(descriptor, ReadAccount(sent))
            account.read_bytes = min(account.read_bytes, sent)
            if sent - account.read_bytes > CLIENT_BACKLOG_BYTES:
                return "flood"
        return None
