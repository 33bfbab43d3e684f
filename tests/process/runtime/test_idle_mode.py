"""An unused cluster enters idle mode (see docs/internals/protocol.md), and leaves it when a client connects or a node
dies."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import zmq

from tests.process.support import BRIEFLY_STEADY, WAIT_S
from zkv import LocalCluster, __version__
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ClientHello, Welcome
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport import sockets

pytestmark = pytest.mark.process


@contextmanager
def subscribed(manager: str) -> Iterator[zmq.Socket[bytes]]:
    """Yield a subscription to the manager's broadcasts."""
    with AdminLink(manager, WAIT_S) as link:
        endpoint = link._request(ClientHello(__version__), Welcome).map_endpoint
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        subscriber = sockets.subscriber(context)
        sockets.connect(subscriber, endpoint)
        yield subscriber
    finally:
        context.destroy(linger=0)


def wait_for_broadcast(subscriber: zmq.Socket[bytes], kind: int) -> None:
    """Wait until a frame of this kind is published."""
    while subscriber.poll(int(WAIT_S * 1000)):
        if wire.decode_header(subscriber.recv()).kind == kind:
            return
    raise AssertionError(f"never published: {wire.KIND_NAMES[kind]}")


def test_cluster_leaves_idle_mode_for_node_death_and_for_client() -> None:
    with (
        LocalCluster(nodes=3, replicas=2, shards=16, **BRIEFLY_STEADY) as cluster,
        subscribed(cluster.manager) as subscriber,
    ):
        wait_for_broadcast(subscriber, wire.REST)
        cluster.kill("server1")
        wait_for_broadcast(subscriber, wire.BEACON)
        cluster.wait_healthy()
        wait_for_broadcast(subscriber, wire.REST)
        with cluster.client(timeout_s=WAIT_S) as kv:
            kv.mput({f"key{number}": number for number in range(32)})
            wait_for_broadcast(subscriber, wire.BEACON)
            assert kv.mget([f"key{number}" for number in range(32)]) == list(range(32))
        assert {event["kind"] for event in cluster.events()}.isdisjoint({"down", "isolated"})
