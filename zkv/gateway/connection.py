"""One client's socket. It bounds the input that waits for execution, and the replies that wait for the client."""

from __future__ import annotations

import asyncio
import logging
from typing import Final, cast

from zkv.gateway import limits
from zkv.gateway.replies import CommandError, Reply, encode
from zkv.gateway.requests import BadRequest, Request, RequestParser
from zkv.gateway.session import Host, Session
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")
_HTTP: Final = frozenset((b"POST", b"Host:", b"host:"))
"""A web page can make a browser send commands in the body of a request. One of these words comes before them."""


class Connection(asyncio.Protocol):
    """Feeds a session with requests. Those that have arrived are executed even if the client has left."""

    def __init__(self, host: Host, connections: set[Connection], number: int) -> None:
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._parser = RequestParser()
        self._output: list[bytes] = []
        self._arrival: asyncio.Future[None] | None = None
        self._has_input = self._is_paused = self._is_closing = False
        self._problem: BadRequest | None = None
        self._turn_ends_s = 0.0
        self._is_yielding = False
        self.request_bytes = 0
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.session = Session(host, self, number)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.address = "{}:{}".format(*(transport.get_extra_info("peername") or ("?", 0)))
        if len(self._connections) >= limits.CONNECTIONS:
            self._transport.write(b"-ERR max number of clients reached\r\n")
            self._transport.close()
            return
        self._connections.add(self)
        self.task = self._loop.create_task(self._serve())

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        if self._arrival is None and self._parser.unparsed_bytes > limits.BACKLOG_BYTES and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()
        self._wake()

    def eof_received(self) -> bool:
        self.connection_lost(None)
        return self._transport.can_write_eof()  # the client may still read its replies

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)
        self._wake()

    def next_request(self) -> Request | None:
        """Return the next request, or None if no complete one has arrived."""
        if self._is_closing:
            return None
        if self._parser.unparsed_bytes and now_s() > self._turn_ends_s:
            self._has_input = self._is_yielding = True
            return None
        try:
            request = self._parser.next_request(self.session.account is not None)
        except BadRequest as problem:
            self._problem, self._is_closing = problem, True
            return None
        if request and request[0] in _HTTP:
            self.close()
            return None
        self.request_bytes = self._parser.request_bytes
        return request

    def send(self, reply: Reply) -> None:
        """Send a reply before the gateway next waits for anything."""
        if not self._output:
            self._loop.call_soon(self._flush)
        encode(reply, self.session.protocol, self._output)

    def close(self) -> None:
        """Accept no further request, and close the connection after the replies to the earlier ones."""
        self._is_closing = True
        self.connection_lost(None)

    def _wake(self) -> None:
        self._has_input = True
        arrival, self._arrival = self._arrival, None
        if arrival is not None and not arrival.done():
            arrival.set_result(None)

    def _flush(self) -> None:
        if not self._output:
            return
        data, self._output = b"".join(self._output), []
        if self._transport.is_closing():
            return
        most = limits.UNAUTHENTICATED_BYTES if self.session.account is None else limits.UNREAD_BYTES
        if self._transport.get_write_buffer_size() > most:
            self.close()
            self._transport.abort()
        else:
            self._transport.write(data)

    def _abort_unread(self) -> None:
        if self._transport.get_write_buffer_size():
            self._transport.abort()

    async def _serve(self) -> None:
        try:
            while not self._is_closing and (self._has_input or not self.ended.done()):
                if not self._has_input:
                    if self._is_paused:
                        self._is_paused = False
                        self._transport.resume_reading()
                    self._arrival = self._loop.create_future()
                    await self._arrival
                elif self._is_yielding:
                    await asyncio.sleep(0)
                self._has_input = self._is_yielding = False
                self._turn_ends_s = now_s() + limits.TURN_S
                await self.session.serve()
                self._flush()
            if self._problem is not None:
                self.send(CommandError(f"ERR Protocol error: {self._problem}"))
        except Exception:  # noqa: BLE001 - other connections continue
            _LOG.exception("a command has failed unexpectedly, so its connection is closed")
        finally:
            self._flush()
            self.close()
            if not self._transport.is_closing():
                if self._transport.get_write_buffer_size():
                    self._loop.call_later(limits.CLOSING_S, self._abort_unread)
                self._transport.close()
            self._connections.discard(self)
