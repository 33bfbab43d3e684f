"""Hostile and broken peers of a cluster with a secret. `attack_trial.py` runs each as a process until it is killed.

They know the protocol, the ports, the cluster id and the boot ids. They connect to one node and the manager of a test
cluster on loopback. An attacker prints LET_IN if it gains access that its CURVE key should not give.
"""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from itertools import count, cycle
from typing import Any, Final, NamedTuple

import zmq

from tests.support import direct
from zkv import Client, __version__
from zkv.core import operations
from zkv.core.protocol import messages, wire
from zkv.core.settings import is_loopback, split_endpoint
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import raise_limit
from zkv.runtime.transport import sockets
from zkv.runtime.transport.links import Socket
from zkv.runtime.transport.secret import CLIENT, READER, CurveKeys, Secret, read_secrets
from zkv.runtime.transport.tls import BANNER
from zkv.runtime.transport.zmtp import Stream

LET_IN: Final = "let in"
SENDER_ID: Final = 2**40
CURVE_HANDSHAKE: Final = (b"\xff" + bytes(8) + b"\x7f\x03\x01CURVE").ljust(64, b"\0")
TLS_RECORD: Final = b"\x16\x03\x01\x40\x00"
"""The header of a handshake record of 16 KiB."""


class Target(NamedTuple):
    """What an attacker knows."""

    manager: str
    node: str
    secret: str
    cluster: int
    map_version: int
    boot: int
    peer: int
    """The boot ids of the target node (`boot`) and of another node (`peer`)."""
    large: tuple[str, int]
    small: tuple[str, int]
    """Two keys on the node with their shards; `large` has a 1 MiB value. No attack may change them."""
    is_direct: bool = False
    """Whether to use the node's direct port instead of its ROUTER."""

    def dial_node(self, role: str = CLIENT) -> Any:
        return DirectDealer(self.node, self.keys(role)) if self.is_direct else dial(self.node, self.keys(role))

    def keys(self, role: str = CLIENT) -> CurveKeys:
        return read_secrets(self.secret)[0].connector_keys(role)

    def frame(self, message: tuple[Any, ...], sender: int = SENDER_ID) -> bytes:
        return messages.encode(message, self.cluster, sender, 0, self.map_version)

    def request(self, op: int, name: tuple[str, int], sender: int = SENDER_ID) -> bytes:
        columns = [name[1]], [name[0]], None if op == operations.GET else ["forged"]
        return self.frame(messages.Request(1, 1, 1, 0, now_ms() + 60_000, op, None, *columns, 0, None, None), sender)


def dial(endpoint: str, keys: CurveKeys | None) -> Socket:
    """Open a connection that blocks the sender when the peer is slow."""
    dealer = sockets.dealer(sockets.process_context())
    dealer.set(zmq.SNDHWM, 100)
    dealer.set(zmq.RCVHWM, 100)
    sockets.connect(dealer, endpoint, keys)
    return dealer


class DirectDealer:
    """An encrypted direct connection with the methods of a DEALER. It reconnects when the node closes it."""

    def __init__(self, endpoint: str, keys: CurveKeys) -> None:
        self._endpoint, self._keys = endpoint, keys
        self._stream: Any = None
        self._arrived: list[bytes] = []

    def poll(self, timeout_ms: int, events: int) -> bool:
        return True

    def send(self, frame: bytes, flags: int = 0) -> None:
        with suppress(OSError):
            self._stream = self._stream or direct.greeted(direct.offer_of(self._endpoint, self._keys))
            if not self._stream.send(frame):
                self.close()

    def recv(self, flags: int) -> bytes:
        if not self._arrived and self._stream is not None and select.select([self._stream.fd], [], [], 0)[0]:
            if (arrived := self._stream.read()) is None:
                self.close()
            self._arrived = arrived or []
        if not self._arrived:
            raise zmq.Again
        return self._arrived.pop(0)

    def close(self) -> None:
        if self._stream is not None:
            self._stream.socket.close()
            self._stream = None


