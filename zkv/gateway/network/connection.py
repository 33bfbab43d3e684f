"""One client's socket. It bounds the input that waits for execution, and the replies that wait for the client."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, cast

from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.execution.admission import HAS_LEFT
from zkv.gateway.execution.pacing import allow_extra_time
from zkv.gateway.failures import NO_AUTH
from zkv.gateway.network.capacity import TOO_MANY_CLIENTS, Connections
from zkv.gateway.network.tls import TlsError, TlsStream
from zkv.gateway.outages.holds import Dropped
from zkv.gateway.pubsub.lookahead import BEGINS_WITH_CHANGE, Lookahead
from zkv.gateway.pubsub.pending_changes import Kind
from zkv.gateway.resp.replies import CommandError, Reply, encode
from zkv.gateway.resp.requests import BadRequest, GetRun, Request, RequestParser
from zkv.gateway.session import Host, Session
from zkv.runtime.clock import now_s
from zkv.runtime.transport.keepalive import keep_alive

_LOG: Final = logging.getLogger("zkv.gateway")
_HTTP: Final = frozenset((b"POST", b"Host:", b"host:"))
"""A web page can make a browser send commands in the body of a request. One of these words comes before them."""
_FEW_ARGUMENTS: Final = 100
"""Parsing makes a short argument several times larger, so a connection is measured again after more than these."""


class Connection(asyncio.Protocol):
    """Feeds a session with requests. Its `Holder` decides how long they wait for the cluster."""

    def __init__(
        self, host: Host, connections: Connections[Connection], number: int, tls: ssl.SSLContext | None
    ) -> None:
        self._connections = connections
        self._tls = None if tls is None else TlsStream(tls)
        self._loop = asyncio.get_running_loop()
        self._parser = RequestParser()
        self._output: list[bytes] = []
        self._output_bytes = self._executing_bytes = 0
        self._most_unread = limits.UNAUTHENTICATED_BYTES
        self._is_aborted = self._is_lost = self._is_served = False
        self._arrival: asyncio.Future[None] | None = None
        self._drain: asyncio.Future[None] | None = None
        """While the session waits for the client to read, done when that may have changed."""
        self._is_withholding = False
        """Whether the output has acknowledgements of subscriptions that other gateways cannot count yet."""
        self._has_input = self._is_closing = False
        self._pause: asyncio.TimerHandle | None = None
        """While the backlog keeps the socket from being read, the next call of `_check_pause`."""
        self._problem: BadRequest | None = None
        self._turn_ends_s = 0.0
        self._is_yielding = False
        self.request_bytes = 0
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.lost: asyncio.Future[None] = self._loop.create_future()
        """Done once the socket is closed."""
        self.session = Session(host, self, number)
        self.lookahead = Lookahead(host.subscriptions.pending, partial(host.subscriptions.names, self.session))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.address = "{}:{}".format(*(transport.get_extra_info("peername") or ("?", 0)))
        if not self._connections.admit(self):  # there are too many connections
            self.session.holder.close()
            if self._tls is None:  # a TLS client could not read an error before its handshake
                self._transport.write(f"-{TOO_MANY_CLIENTS}\r\n".encode())
            self._transport.close()
            return
        with suppress(OSError):  # asyncio does not do this for a socket that `socket.create_server` has made
            transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(transport.get_extra_info("socket"))
        self.task = self._loop.create_task(self._serve())
        self._connections.measure(self)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        if self._tls is not None:
            data = self._decrypt(self._tls, data)
            if not data:
                return
        self._parser.feed(data)
        # Another connection's task may run before this one's, so a change must be pending at once.
        if self.lookahead.is_active or (BEGINS_WITH_CHANGE(data) and self._can_subscribe_now()):
            self.lookahead.read(self._parser)
        self.session.holder.on_input()
        self.session.traffic.input_bytes += len(data)
        # The session is busy, and much input waits behind its command. Reading pauses, except behind a command that
        # blocks or is stalled in an outage: the end of the connection would otherwise go unseen.
        if self._arrival is None and self._parser.unparsed_bytes > limits.BACKLOG_BYTES:
            if self.session.is_blocked:
                if self._parser.unparsed_bytes > limits.REQUEST_BYTES:
                    self.abort()
            elif self._pause is None and not self._must_read_ahead():
                self._pause = self._loop.call_later(limits.STALL_S, self._check_pause)
                self._transport.pause_reading()
        self._connections.measure(self)  # counts its memory, and may abort any connection
        self._wake()

    def eof_received(self) -> bool:
        self.session.holder.on_disconnect()
        self._end()
        return True  # the client may still read its replies

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self.lost.set_result(None)
        self.session.holder.on_disconnect()
        self._end()
        self._leave()

    def resume_writing(self) -> None:
        self._connections.measure(self)
        self._wake_session()

    def begin_turn(self) -> None:
        """Let `next_request` return requests for the length of a turn."""
        self._turn_ends_s = now_s() + limits.TURN_S

    def next_request(self) -> Request | None:
        """Return the next request, or None if no complete one has arrived or it is the turn of other connections."""
        while (self.lookahead.is_active or self._parser.can_advance) and not self._is_closing:
            if now_s() > self._turn_ends_s:
                self._has_input = self._is_yielding = True
                break
            try:
                if self.lookahead.is_active:  # changes of subscriptions have been parsed ahead
                    request, size = self.lookahead.take() or (None, 0)
                else:
                    request = self._parser.next_request(self.session.account is not None)
                    size = self._parser.request_bytes
            except BadRequest as problem:
                self._problem = problem  # `_serve` reports it after the replies to the earlier requests
                self._is_closing = True
                break
            if not request:  # none is complete yet, but parsing may have taken memory
                self._connections.measure(self)
            elif request[0] in _HTTP:  # a web page may be making a browser send commands
                self.close()
            else:
                self.request_bytes = size
                self._executing_bytes += self.request_bytes + limits.ARGUMENT_OVERHEAD_BYTES * len(request)
                if len(request) > _FEW_ARGUMENTS:
                    self._connections.measure(self)
                return request
        return None

    def peek_gets(self) -> GetRun | None:
        """Return the next requests if they are a run of GETs, unless it is the turn of other connections."""
        if self.lookahead.is_active:
            return None
        run = self._parser.peek_gets()
        if run is None or self._is_closing or now_s() > self._turn_ends_s:
            return None
        return run

    def consume(self, run: GetRun) -> None:
        """Take the requests that `peek_gets` has just returned."""
        self._parser.consume(run)
        self._executing_bytes += run.size + limits.ARGUMENT_OVERHEAD_BYTES * len(run.keys)

    def begin_change(self, kind: Kind, names: Sequence[bytes]) -> None:
        """Make later messages wait for the change of subscriptions that begins, and for those that follow it."""
        self.lookahead.begin(kind, names)
        self.lookahead.read(self._parser)

    def end_change(self) -> None:
        """Let the publishers continue, and withhold the output until other gateways can count the change."""
        self.lookahead.finish()
        self._flush()
        self._is_withholding = True

    def has_input(self) -> bool:
        """Return whether some input has arrived that the session has not taken."""
        return bool(self._parser.held_bytes or self.lookahead.held_bytes)

    def is_closing(self) -> bool:
        """Return whether the gateway has given up the connection. The requests before a bad one are still served."""
        return self._is_closing and (self._problem is None or self.session.host.holds.is_stopping)

    def has_spare_memory(self) -> bool:
        """Return whether many replies may stay unread, without getting a connection aborted."""
        return self._connections.has_spare_memory()

    def must_wait(self) -> bool:
        """Return whether the session must `wait` before it executes its next command."""
        if self._is_withholding and not self.lookahead.is_changing:
            return True
        return self._is_backed_up()

    async def wait(self) -> None:
        """Send the output, and wait until the client has read enough of it. Raises Dropped."""
        await self._release_output()
        while self._is_backed_up():
            if self.is_closing():
                raise Dropped
            if self._must_read_ahead():
                self.keep_reading()
            self._drain = self._loop.create_future()
            await asyncio.wait([self._drain], timeout=limits.STALL_S)  # other connections may free memory meanwhile
            self._drain = None
        if self._is_aborted:
            raise Dropped

    def send(self, reply: Reply) -> None:
        """Send a reply before the gateway next waits for anything."""
        if self._is_aborted:
            return
        if type(reply) is CommandError and reply.args == (NO_AUTH,) and self._has_logged_in():
            self._flush()
            self.abort()  # its secret is no longer valid. A client logs in again after a lost connection
            return
        start = len(self._output)
        if not start:  # the first reply since the last flush schedules the next one
            self._loop.call_soon(self._flush)
        encode(reply, self.session.protocol, self._output)
        self._output_bytes += sum(map(len, self._output[start:]))
        if self.session.account is not None:  # before a login, much less may stay unread
            self._most_unread = limits.UNREAD_BYTES
        if self._output_bytes > limits.BACKLOG_BYTES:
            self._flush()

    def keep_reading(self) -> None:
        """Read from the socket again, if the backlog has stopped that."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
            if not self._transport.is_closing():
                self._transport.resume_reading()

    def close(self) -> None:
        """Accept no further request, and close the connection after the replies to the earlier ones."""
        self._is_closing = True
        self._end()

    def count_for(self, account: Account | None) -> None:
        """Count the connection towards the share of an account, or of none. Raises CommandError if that is used up."""
        self._connections.assign(self, account)

    def log_out(self) -> None:
        """Take away the account. The connection stays open only if it has never logged in and is not busy.

        A login does not make it busy, because it needs no account.
        """
        session = self.session
        is_executing = self._executing_bytes and not session.is_logging_in
        is_busy = is_executing or session.queued is not None or session.subscriptions
        if is_busy or self._has_logged_in():
            self.close()
            self._loop.call_later(limits.CLOSING_S, self._abort_unread)
        else:
            session.account = None
            session.login_from_s = now_s()

    def close_if_late(self) -> None:
        """Close the connection if it has not completed its handshake or its login in time."""
        if now_s() - self.session.login_from_s <= limits.LOGIN_S or self._is_closing:
            return
        if self.session.is_logging_in and self.session.holder.is_held:  # the cluster is late, and `HOLD_S` applies
            return
        if self._tls is not None and not self._tls.is_established:
            self._refuse("the TLS handshake was not completed in time")
        elif self.session.account is None and self.session.host.accounts.need_password:
            self.close()

    def abort(self) -> None:
        """Close the connection at once, and drop its input and its replies."""
        self._parser = RequestParser()
        self.lookahead.discard()
        self.close()
        self._is_aborted = True
        self._output = []
        self._output_bytes = 0
        if not self._is_lost:
            self._transport.abort()

    def held_bytes(self) -> int:
        """Return the memory that aborting the connection would free."""
        if self._is_aborted:
            return 0
        held = self._parser.held_bytes + self.lookahead.held_bytes + self._executing_bytes + self._unread_bytes()
        queued = self.session.queued
        if queued is not None and queued.requests:  # a transaction that is too large keeps only its size
            held += queued.size
        if self._tls is not None:
            held += self._tls.held_bytes
        return held

    def _can_subscribe_now(self) -> bool:
        """Return whether the session is idle, is logged in, and is not in a transaction."""
        return self._arrival is not None and self.session.account is not None and self.session.queued is None

    def _must_read_ahead(self) -> bool:
        """Return whether to read beyond the backlog.

        A client may send its whole pipeline before it reads a reply. And if a held command is stalled, the end of its
        connection comes behind the backlog.
        """
        if self._is_backed_up():
            return self._parser.unparsed_bytes <= limits.REQUEST_BYTES and self._connections.has_spare_memory()
        is_stalled = now_s() > self._turn_ends_s + limits.STALL_S
        if not is_stalled or not self.session.holder.is_held:
            return False
        if self.session.account is None:
            return False
        return self._parser.unparsed_bytes <= limits.REQUEST_BYTES

    def _is_backed_up(self) -> bool:
        """Return whether the client has so many unread replies that it is not served."""
        unread = self._unread_bytes()
        if unread <= limits.BACKLOG_BYTES or self._is_subscriber():
            return False
        is_still_sending = self._parser.unparsed_bytes > limits.BACKLOG_BYTES  # so it may be unable to read
        return not is_still_sending or unread > limits.UNREAD_BYTES or not self._connections.has_spare_memory()

    def _is_subscriber(self) -> bool:
        """Return whether the connection gets messages or changes its subscriptions. Publishers must not wait for it."""
        return bool(self.session.subscriptions) or self.lookahead.is_active

    async def _release_output(self) -> None:
        """Write the buffered replies, once other gateways can count the subscriptions that they acknowledge."""
        if self._is_withholding:
            await self.session.host.subscriptions.counts.wait_until_stored()
            self._is_withholding = False
        self._flush()

    def _check_pause(self) -> None:
        """Resume reading if a held command has stalled meanwhile, and otherwise check again later."""
        if self._must_read_ahead():
            self.keep_reading()
        elif not self.ended.done():
            self._pause = self._loop.call_later(limits.STALL_S, self._check_pause)

    def _has_logged_in(self) -> bool:
        """Return whether the client has presented a secret. The anonymous account has none."""
        return self.session.account is not None and self.session.account.secret is not None

    def _unread_bytes(self) -> int:
        return 0 if self._is_lost else self._output_bytes + self._transport.get_write_buffer_size()

    def _end(self) -> None:
        """Note that no further input will come, and wake the task, which may still serve what has arrived."""
        self.lookahead.close()
        if not self.ended.done():
            self.ended.set_result(None)
        self._wake()

    def _leave(self) -> None:
        """Stop counting the connection, once its socket is closed and its task has ended."""
        if self._is_lost and self._is_served:
            self._connections.discard(self)

    def _wake_session(self) -> None:
        if self._drain is not None and not self._drain.done():
            self._drain.set_result(None)

    def _wake(self) -> None:
        self._wake_session()
        self._has_input = True
        arrival = self._arrival
        self._arrival = None
        if arrival is not None and not arrival.done():
            arrival.set_result(None)

    def _flush(self) -> None:
        """Write the buffered replies, or abort a subscriber or a stranger that leaves too much unread."""
        if not self._output:
            return
        if self._unread_bytes() > self._most_unread and (self.session.account is None or self._is_subscriber()):
            self.abort()
            return
        if self._is_withholding:
            return
        self.session.traffic.output_bytes += self._output_bytes
        output = self._output
        self._output = []
        self._output_bytes = 0
        if not self._is_lost and not self._transport.is_closing():
            if self._tls is None:
                self._transport.write(b"".join(output))
            else:
                self._tls.send(b"".join(output))
                self._write_encrypted(self._tls)
            self._connections.measure(self)

    def _abort_unread(self) -> None:
        if self._unread_bytes():
            self.abort()

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        """Return the plain text that `data` completes, and send what TLS itself replies."""
        try:
            plain = tls.receive(data)
        except TlsError as error:
            self._write_encrypted(tls)  # an alert, which tells the client the reason
            stage = "TLS" if tls.is_established else "TLS handshake"
            self._refuse(f"{stage} failed: {error}")
            return b""
        self._write_encrypted(tls)
        if tls.has_ended:  # the client has closed its side of the TLS stream
            if not plain:  # a client whose last request comes with that end has not given up waiting
                self.session.holder.on_disconnect()
            self._end()
        if not plain:
            self._connections.measure(self)
        return plain

    def _write_encrypted(self, tls: TlsStream) -> None:
        output = tls.take_output()
        if output and not self._is_lost and not self._transport.is_closing():
            self._transport.write(output)

    def _refuse(self, reason: str) -> None:
        self._connections.refusals.add(self.address, reason)
        self.abort()

    def _end_tls(self, tls: TlsStream) -> None:
        if tls.is_shaking_hands and not self._is_closing:  # a health check that sends nothing is not logged
            self._connections.refusals.add(self.address, "TLS handshake failed: the client closed the connection")
        tls.close()
        self._write_encrypted(tls)

    async def _serve(self) -> None:
        """Serve the input in turns until the connection ends, and then close it."""
        allow_extra_time(self.session.holder.is_unwanted)  # large transactions may take longer
        HAS_LEFT.set(self.ended.done)
        try:
            while not self._is_closing:
                if not self._has_input and self.ended.done():  # everything is served, and nothing more can arrive
                    break
                if not self._has_input:
                    self.keep_reading()
                    self._arrival = self._loop.create_future()
                    await self._arrival
                elif self._is_yielding:  # its turn is over, so the other connections run first
                    await asyncio.sleep(0)
                self._has_input = self._is_yielding = False
                self.begin_turn()
                await self.session.serve()
                self._executing_bytes = 0
                await self._release_output()
            if self._problem is not None:
                self.send(CommandError(f"ERR Protocol error: {self._problem}"))
        except Exception:  # noqa: BLE001 - other connections continue
            _LOG.exception("a command has failed unexpectedly, so its connection is closed")
        finally:
            self.session.holder.close()
            self._is_withholding = False
            self._flush()
            if self._tls is not None:
                self._end_tls(self._tls)
            self.close()
            if not self._is_lost and not self._transport.is_closing():
                if self.session.account is None:  # a close waits until the client has read everything
                    self._loop.call_later(limits.CLOSING_S, self._abort_unread)
                self._transport.close()
            self._is_served = True
            self._leave()
