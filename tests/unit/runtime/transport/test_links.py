"""The outbox of a link that is still connecting, and the fast path's wait for a reply."""

from __future__ import annotations

import socket
import threading

import pytest
import zmq

from tests.process.support import WAIT_S
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.runtime.transport import links
from zkv.runtime.transport.links import Links


def test_outbox_keeps_only_newest_of_repeated_requests() -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound but not listening
        ours = Links(context, f"tcp://127.0.0.1:{closed.getsockname()[1]}")
        for number in range(1000):
            for kind in (wire.HELLO, wire.LEASE) if number else (wire.HELLO, wire.REQUEST, wire.LEASE):
                ours.send(MANAGER, wire.encode(kind, 1, 2, 0, 0, number))
        link = ours._links[MANAGER]
        waiting = [(frame[wire.KIND_OFFSET], wire.decode_body(frame)) for frame in link.outbox]
        assert waiting == [(wire.REQUEST, 0), (wire.HELLO, 999), (wire.LEASE, 999)]
        assert link.bytes == sum(map(len, link.outbox))
        ours.close()
    context.destroy(linger=0)


def test_send_and_wait_notices_every_reply_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A socket signals the next frame only after it was found empty. Otherwise every second reply would be missed."""
    monkeypatch.setattr(links, "FAST_PATH_WAIT_MS", 1000 * WAIT_S)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    router = context.socket(zmq.ROUTER)
    ours = Links(context, f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
    ours.send(MANAGER, b"zk  hello")
    while ours._links[MANAGER].outbox:  # until it is connected
        ours.drain(ours.poller.poll(1000.0), [])
    router.recv_multipart()

    def reply() -> None:
        for _ in range(10):
            router.send_multipart([part.replace(b"request", b"reply") for part in router.recv_multipart()])

    server = threading.Thread(target=reply)
    server.start()
    for number in range(10):
        assert ours.send_and_wait(MANAGER, b"zk  request %d" % number) == b"zk  reply %d" % number
    server.join()
    ours.close()
    context.destroy(linger=0)
