"""Encrypted direct connections (SAFETY 38): both real ends in one thread, on loopback sockets."""

import os
import select
import socket
import ssl
import sys
import tempfile
from contextlib import ExitStack, closing
from datetime import datetime

import pytest
from cryptography import x509

from zkv.core.limits import DIRECT_CONNECTIONS, DIRECT_HANDSHAKE_MS, DIRECT_TOKENS, UNAUTHENTICATED_BYTES
from zkv.core.protocol.access import Rejections
from zkv.core.protocol.addresses import ClientRoute, DirectRoute, ReaderRoute
from zkv.core.protocol.messages import DirectPort, Hello, HelloAck, encode, read
from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_HELLO, DIRECT_TLS_HELLO
from zkv.runtime.node.certificate import new_credentials
from zkv.runtime.node.direct_handshakes import STEP_HANDSHAKES, Tokens
from zkv.runtime.node.direct_listener import DirectListener
from zkv.runtime.transport import tls
from zkv.runtime.transport.direct_links import WORTHWHILE_TLS_FRAMES, DirectLinks
from zkv.runtime.transport.poller import Poller

pytestmark = pytest.mark.lowest("cryptography")

PEER = 2**40
HELLO = encode(Hello(0), 0, 7, PEER, 0)
WAIT_MS = 20_000


class Ends:
    """A node's listener and its peers, driven like their event loops do."""

    def __init__(self, stack):
        self.stack, self.poller, self.rejections, self.now_ms = stack, Poller(), Rejections(), 0.0
        self.listener = stack.enter_context(closing(DirectListener(self.poller)))
        self.address = stack.enter_context(self.listener.open("127.0.0.1", encrypted=True)).getsockname()
        self.peers, self.frames = [], []

    def offer(self, route=b"member"):
        return self.listener.offer(route, DIRECT_TLS_HELLO, self.now_ms)

    def start(self, offer):
        links = DirectLinks(self.poller, encrypted=True)
        self.peers.append(links)
        self.stack.callback(links.forget, PEER)
        *early, request = (links.port_request(PEER, HELLO) for _ in range(WORTHWHILE_TLS_FRAMES))
        assert (any(early), read(Hello, request).sent) == (False, DIRECT_TLS_HELLO)
        links.connect(PEER, "127.0.0.1", encode(offer, 0, PEER, 0, 0))
        return links

    def connect(self, offer):
        """Return the peer's end if the connection becomes ready, and None if it is closed."""
        links = self.start(offer)
        self.until(lambda: links.ready or not links.by_fd)
        return links.ready.get(PEER)

    def connect_raw(self, data=b""):
        connection = self.stack.enter_context(socket.create_connection(self.address, WAIT_MS / 1000))
        connection.sendall(data)
        self.listener.accept(self.now_ms, has_room=True)
        return connection

    def until(self, holds):
        while not holds():
            ready = self.poller.poll(WAIT_MS)
            assert ready
            for fd, _ in ready:
                self.handle(fd)
            self.listener.tick(self.rejections, self.now_ms)

    def handle(self, fd):
        listener, frames = self.listener, []
        if fd == listener.fd:
            listener.accept(self.now_ms, has_room=True)
        elif listener.is_handshake(fd):
            listener.continue_handshake(fd, self.now_ms)
        elif fd in listener.by_fd:
            listener.receive(listener.by_fd[fd], frames)
        for route, frame in frames:
            self.frames.append((route, frame))
            if frame == HELLO:
                listener.send(route, encode(HelloAck(0, 0.0, "server1"), 0, PEER, 0, 0))
        for links in self.peers:
            if fd in links.by_fd:
                links.receive(links.by_fd[fd], [])


@pytest.fixture
def ends():
    with ExitStack() as stack:
        yield Ends(stack)


def is_closed(connection):
    """Wait for the end of a connection, and return whether it had delivered nothing but the banner."""
    received = b""
    try:
        while data := connection.recv(4096):
            received += data
    except ConnectionResetError:
        pass
    return received in (b"", tls.BANNER)


@pytest.mark.parametrize("role", [bytes, ClientRoute, ReaderRoute])
def test_rule_38_direct_connection_has_the_role_that_asked_for_it(ends, role):
    offer = ends.offer(role(b"asker"))
    ends.offer(b"another member")
    assert ends.connect(offer)
    ((route, _),) = ends.frames
    assert isinstance(route, DirectRoute)
    for kind in (ClientRoute, ReaderRoute):
        assert isinstance(route, kind) == issubclass(role, kind)


