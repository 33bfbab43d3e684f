"""Run a gateway in a thread, and talk to it or to Redis without a client library."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from typing import NamedTuple

import uvloop

from zkv.gateway.server import Gateway

WAIT_S = 60.0
LOOPS = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}
new_event_loop = LOOPS["uvloop"]
"""Creates the loop of each gateway. The fixture `event_loop_name` replaces it."""


@contextmanager
def gateway_in_thread(manager, port=0, **options):
    """Yield a `Gateway` that listens on loopback, by default on a free port."""
    started = Future()

    async def serve():
        stop = asyncio.Event()
        try:
            async with Gateway(manager, port=port, **options) as gateway:
                started.set_result((gateway, asyncio.get_running_loop(), stop))
                await stop.wait()
        except Exception as error:
            if started.done():
                raise
            started.set_exception(error)

    def run():
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(serve())

    thread = threading.Thread(target=run)
    thread.start()
    gateway, loop, stop = started.result(WAIT_S)
    try:
        yield gateway
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()


class Typed(NamedTuple):
    """A reply other than a bulk string, an integer or an array. `kind` is its first byte."""

    kind: str
    value: object


def packed(*arguments):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in arguments]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


class RawClient:
    """A connection whose replies keep their types."""

    def __init__(self, port, tls=None):
        self.socket = socket.create_connection(("127.0.0.1", port), WAIT_S)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self._input = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._input.close()
        self.socket.close()

    def __call__(self, *arguments):
        return self.pipeline([arguments])[0]

    def send(self, *arguments):
        self.socket.sendall(packed(*arguments))

    def pipeline(self, requests):
        self.socket.sendall(b"".join(packed(*request) for request in requests))
        return [self.read() for _ in requests]

    def read(self):
        """Return the next reply. Raises EOFError if the connection has ended."""
        if not (line := self._input.readline()):
            raise EOFError
        kind, text = chr(line[0]), line[1:-2]
        if kind == ":":
            return int(text)
        if kind not in "$=*~>%" or text == b"-1":
            return Typed(kind, text)
        if kind in "$=":
            value = self._input.read(int(text) + 2)[:-2]
        else:
            value = [self.read() for _ in range(int(text) * (2 if kind == "%" else 1))]
        return value if kind in "$*" else Typed(kind, value)


OK = Typed("+", b"OK")
NO_VALUE = Typed("$", b"-1")


def blocked(gateway):
    """Return the number of a gateway's connections that wait in a blocking command."""
    return sum(connection.session.is_blocked for connection in list(gateway.connections))


def error_of(reply):
    """Return the text of an error, or "" for another reply."""
    return reply.value.decode(errors="replace") if isinstance(reply, Typed) and reply.kind == "-" else ""
