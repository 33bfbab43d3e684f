"""Reading from listening sockets, whose peers may send anything."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import zmq

from zkv.core.limits import SHORT_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import ReaderRoute
from zkv.runtime.transport import receive, sockets
from zkv.runtime.transport.connection_limits import ConnectionLimits
from zkv.runtime.transport.identities import Identities
from zkv.runtime.transport.receive import Receiver
from zkv.runtime.transport.secret import READER, Secret

WAIT_MS = 30_000


Socket = zmq.Socket[bytes]
Make = Callable[..., Socket]


@pytest.fixture
def make() -> Iterator[Make]:
    """Yield a function that creates a socket with a factory from `sockets`. The sockets are closed after the test."""
    context, made = zmq.Context[Socket](), list[Socket]()

    def make(kind: Callable[..., Socket], *arguments: Any) -> Socket:
        made.append(kind(context, *arguments))
        return made[-1]

    yield make
    for socket in made:
        socket.close(linger=0)
    context.destroy(linger=0)  # closes monitor sockets, too


@pytest.fixture
def ends(make: Make) -> tuple[Socket, Socket]:
    """Return the ROUTER of a node, and a DEALER that is connected to it."""
    router, dealer = make(sockets.node_router), make(sockets.dealer)
    sockets.connect(dealer, sockets.bind(router, "tcp://127.0.0.1:0"))
    assert dealer.poll(WAIT_MS, zmq.POLLOUT)
    return router, dealer


def new_receiver() -> Receiver:
    return Receiver(ConnectionLimits(encrypted=False))


def frame_of(size: int, kind: int = wire.REQUEST) -> bytes:
    return wire.encode_header(kind, 1, 2, 0, 0).ljust(size, b"x")


def test_frames_beyond_step_limit_stay_in_socket(ends: tuple[Socket, Socket], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receive, "STEP_BYTES", 250_000)
    router, dealer = ends
    sent = [frame_of(100_000 + number) for number in range(10)]
    for frame in sent:
        dealer.send(frame)
    arrived: list[tuple[bytes, bytes]] = []
    while len(arrived) < len(sent):
        assert router.poll(WAIT_MS)
        before = len(arrived)
        new_receiver().read_router(router, arrived)
        assert len(arrived) - before <= 3
    assert [frame for _, frame in arrived] == sent


@pytest.mark.parametrize(
    "parts",
    [[frame_of(SHORT_BYTES + 1, wire.HELLO)], [frame_of(SHORT_BYTES + 1, 99)], [b"x" * 20_000], [b"one", b"two"]],
    ids=["long-hello", "unknown-kind", "not-a-frame", "multipart"],
)
def test_peer_that_sends_invalid_frame_is_disconnected(ends: tuple[Socket, Socket], parts: list[bytes]) -> None:
    router, dealer = ends
    monitor = dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    dealer.send_multipart(parts)
    assert router.poll(WAIT_MS)
    taken: list[tuple[bytes, bytes]] = []
    new_receiver().read_router(router, taken)
    assert taken == []
    assert monitor.poll(WAIT_MS)
    monitor.close()


def test_peer_that_subscribes_to_topic_is_disconnected(make: Make) -> None:
    """Topic subscriptions would cost memory, and time whenever a map is published."""
    publisher, ours, foreign = make(sockets.publisher, zmq.XPUB), make(sockets.subscriber), make(sockets.subscriber)
    endpoint = sockets.bind(publisher, "tcp://127.0.0.1:0")
    monitor = foreign.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    for socket in (foreign, ours):
        sockets.connect(socket, endpoint)
    foreign.subscribe(b"weather")
    while not monitor.poll(1):
        new_receiver().read_subscriptions(publisher)
    monitor.close()
    arrived: list[tuple[bytes, bytes]] = []
    while not arrived:
        publisher.send(b"map")
        new_receiver().read_subscriber(ours, arrived, 1)
    assert arrived == [(b"", b"map")]


def test_rule_38_frames_of_a_connection_are_dropped_once_its_secret_is_revoked(monkeypatch) -> None:
    monkeypatch.setattr(receive, "has_frames", lambda socket: False)
    secret = Secret.new()
    identities, key = Identities(secret), secret.connector_keys(READER).own.public
    receiver = Receiver(ConnectionLimits(encrypted=True), identities)

    def routes_read(user_id: str) -> list[type]:
        frame = MagicMock(more=False, get={"User-Id": user_id, zmq.SRCFD: -1}.get)
        frames: list[tuple[bytes, bytes]] = []
        receiver.read_router(Mock(recv=Mock(side_effect=[b"route", frame, zmq.Again])), frames, 2)
        return [type(route) for route, _ in frames]

    former, _ = identities.admit(key)
    assert routes_read(former) == [ReaderRoute]
    identities.use_secret(secret)
    assert (routes_read(former), routes_read(identities.admit(key)[0])) == ([], [ReaderRoute])