@pytest.mark.parametrize("fate", ["used", "guessed", "shortened", "extended", "replaced", "revoked", "expired"])
def test_rule_38_invalid_token_admits_nobody(ends, fate):
    offer = ends.offer()
    if fate == "used":
        assert ends.connect(offer)
        ends.frames.clear()
    elif fate == "replaced":
        ends.offer()
    elif fate == "revoked":
        ends.listener.close()
    elif fate == "expired":
        ends.now_ms += DIRECT_HANDSHAKE_MS
    else:
        tokens = {"guessed": os.urandom(32), "shortened": offer.token[:-1], "extended": offer.token + b"x"}
        offer = offer._replace(token=tokens[fate])
    valid = ends.offer(b"another member")
    assert not ends.connect(offer)
    assert (ends.frames, ends.rejections.counts["handshake"]) == ([], fate != "expired")
    assert ends.connect(valid)


@pytest.mark.parametrize("is_verified", [True, False], ids=["ssl", "an ssl that trusts more"])
def test_rule_38_token_goes_only_to_the_holder_of_the_certificate(ends, monkeypatch, is_verified):
    offer = ends.offer()
    with monkeypatch.context() as patch:
        if not is_verified:
            load = ssl.SSLContext.load_verify_locations
            patch.setattr(ssl.SSLContext, "load_verify_locations", lambda self, cadata: load(self, None, None, real))
        real = offer.certificate
        assert not ends.connect(offer._replace(certificate=new_credentials().certificate))
    assert ends.connect(offer)  # the token is unused


@pytest.mark.parametrize("certificate", [None, b"", b"garbage"])
def test_rule_38_peer_with_a_secret_does_not_connect_without_a_certificate(ends, certificate):
    offer = ends.offer()
    assert not ends.start(DirectPort(offer.port, certificate, None if certificate is None else offer.token)).by_fd


def test_python_without_ssl_stops_asking(ends, monkeypatch):
    monkeypatch.setitem(sys.modules, tls.__name__, None)
    links = ends.start(ends.offer())
    links.forget(PEER)
    assert not any(links.port_request(PEER, HELLO) for _ in range(2 * WORTHWHILE_TLS_FRAMES))


def test_peer_stays_silent_if_the_port_belongs_to_another_program(ends):
    other = ends.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    links = ends.start(ends.offer()._replace(port=other.getsockname()[1]))
    with other.accept()[0] as connection:
        connection.sendall(b"220 mail\r\n")
        ends.until(lambda: not links.by_fd)
        assert connection.recv(100) == b""


def test_port_is_offered_only_for_tls_and_only_on_curve(ends):
    assert ends.listener.offer(b"member", DIRECT_HELLO, 0.0) is None
    assert ends.offer(DirectRoute(b"direct")) is None


def test_revocation_closes_connections_and_handshakes(ends):
    link, _ = ends.connect(ends.offer()), ends.offer()
    raw_socket = ends.connect_raw()
    ends.listener.close()
    assert is_closed(raw_socket)
    assert link.wait(WAIT_MS)
    assert link.read() is None


def test_port_does_no_handshake_while_no_token_is_valid(ends):
    assert ends.connect_raw().recv(100) == b""
    ends.offer()
    assert ends.connect_raw().recv(100) == tls.BANNER
    ends.now_ms += DIRECT_HANDSHAKE_MS
    assert ends.connect_raw().recv(100) == b""


def test_silent_handshake_is_closed_in_time(ends):
    ends.offer()
    raw_socket = ends.connect_raw(b"\x16\x03")
    ends.listener.tick(ends.rejections, DIRECT_HANDSHAKE_MS)
    assert is_closed(raw_socket)


@pytest.mark.parametrize("data", [HELLO, b"\x16\x03\x01\x40\x00" + bytes(UNAUTHENTICATED_BYTES)], ids=["plain", "long"])
def test_invalid_handshake_is_closed_and_counted(ends, data):
    ends.offer()
    raw_socket = ends.connect_raw(data)
    ends.until(lambda: ends.rejections.counts["handshake"])
    assert is_closed(raw_socket)


