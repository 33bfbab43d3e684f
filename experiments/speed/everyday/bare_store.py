"""The least that zkv's design costs in Python: a sharded store with msgpack and synchronous primary-backup replication.

Each node is the primary of one shard and a backup of all others, and logs each write without a sync. There are no
failovers, leases, retries, expiries or checks of the input. The store runs on plain TCP or on ZeroMQ.
"""

from __future__ import annotations

import os
import selectors
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import count
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

import zmq
from msgpack import Packer, Unpacker, unpackb

from zkv.launcher.ports import HOST

GET, PUT, COPY, ACK = range(4)
READ_BYTES: Final = 4096
TIMEOUT_S: Final = 60

Send = Callable[[bytes], object]
Request = Callable[[bytes], Any]
"""Sends a request to one node, and returns its reply."""


@dataclass(slots=True)
class _Write:
    missing_acks: int
    reply: Send
    key: str
    value: bytes


class Node:
    """A primary stores a write only when all backups have it, so a get never returns an uncommitted value."""

    def __init__(self, backups: Sequence[Send], wal: Path) -> None:
        self._backups = backups
        self._wal = os.open(wal, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._table: dict[str, bytes] = {}
        self._writes: dict[int, _Write] = {}
        self._numbers = count()
        self._pack = Packer().pack

    def handle(self, reply: Send, kind: int, number: int, key: str, value: bytes) -> None:
        if kind == GET:
            reply(self._pack(self._table.get(key)))
        elif kind == PUT:
            number = next(self._numbers)
            copy = self._pack((COPY, number, key, value))
            os.write(self._wal, copy)
            for send in self._backups:
                send(copy)
            self._writes[number] = _Write(len(self._backups), reply, key, value)
        elif kind == COPY:
            os.write(self._wal, self._pack((COPY, number, key, value)))
            self._table[key] = value
            reply(self._pack((ACK, number, None, None)))
        else:
            write = self._writes[number]
            write.missing_acks -= 1
            if not write.missing_acks:  # each backup acknowledges in order
                del self._writes[number]
                self._table[write.key] = write.value
                write.reply(self._pack(True))


# --- plain TCP --------------------------------------------------------------------------------------------------------


def _connect_tcp(port: int) -> socket.socket:
    connection = socket.create_connection((HOST, port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _serve_tcp(pipe: Connection, wal: Path) -> None:
    """Run a node until its parent ends. It writes its port to `pipe`, and reads those of its backups."""
    listener = socket.create_server((HOST, 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted connections inherit this
    pipe.send(listener.getsockname()[1])
    backups = [_connect_tcp(port) for port in pipe.recv()]
    node = Node([backup.sendall for backup in backups], wal)
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    selector.register(pipe, selectors.EVENT_READ)
    for backup in backups:
        selector.register(backup, selectors.EVENT_READ, (backup, Unpacker()))
    while True:
        for ready, _ in selector.select():
            if ready.fileobj is pipe:
                return
            if ready.fileobj is listener:
                accepted = listener.accept()[0]
                selector.register(accepted, selectors.EVENT_READ, (accepted, Unpacker()))
                continue
            connection, unpacker = ready.data
            if not (received := connection.recv(READ_BYTES)):
                selector.unregister(connection)
            unpacker.feed(received)
            for message in unpacker:
                node.handle(connection.sendall, *message)


def _open_tcp(port: int, stack: ExitStack) -> Request:
    connection = stack.enter_context(_connect_tcp(port))
    unpacker = Unpacker()

    def request(frame: bytes) -> Any:
        connection.sendall(frame)
        while received := connection.recv(READ_BYTES):
            unpacker.feed(received)
            for reply in unpacker:
                return reply
        raise ConnectionError("the node has closed the connection")

    return request


# --- ZeroMQ -----------------------------------------------------------------------------------------------------------


def _connect_zmq(port: int) -> zmq.Socket[bytes]:
    dealer: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
    dealer.set(zmq.LINGER, 0)
    dealer.set(zmq.RCVTIMEO, 1000 * TIMEOUT_S)
    dealer.connect(f"tcp://{HOST}:{port}")
    return dealer


def _serve_zmq(pipe: Connection, wal: Path) -> None:
    """Do what `_serve_tcp` does on a ROUTER, with a DEALER for each backup."""
    router: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
    router.set(zmq.LINGER, 0)
    more = int(zmq.SNDMORE)

    def reply(route: bytes, frame: bytes) -> None:
        router.send(route, more)
        router.send(frame)

    pipe.send(router.bind_to_random_port(f"tcp://{HOST}"))
    backups = [_connect_zmq(port) for port in pipe.recv()]
    node = Node([backup.send for backup in backups], wal)
    parent = pipe.fileno()
    polled: list[Any] = [(source, int(zmq.POLLIN)) for source in (router, *backups, parent)]
    while True:
        for ready, _ in zmq.zmq_poll(polled, -1):
            if isinstance(ready, int):
                return
            send = partial(reply, ready.recv()) if ready is router else ready.send
            node.handle(send, *unpackb(ready.recv()))


def _open_zmq(port: int, stack: ExitStack) -> Request:
    dealer = stack.enter_context(_connect_zmq(port))

    def request(frame: bytes) -> Any:
        dealer.send(frame)
        return unpackb(dealer.recv())

    return request


# --- the store --------------------------------------------------------------------------------------------------------


class Transport(NamedTuple):
    serve: Callable[[Connection, Path], None]
    open: Callable[[int, ExitStack], Request]


TCP: Final = Transport(_serve_tcp, _open_tcp)
ZEROMQ: Final = Transport(_serve_zmq, _open_zmq)


class BareClient:
    """The client of one thread, with a connection to each node."""

    def __init__(self, nodes: Sequence[Request]) -> None:
        self._nodes = nodes
        self._pack = Packer().pack

    def get(self, key: str) -> Any:
        return self._nodes[crc32(key.encode()) % len(self._nodes)](self._pack((GET, 0, key, None)))

    def put(self, key: str, value: bytes) -> None:
        self._nodes[crc32(key.encode()) % len(self._nodes)](self._pack((PUT, 0, key, value)))


def start_store(transport: Transport, stack: ExitStack, directory: Path, nodes: int, clients: int) -> list[BareClient]:
    """Start two or more nodes, which run until `stack` is closed, and return their clients."""
    context = get_context("spawn")
    pipes = []
    for number in range(nodes):
        pipe, far_end = context.Pipe()
        stack.enter_context(pipe)
        process = context.Process(target=transport.serve, args=(far_end, directory / f"{number}.log"))
        process.start()
        far_end.close()
        stack.callback(process.join)
        stack.callback(process.kill)
        pipes.append(pipe)
    ports = [pipe.recv() for pipe in pipes]
    for pipe, own_port in zip(pipes, ports, strict=True):
        pipe.send([port for port in ports if port != own_port])
    return [BareClient([transport.open(port, stack) for port in ports]) for _ in range(clients)]
