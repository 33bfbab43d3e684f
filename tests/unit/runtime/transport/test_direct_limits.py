"""The limits that the two ends of a direct connection enforce, on pairs of loopback sockets."""

import select
import socket
from contextlib import ExitStack, closing

from zkv.core.limits import STEP_FRAMES
from zkv.core.protocol.messages import DirectPort, Hello, HelloAck, encode
from zkv.runtime.node.direct_listener import DirectListener, open_listener
from zkv.runtime.transport.direct_links import WORTHWHILE_FRAMES, DirectLinks
from zkv.runtime.transport.poller import Poller
from zkv.runtime.transport.zmtp import Stream

PEER = 2**40
HELLO = encode(Hello(0), 0, 7, PEER, 0)


def readable(fd):
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    assert poll.poll(10_000)


def test_listener_leaves_frames_in_the_socket_when_the_step_has_enough():
    with ExitStack() as stack:
        listening = stack.enter_context(open_listener("127.0.0.1"))
        listener = stack.enter_context(closing(DirectListener(Poller())))
        listener.listen(listening)
        peer = Stream(stack.enter_context(socket.create_connection(listening.getsockname())))
        listener.accept(0.0, has_room=True)
        (connection,) = listener.by_fd.values()
        assert peer.greet(b"DEALER")
        assert peer.send(HELLO)
        readable(connection.fd)
        full, frames = [(b"", b"")] * STEP_FRAMES, []
        listener.receive(connection, full)
        assert len(full) == STEP_FRAMES
        while not frames:
            readable(connection.fd)
            listener.receive(connection, frames)
        assert frames == [(connection.route, HELLO)]


def test_connection_that_answers_with_other_data_is_closed_as_stalled():
    links = DirectLinks(Poller())
    with ExitStack() as stack:
        listening = stack.enter_context(open_listener("127.0.0.1"))
        stack.callback(links.forget, PEER)
        assert [links.port_request(PEER, HELLO) for _ in range(WORTHWHILE_FRAMES)][-1]
        links.connect(PEER, "127.0.0.1", encode(DirectPort(listening.getsockname()[1]), 0, PEER, 0, 0))
        node = Stream(stack.enter_context(listening.accept()[0]))
        (link,) = links.by_fd.values()

        def deliver(was_sent):
            assert was_sent
            readable(link.fd)
            links.receive(link, [])

        deliver(node.greet(b"ROUTER"))
        deliver(node.send(encode(HelloAck(0, 0.0, "server1"), 0, PEER, 0, 0)))
        assert links.send(PEER, HELLO)
        deliver(node.send(b"not a zkv frame"))
        links.close_if_stalled(PEER)
        assert (links.ready, links.changes) == ({}, {PEER: False})