def pour(dealers: list[Socket], frames: Iterable[bytes], *, may_get: bool = True) -> None:
    """Send frames as fast as they are accepted. Unless `may_get` is set, any reply but a refusal counts as access."""
    for frame in frames:
        for dealer in dealers:
            if dealer.poll(10, zmq.POLLOUT):
                with suppress(zmq.Again):
                    dealer.send(frame, zmq.NOBLOCK)
            with suppress(zmq.Again):
                while answer := dealer.recv(zmq.NOBLOCK):
                    if answer[wire.KIND_OFFSET] != wire.REFUSED and not may_get:
                        print(LET_IN, flush=True)  # noqa: T201


def wrong_keys(target: Target) -> None:
    """Repeat handshakes without a secret, with a wrong secret, with only the public key, and in ZeroMQ 2 format."""
    if target.is_direct:
        _wrong_tokens(target)
    other = Secret.new().connector_keys(CLIENT)
    hello = target.frame(messages.Hello(0))
    for keys in cycle((None, other, other._replace(listener=target.keys().listener))):
        for endpoint in (target.node, target.manager):
            with dial(endpoint, keys) as dealer:
                if dealer.poll(5, zmq.POLLOUT):
                    print(LET_IN, flush=True)  # noqa: T201
            with suppress(OSError), socket.create_connection(split_endpoint(endpoint), 1) as old:
                old.sendall(b"\x01\x00" + bytes((1 + len(hello), 0)) + hello)
                if wire.MAGIC in old.recv(4096) + old.recv(4096):
                    print(LET_IN, flush=True)  # noqa: T201


def _wrong_tokens(target: Target) -> None:
    """Repeat handshakes with a random token, with a used one, and without encryption."""
    while True:
        used = direct.offer_of(target.node, target.keys())
        direct.is_admitted(used)
        offer = direct.offer_of(target.node, target.keys())  # the port is open only while a token is valid
        if direct.is_admitted(used) or direct.is_admitted(offer._replace(token=os.urandom(len(offer.token)))):
            print(LET_IN, flush=True)  # noqa: T201
        with suppress(OSError), direct.connect(offer._replace(token=None)) as plain:
            stream = Stream(plain)
            plain.settimeout(1)
            stream.greet(b"DEALER")
            stream.send(target.frame(messages.Hello(0)))
            if wire.MAGIC in (plain.recv(4096) + plain.recv(4096)).removeprefix(BANNER):
                print(LET_IN, flush=True)  # noqa: T201


def _hold(target: Target, words: bytes) -> None:
    """Keep 2,000 connections open that have sent `words`. The node closes each after three seconds, so renew them."""
    held: deque[socket.socket] = deque()
    host, port = split_endpoint(target.node)
    for opened in count():
        if target.is_direct and opened % 500 == 0:  # the port is open only while a token is valid
            port = direct.offer_of(target.node, target.keys()).port
        with suppress(OSError):
            held.append(socket.create_connection((host, port), 1))
            held[-1].sendall(words)
        if len(held) > 2000:
            held.popleft().close()
            time.sleep(0.001)


def half_open(target: Target) -> None:
    """Hold 2,000 connections that never finish their handshake."""
    _hold(target, TLS_RECORD if target.is_direct else CURVE_HANDSHAKE)


def fat_handshakes(target: Target) -> None:
    """Hold 2,000 unfinished handshakes, each one byte short of a 1 MiB frame."""
    head = TLS_RECORD if target.is_direct else CURVE_HANDSHAKE + b"\x06" + (2**20).to_bytes(8)
    _hold(target, head + bytes(2**20 - 1))


def forged_frames(target: Target) -> None:
    """Send node and admin messages with a client's CURVE key, under the attacker's own id and under a member's."""
    write = messages.WritesPart(SENDER_ID, 1, 0, None, [target.small[1]], [2**62], [target.small[0]], ["forged"])
    head = wire.encode_header(wire.BATCH, target.cluster, target.peer, 0, target.map_version)
    batch = head + wire.STREAM.pack(1, 0) + messages.packed_parts([write])
    forged = (
        messages.Dead([target.boot]),
        messages.Admin("drain", {"name": "server1", "force": True}),
        messages.Join("intruder", "tcp://127.0.0.1:9"),
        messages.Accuse([target.boot]),
        messages.StatusPull(),
        messages.Lease(1, 0),
        messages.Fragment(1, 0, 2, batch),
    )
    frames = [batch, *(target.frame(message, sender) for message in forged for sender in (SENDER_ID, target.peer))]
    pour([target.dial_node(), dial(target.manager, target.keys())], cycle(frames), may_get=False)