def test_silent_connections_count_against_the_limit_and_lock_nobody_out(ends):
    offer = ends.offer()
    raw_sockets = [ends.connect_raw() for _ in range(DIRECT_CONNECTIONS)]
    assert ends.connect(offer)
    assert is_closed(raw_sockets[0])


def test_step_continues_few_handshakes(ends):
    ends.offer()
    for _ in range(STEP_HANDSHAKES + 1):
        ends.connect_raw(HELLO)
    while len(ready := ends.poller.poll(WAIT_MS)) <= STEP_HANDSHAKES:
        pass
    for fd, _ in ready:
        ends.handle(fd)
    assert sum(ends.listener.is_handshake(fd) for fd, _ in ready) == 1


def test_tokens_are_bounded_and_a_route_displaces_only_its_own():
    tokens = Tokens()
    oldest, second = tokens.issue(b"a", 0.0), tokens.issue(b"b", 0.0)
    for _ in range(DIRECT_TOKENS):
        tokens.issue(b"greedy", 0.0)
    for number in range(DIRECT_TOKENS - 2):
        tokens.issue(b"%d" % number, 0.0)
    assert tokens.redeem(second, 0.0) == b"b"
    with pytest.raises(tls.TlsViolation):
        tokens.redeem(oldest, 0.0)


class Recorded:
    """Stands in for the socket of a channel, and keeps what it sends."""

    data = b""

    def send(self, data, flags):
        self.data += data
        return len(data)


def records_of(link, frames):
    recorded = Recorded()
    link._channel._send = recorded.send
    assert all(map(link.send, frames))
    return recorded.data


@pytest.mark.parametrize("size", [1, 7, 100, 20_000, 60_000])
def test_frames_arrive_however_records_are_split_or_joined(ends, size):
    link, frames = ends.connect(ends.offer()), [HELLO + b"secret", HELLO + b"!"] * 3
    if size > 7:
        frames.insert(3, HELLO.ljust(DIRECT_BYTES))  # two records
    data, arrived = records_of(link, frames), []
    assert b"secret" not in data
    (connection,) = ends.listener.by_fd.values()
    for at in range(0, len(data), size):
        link.socket.sendall(data[at : at + size])
        ends.listener.receive(connection, arrived)
    while len(arrived) < len(frames):  # whatever is missing must be visible to a poll
        assert ends.poller.poll(WAIT_MS)
        ends.listener.receive(connection, arrived)
    assert [frame for _, frame in arrived] == frames


@pytest.mark.parametrize("change", [lambda data: data[:-1] + bytes([data[-1] ^ 1]), lambda data: 2 * data])
def test_changed_or_repeated_record_closes_the_connection(ends, change):
    link = ends.connect(ends.offer())
    link.socket.sendall(change(records_of(link, [HELLO + b"!"])))
    ends.until(lambda: not ends.listener.by_fd)
    assert len(ends.frames) <= 2


def test_send_fails_without_blocking_when_the_peer_does_not_read(ends):
    link = ends.connect(ends.offer())
    assert not all(link.send(bytes(DIRECT_BYTES)) for _ in range(1000))


def test_connection_ends_before_its_key_is_worn_out(ends, monkeypatch):
    monkeypatch.setattr(tls, "SENDS_LIMIT", 5)
    link = ends.connect(ends.offer())  # with two sends
    assert [link.send(HELLO) for _ in range(4)] == [True, True, True, False]


def test_closing_sends_nothing(ends):
    link = ends.connect(ends.offer())
    (connection,) = ends.listener.by_fd.values()
    with link.socket.dup():  # as in the parent of a forked child
        ends.peers.pop().forget(PEER)
        del link
        poll = select.poll()
        poll.register(connection.fd, select.POLLIN)
        assert not poll.poll(0)


def test_certificate_is_valid_whatever_the_clock_says():
    certificate = x509.load_der_x509_certificate(new_credentials().certificate)
    assert (certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.year) == (
        0,
        datetime.max.year,
    )


@pytest.mark.parametrize("has_memfd", [True, False])
def test_key_is_left_in_no_file(tmp_path, monkeypatch, has_memfd):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if not has_memfd:
        monkeypatch.setattr("zkv.runtime.system._open_in_memory", lambda: None)
    before = os.listdir("/dev/fd")
    new_credentials()
    assert set(os.listdir("/dev/fd")) <= set(before)
    assert not [*tmp_path.iterdir()]
