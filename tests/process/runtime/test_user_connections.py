"""The connections of users on real sockets (SAFETY 56, 57). tests/scenario/access covers the requests themselves."""

from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path

import pytest
import zmq

from tests.process.support import STEADY, WAIT_S, cluster_of_module, eventually
from tests.support.direct import exchange, greeted, hello, is_admitted, offer_of, wait_until_closed
from zkv import LocalCluster, OutOfMemory
from zkv.core import operations
from zkv.core.namespaces import prefix_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import HelloAck, Request, read
from zkv.core.protocol.waits import KEY, Poll
from zkv.runtime.transport import sockets
from zkv.runtime.transport.secret import MEMBER, read_secrets

pytestmark = [pytest.mark.process, pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1, secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def users(cluster):
    """The secret files of a member, and of two users with a namespace each."""
    return {MEMBER: cluster.secret} | {name: cluster.add_user(name, write=name) for name in ("shop", "blog")}


def keys_of(path):
    return read_secrets(path)[0].connector_keys(MEMBER)  # any other secret uses its own role


def endpoint_of(cluster):
    return cluster.status()["nodes"][0]["endpoint"]


def dealer(stack, cluster, path, name=None):
    socket = stack.enter_context(closing(sockets.dealer(sockets.process_context())))
    socket.rcvtimeo = socket.sndtimeo = int(1000 * WAIT_S)
    if name is not None:
        socket.set(zmq.ROUTING_ID, name)
    sockets.connect(socket, endpoint_of(cluster), keys_of(path))
    return socket


def ask(socket, frame):
    socket.send(frame)
    return socket.recv()


def request(ack, op, key, value=None, batch=0, client=2**40):
    """Return a REQUEST for the node that has sent the HELLO_ACK `ack`."""
    header, deadline_ms = wire.decode_header(ack), read(HelloAck, ack).node_ms + 1000 * WAIT_S
    body = Request(1, 1, batch, 0, deadline_ms, op, None, bytes(2), [key], value and [value], 0, None, None)
    return wire.encode(wire.REQUEST, header.cluster, client, header.sender, header.map_version, list(body))


def test_rule_56_both_kinds_of_connection_have_the_rights_of_their_user(cluster, users):
    key = prefix_of("shop") + "cart"
    with cluster.client(secret=users["shop"], namespace="shop") as kv, ExitStack() as stack:
        kv.put("cart", "planted")
        for name in ("blog", "shop"):
            socket, stream = (
                dealer(stack, cluster, users[name]),
                greeted(offer_of(endpoint_of(cluster), keys_of(users[name]))),
            )
            stack.enter_context(stream.socket)
            ack = ask(socket, hello(0))
            frames = [request(ack, operations.GET, key)]
            frames += [request(ack, operations.GETSET, key, "changed", 1)] * (name == "blog")
            for reply in (*(ask(socket, frame) for frame in frames), *(exchange(stream, frame) for frame in frames)):
                is_refused = reply[wire.KIND_OFFSET] == wire.REFUSED and wire.decode_body(reply)[1] == wire.FORBIDDEN
                assert (is_refused, b"planted" in reply) == (name == "blog", name == "shop")


@pytest.mark.parametrize("first", ["shop", MEMBER])
def test_rule_56_reply_does_not_reach_the_next_holder_of_a_routing_id(cluster, users, first):
    name = first.encode()

    def take_route():
        socket = dealer(stack, cluster, users["blog"], name)
        socket.send(hello(0))
        if socket.poll(500):
            return socket.recv() and socket
        return socket.close()  # the node has not yet noticed that the first holder has left

    with cluster.client(namespace="shop") as kv, ExitStack() as stack:
        kv.get("ready")
        waiting = [dealer(stack, cluster, users[first], route) for route in (name, None)]
        for number, socket in enumerate(waiting):
            ack = ask(socket, hello(0))
            interest = [0, KEY, prefix_of("shop") + first, 0, wire.pack(["deque.page", None, None, 1])]
            poll = wire.pack(Poll(wire.decode_header(ack).sender, 1, 1, 10**6, [interest], []))
            socket.send(request(ack, operations.POLL, "", poll, client=2**41 + number + 2 * len(first)))
            ask(socket, hello(0))
        waiting[0].close()
        successor = eventually(take_route, "the reuse of the routing id")
        kv.deque(first).append("planted")
        assert waiting[1].recv()[wire.KIND_OFFSET] == wire.REPLY
        assert ask(successor, hello(0))[wire.KIND_OFFSET] == wire.HELLO_ACK


def test_rule_57_removal_closes_the_connections_of_that_user_only(cluster, users):
    paths, endpoint = [cluster.add_user("leaver", write="shop"), users["shop"]], endpoint_of(cluster)
    with ExitStack() as stack:
        dealers = [dealer(stack, cluster, path) for path in paths]
        monitors = [stack.enter_context(socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)) for socket in dealers]
        for socket in dealers:
            stack.callback(socket.disable_monitor)
            ask(socket, hello(0))
        streams = [greeted(offer_of(endpoint, keys_of(path))) for path in paths]
        for stream in streams:
            stack.enter_context(stream.socket)
        unused = offer_of(endpoint, keys_of(paths[0]))
        cluster.remove_user("leaver")
        assert monitors[0].poll(1000 * WAIT_S)
        wait_until_closed(streams[0].socket)
        other = offer_of(endpoint, keys_of(paths[1]))  # the port accepts connections only while some token is valid
        assert (is_admitted(unused), is_admitted(other)) == (False, True)
        for reply in (ask(dealers[1], hello(0)), exchange(streams[1], hello(0))):
            assert reply[wire.KIND_OFFSET] == wire.HELLO_ACK
        assert not monitors[1].poll(0)


def test_rule_57_full_node_confirms_changes_of_users():
    with LocalCluster(1, shards=16, secure=True, memory_limit="2MiB", **STEADY) as full, full.client() as kv:
        numbers = count()

        def is_reported():
            with suppress(OutOfMemory):  # the status names the key only while the node keeps refusing writes
                for number in numbers:
                    kv.put(f"{number:x>100}", bytes(20_000), timeout_s=WAIT_S)
            return "xxxx" in str(full.health())

        eventually(is_reported, "the manager learns the largest key")
        with full._users() as users:
            assert users.add("shop", {"shop": True})[1] == users.remove("shop") == []
