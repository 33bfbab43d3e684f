"""TCP connections between hosts. They keep the order of their bytes, but split and delay them at random."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from tests.simulator.hosts.host import Host, current_host

LATENCY_MS: Final = (0.05, 0.5)
SPLIT_SHARE: Final = 0.2
"""The fraction of writes that arrive in two pieces."""


class TcpConnection(asyncio.Transport):
    """A connection from the current host to a server, for which this is the transport.

    The client uses `reader`, `send` and `leave`.
    """

    def __init__(self, server: Host) -> None:
        self._client = current_host()
        self._server = server
        self._sim = server.sim
        address = self._client.pid, len(server.on_kill)
        super().__init__({"socket": SimpleNamespace(setsockopt=lambda *_: None), "peername": address})
        self.reader = asyncio.StreamReader()
        self.has_written_after_eof = False
        """Whether the server has written something although it knew that the client had left."""
        self._protocol = asyncio.Protocol()
        self._arrival_ms = {self._client: 0.0, server: 0.0}
        self._unread: deque[bytes] = deque()
        self._is_closed = self._is_paused = self._has_read_eof = False
        server.on_kill.append(self.close)
        if server.alive:
            self._transmit(server, self._accept)
        else:
            self.close()

    def send(self, data: bytes) -> None:
        """Send bytes to the server."""
        if len(data) > 1 and self._sim.rng.random() < SPLIT_SHARE:
            cut = self._sim.rng.randrange(1, len(data))
            self._transmit(self._server, partial(self._read, data[:cut]))
            data = data[cut:]
        self._transmit(self._server, partial(self._read, data))

    def leave(self) -> None:
        """Close the client's direction. To the server, this looks like a client that has closed its socket."""
        self.send(b"")

    def _transmit(self, receiver: Host, arrive: Callable[[], object]) -> None:
        def deliver() -> None:
            receiver.loop.call_soon(arrive)

        earliest_ms = self._sim.clock.now_ms + self._sim.rng.uniform(*LATENCY_MS)
        self._arrival_ms[receiver] = max(self._arrival_ms[receiver], earliest_ms)
        self._sim.clock.at(self._arrival_ms[receiver], deliver)

    def _accept(self) -> None:
        if self._server.accept is None:
            self.close()
        else:
            self._protocol = self._server.accept()
            self._protocol.connection_made(self)

    def _read(self, *arrived: bytes) -> None:
        self._unread += arrived
        while self._unread:
            if self._is_closed or self._is_paused or self._has_read_eof:
                break
            data = self._unread.popleft()
            if data:
                self._protocol.data_received(data)
            else:
                self._has_read_eof = True
                if not self._protocol.eof_received():
                    self.close()

    def write(self, data: Any) -> None:
        if not self._is_closed:
            if self._has_read_eof:
                self.has_written_after_eof = True
            self._transmit(self._client, partial(self.reader.feed_data, data))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._server.loop.call_soon(self._protocol.connection_lost, None)
            self._transmit(self._client, self.reader.feed_eof)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._server.loop.call_soon(self._read)