def writing_reader(target: Target) -> None:
    """Send every kind of write with a read-only CURVE key."""
    sender = SENDER_ID - 1  # with the id of a write that `flood` has made, the node would answer MAYBE (SAFETY 25)
    frames = [target.request(op, target.small, sender) for op in operations.WRITES]
    pour([target.dial_node(READER)], cycle(frames), may_get=False)


def malformed_frames(target: Target) -> None:
    """Send random bytes and arrays that announce gigabytes, with a client's CURVE key."""
    head = wire.encode_header(wire.REQUEST, target.cluster, SENDER_ID, 0, target.map_version)
    frames = [os.urandom(100), head + os.urandom(100), head + b"\xdd\x00\x01\x00\x00" * 20_000]
    pour([target.dial_node(), dial(target.manager, target.keys())], cycle(frames), may_get=False)


def endless_message(target: Target) -> None:
    """Send a multipart message of several gigabytes, with a client's CURVE key."""
    part = zmq.Frame(bytes(2**20))
    with dial(target.node, target.keys()) as dealer:
        while True:
            with suppress(zmq.Again):
                dealer.send_multipart([part] * 4000, copy=False)
            time.sleep(0.1)


def countless_parts(target: Target) -> None:
    """Send messages of 450,000 empty parts, just below the limit, with a client's CURVE key."""
    while True:
        with dial(target.node, target.keys()) as dealer, suppress(zmq.Again):
            dealer.send_multipart([b""] * 450_000)
            time.sleep(0.5)


def pinging_flood(target: Target) -> None:
    """Send a flood mixed with ZeroMQ heartbeats and then drop the connection, with a client's CURVE key."""
    hellos = {target.node: messages.Hello(0), target.manager: messages.ClientHello(__version__)}
    for endpoint in cycle(hellos):
        hello = target.frame(hellos[endpoint])
        with sockets.dealer(sockets.process_context()) as dealer:
            dealer.set(zmq.RCVHWM, 0)  # or libzmq would abort this process, too
            dealer.set(zmq.HEARTBEAT_IVL, 1)
            dealer.set(zmq.HEARTBEAT_TIMEOUT, 60_000)
            sockets.connect(dealer, endpoint, target.keys())
            for _ in range(20_000):
                dealer.send(hello)


def flood(target: Target) -> None:
    """Flood a node with requests and map pulls from ever new sender ids, with a client's CURVE key."""

    def frames() -> Iterable[bytes]:
        for sender in count(SENDER_ID):
            yield target.request(operations.PUT_IF_ABSENT, target.small, sender)
            yield target.request(operations.GET, target.small, sender)
            yield messages.encode(messages.MapPull(), 0, sender, 0, 0)

    pour([target.dial_node()], frames())


def greeting_flood(target: Target) -> None:
    """Flood the manager with HELLOs that each request the whole map, with a client's CURVE key."""
    hello = messages.ClientHello(__version__)
    pour(
        [dial(target.manager, target.keys())],
        (messages.encode(hello, 0, request_id, 0, 0) for request_id in count(SENDER_ID)),
    )


def deaf_reader(target: Target) -> None:
    """Request 1 MiB a thousand times per second and never read, with a client's CURVE key."""
    with closing(target.dial_node()) as dealer:
        while True:
            dealer.send(target.request(operations.GET, target.large))
            time.sleep(0.001)


def connecting_loop(target: Target) -> None:
    """Open a new client for each write."""
    while True:
        with Client(target.manager, secret=target.secret) as kv:
            kv.put(target.small[0], "forged", if_absent=True)


ATTACKERS: Final[dict[str, Callable[[Target], None]]] = {
    attack.__name__: attack
    for attack in (
        wrong_keys,
        half_open,
        fat_handshakes,
        forged_frames,
        writing_reader,
        malformed_frames,
        endless_message,
        countless_parts,
        pinging_flood,
        flood,
        greeting_flood,
        deaf_reader,
        connecting_loop,
    )
}

if __name__ == "__main__":
    given = Target(*json.loads(sys.argv[2]))
    assert all(map(is_loopback, (given.manager, given.node)))
    raise_limit()
    print("begins", flush=True)  # noqa: T201
    ATTACKERS[sys.argv[1]](given)
