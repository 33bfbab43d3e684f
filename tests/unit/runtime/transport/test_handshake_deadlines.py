"""The time for a handshake, on real sockets and with a given clock."""

import os
import select
import socket
import sys
from contextlib import closing

import pytest
import zmq

from tests.process.support import WAIT_S, eventually, succeed
from tests.support.busy_machine import BusyMachine
from zkv.core.derived_timers import HANDSHAKE_MAX_MS, HANDSHAKE_MS
from zkv.core.protocol.access import Rejections
from zkv.core.settings import ClusterSettings, NodeConfig, split_endpoint
from zkv.runtime.transport import sockets
from zkv.runtime.transport.auth import CHECK_MS, Listeners
from zkv.runtime.transport.handshake_deadlines import HandshakeDeadlines


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    return BusyMachine(monkeypatch)


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
@pytest.mark.parametrize("has_secret", [False, True])
@pytest.mark.parametrize(("dead_ms", "limit_ms"), [(800, 3000), (12_000, 36_000), (None, HANDSHAKE_MAX_MS)])
def test_listener_closes_only_unfinished_handshakes_and_follows_the_timers(tmp_path, has_secret, dead_ms, limit_ms):
    succeed("admin", "secret", "new", secret := str(tmp_path / "secret"))
    config = NodeConfig("a", secret=secret if has_secret else None)
    with zmq.Context() as context, closing(Listeners(context, config)) as listeners, sockets.dealer(context) as quick:
        endpoint = listeners.bind(router := sockets.node_router(context), "tcp://127.0.0.1:0")
        assert router.get(zmq.HANDSHAKE_IVL) == quick.get(zmq.HANDSHAKE_IVL) == HANDSHAKE_MAX_MS
        if dead_ms:
            listeners.handshakes.use_timers(ClusterSettings(dead_ms=dead_ms))
        with socket.create_connection(split_endpoint(endpoint), WAIT_S) as slow:
            slow.recv(10, socket.MSG_WAITALL)
            slow.sendall(b"\xff")
            sockets.connect(quick, endpoint, listeners.keyring.candidates()[0] if has_secret else None)
            eventually(lambda: listeners.authenticate() or quick.poll(0, zmq.POLLOUT), "the handshake ends")
            quick.send(b"request")
            route, _ = router.recv_multipart()
            for now_ms in (0, limit_ms - CHECK_MS):
                listeners.tick(Rejections(), now_ms)
            assert not select.select([slow], [], [], 0)[0]
            listeners.tick(Rejections(), limit_ms)
            assert slow.recv(1) == b""
            sockets.send_reply(router, route, b"reply")
            assert quick.poll(1000 * WAIT_S)


def test_reused_descriptor_gets_a_new_deadline():
    deadlines = HandshakeDeadlines((checked := []).append)
    for now_ms, descriptor in enumerate((7, 8, 7)):
        deadlines.begin(descriptor, now_ms)
    deadlines.expire(HANDSHAKE_MAX_MS + 1, most=10)
    assert checked == [8]


def test_starvation_of_the_listener_does_not_count(machine):
    machine.slowdowns = {os.getpid(): 40}
    deadlines = HandshakeDeadlines((checked := []).append)
    deadlines.use_timers(ClusterSettings())
    machine.advance(100)
    deadlines.begin(7, 1000 * machine.now_s)
    while not checked:
        machine.advance(1)
        deadlines.expire(1000 * machine.now_s, most=10)
    assert machine.now_s - 100 == pytest.approx(40 * HANDSHAKE_MS / 1000, abs=1)
