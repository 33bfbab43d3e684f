"""No user takes more than half of the connections of a node or the manager (`zkv.core.shares`)."""

import resource
from contextlib import ExitStack, closing, suppress

import pytest
import zmq

from tests.process.support import WAIT_S, cluster_of_module, eventually
from tests.support.direct import greeted, hello
from zkv import Client, ZkvError
from zkv.core.limits import DIRECT_CONNECTIONS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import DirectPort, read
from zkv.core.transport.direct import DIRECT_TLS_HELLO
from zkv.runtime.transport import sockets
from zkv.runtime.transport.diagnose import Full, diagnose
from zkv.runtime.transport.secret import CLIENT, Keyring

pytestmark = [pytest.mark.process, pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux's prlimit")]
DESCRIPTORS = 240


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1, secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def users(cluster):
    return {name: cluster.add_user(name, write=name) for name in ("shop", "blog", "wiki")}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def limited(stack, cluster, process):
    """Give the node or the manager few descriptors, and return its endpoint."""
    status = cluster.status()
    member = status["manager"] if process == "manager" else status["nodes"][0]
    before = resource.prlimit(member["pid"], resource.RLIMIT_NOFILE)
    resource.prlimit(member["pid"], resource.RLIMIT_NOFILE, (DESCRIPTORS, before[1]))
    stack.callback(resource.prlimit, member["pid"], resource.RLIMIT_NOFILE, before)
    return cluster.manager if process == "manager" else member["endpoint"]


def dealer(stack, endpoint, secret):
    socket = stack.enter_context(closing(sockets.dealer(sockets.process_context())))
    socket.rcvtimeo = socket.sndtimeo = int(1000 * WAIT_S)
    socket.reconnect_ivl = -1
    sockets.connect(socket, endpoint, Keyring(secret, CLIENT).candidates()[0])
    return socket


def refusal_of(endpoint, secret):
    """Return the reason if a new connection is refused, and otherwise an empty text."""
    why = diagnose(endpoint, Keyring(secret, CLIENT)).why
    return why if isinstance(why, Full) else ""


def leak_connections(stack, endpoint, secret):
    """Open and use connections until the next is refused, and return them."""
    opened = []
    for _ in range(DESCRIPTORS):
        socket = dealer(stack, endpoint, secret)
        if socket.poll(100, zmq.POLLOUT):
            with suppress(zmq.Again):
                socket.send(hello(0), zmq.NOBLOCK)
            if socket.poll(1000) and socket.recv():
                opened.append(socket)
        else:
            socket.close()
            if refusal_of(endpoint, secret):
                return opened
    pytest.fail("no connection was refused")


@pytest.mark.parametrize("process", ["node", "manager"])
def test_user_that_leaks_connections_is_told_so_and_others_connect(cluster, users, stack, process):
    endpoint = limited(stack, cluster, process)
    with cluster.client(secret=users["shop"], namespace="shop") as established, ExitStack() as leaked:
        established.put("a", 1)
        opened = leak_connections(leaked, endpoint, users["shop"])
        assert 0 < len(opened) < DESCRIPTORS // 4
        assert "the user shop has used up its share" in eventually(
            lambda: refusal_of(endpoint, users["shop"]), "refusal"
        )
        opened[0].send(hello(0))
        assert opened[0].recv()
        assert established.get("a") == 1
        for secret in (users["blog"], cluster.secret):
            with cluster.client(secret=secret, namespace="blog") as kv:
                kv.put("a", 2)
    eventually(lambda: not refusal_of(endpoint, users["shop"]), "the share is given back")


def test_client_of_a_user_without_a_share_says_why_it_fails(cluster, users, stack, monkeypatch):
    leak_connections(stack, limited(stack, cluster, "manager"), users["wiki"])
    with cluster.client(secret=users["wiki"], namespace="wiki") as kv:
        assert kv.get("a") is None, "a client that knows the nodes starts from those"
    monkeypatch.setattr("zkv.runtime.client.shared_connections.local_nodes", lambda _: [])  # as on another machine
    with Client(cluster.manager, secret=users["wiki"], namespace="wiki") as kv:
        with pytest.raises(ZkvError, match="the user wiki has used up its share"):
            kv.get("a")
        stack.close()
        eventually(lambda: not refusal_of(cluster.manager, users["wiki"]), "the share is given back")
        assert kv.get("a") is None


def test_operator_gets_in_when_the_users_together_have_filled_a_node(cluster, users, stack):
    endpoint = limited(stack, cluster, "node")
    for secret in users.values():
        leak_connections(stack, endpoint, secret)
    with cluster.client(namespace="shop") as kv:
        kv.put("b", 1)


def test_connections_that_send_nothing_are_closed_when_a_node_is_full(cluster, users, stack):
    endpoint = limited(stack, cluster, "node")
    admitted = []

    def has_closed_some():
        socket = dealer(stack, endpoint, users["shop"])
        if socket.poll(100, zmq.POLLOUT):
            admitted.append(socket)
        else:
            socket.close()
        return not all(socket.poll(0, zmq.POLLOUT) for socket in admitted)

    eventually(has_closed_some, "the silent connections are closed")
    eventually(lambda: not refusal_of(endpoint, users["blog"]), "another user gets in")


def test_user_gets_half_of_the_direct_connections(cluster, users, stack):
    endpoint = cluster.status()["nodes"][0]["endpoint"]
    shop, blog = dealer(stack, endpoint, users["shop"]), dealer(stack, endpoint, users["blog"])

    def offer_for(socket):
        socket.send(hello(DIRECT_TLS_HELLO))
        reply = socket.recv()
        return read(DirectPort, reply) if reply[wire.KIND_OFFSET] == wire.DIRECT_PORT else None

    opened = []
    while (offer := offer_for(shop)) is not None:
        opened.append(stack.enter_context(greeted(offer).socket))
    assert len(opened) >= DIRECT_CONNECTIONS // 2  # more if the node has closed idle ones meanwhile
    stack.enter_context(greeted(offer_for(blog)).socket)
    opened[-1].close()
    eventually(lambda: offer_for(shop), "the share is given back")
