"""Direct connections between real processes: they come to be used, and no fault of theirs fails or repeats a call."""

import asyncio
import json
import os
import random
import select
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest

import zkv
from tests.process.jobs import no_new_process
from tests.process.support import cluster_of_module, eventually, own_listeners, run, succeed
from tests.support.direct import ask, exchange, greeted, hello, offer_of, wait_until_closed
from tests.support.measuring import rss_bytes
from zkv.core.limits import DIRECT_CONNECTIONS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import DirectPort, HelloAck, encode, read
from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_HELLO
from zkv.runtime.transport.direct_links import WORTHWHILE_FRAMES, WORTHWHILE_TLS_FRAMES, DirectLinks
from zkv.runtime.transport.secret import CLIENT, read_secrets
from zkv.runtime.transport.zmtp import Stream

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")

CALLS = 4 * WORTHWHILE_FRAMES
TIMEOUT_S = 60


@pytest.fixture(autouse=True)
def timeout():
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"the test took more than {TIMEOUT_S} s"))
    signal.alarm(TIMEOUT_S)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)


@pytest.fixture(autouse=True)
def nothing_is_left(cluster, monkeypatch):
    """Replaces the check of conftest.py after each test, which would find the processes of `cluster`."""
    for name in [name for name in os.environ if name.startswith("ZKV_")]:
        monkeypatch.delenv(name)
    yield from no_new_process()


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def cluster(request, tmp_path_factory):
    secure = request.param == "encrypted"
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=2, shards=4, secure=secure) as cluster:
        yield cluster


class Counter:
    """Increments one key with a blocking or an asyncio client, and checks that each increment counts once."""

    def __init__(self, kv, wait):
        self.kv, self.wait, self.key, self.count = kv, wait, os.urandom(8).hex(), 0

    @property
    def direct(self):
        return self.kv._connection.links.direct

    def add(self, times=1):
        for _ in range(times):
            self.count += 1
            assert self.wait(self.kv.incr(self.key)) == self.count

    def add_until(self, holds):
        eventually(lambda: self.add(WORTHWHILE_TLS_FRAMES) or holds(), "the state of the direct connection")

    def go_direct(self):
        """Make calls until a connection is still open after two. A reply that takes `DIRECT_REPEAT_MS` closes it."""
        self.add_until(lambda: self.direct.ready and (self.add(2) or self.direct.ready))


@pytest.fixture(params=["blocking", "asyncio"])
def counter(request, cluster):
    if request.param == "blocking":
        with cluster.client() as kv:
            yield Counter(kv, lambda result: result)
    else:
        with closing(asyncio.new_event_loop()) as loop:
            kv = zkv.AsyncClient(cluster.manager, secret=cluster.secret)
            yield Counter(kv, loop.run_until_complete)
            loop.run_until_complete(kv.close())


class Proxy:
    """Stands between a client and a node's direct port. While `fault` is set, it applies that to each chunk."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.node_port = self.fault = None
        self.faults, self.is_running = 0, True

    def serve(self):
        others, nodes = {}, set()
        with ExitStack() as sockets:
            while self.is_running:
                for end in select.select([self.listener, *others], [], [], 0.01)[0][:1]:
                    if end is self.listener:
                        client = sockets.enter_context(end.accept()[0])
                        node = sockets.enter_context(socket.create_connection(("127.0.0.1", self.node_port)))
                        others |= {client: node, node: client}
                        nodes.add(node)
                    elif not self.forward(end, others[end], is_reply=end in nodes):
                        others.pop(others[end]).close()
                        others.pop(end).close()

    def forward(self, source, target, is_reply):
        """Pass on one chunk, and return whether the connection stays open."""
        with suppress(ConnectionError):
            data = source.recv(65536)
            if data and self.fault is not None and is_reply == self.fault[0]:
                self.faults += 1
                if (data := self.fault[1](data)) is None:
                    return True
            target.sendall(data)
            return bool(data)
        return False


FAULTS = {  # whether it affects replies or requests, and what becomes of a chunk: None drops it, and b"" closes
    "requests stall": (False, lambda data: None),
    "replies stall": (True, lambda data: None),
    "broken before the request": (False, lambda data: b""),
    "broken before the reply": (True, lambda data: b""),
    "half a reply": (True, lambda data: data[: len(data) // 2]),
    "garbage": (True, lambda data: b"\xfe" * 100),
    "framed garbage": (True, lambda data: b"\x00\x00\x00\x03abc"),
    "garbage after a header": (True, lambda data: data[: 2 + wire.HEADER.size].ljust(len(data), b"\xc1")),
}


def redirect(monkeypatch, new_port):
    """Make clients connect to `new_port(port)` instead of a node's direct port."""
    connect = DirectLinks.connect

    def redirected(self, peer, host, reply):
        offer = read(DirectPort, reply)
        connect(self, peer, host, encode(offer._replace(port=new_port(offer.port)), 0, peer, 0, 0))

    monkeypatch.setattr(DirectLinks, "connect", redirected)


@pytest.fixture
def proxy(monkeypatch):
    proxy = Proxy()
    redirect(monkeypatch, lambda port: setattr(proxy, "node_port", port) or proxy.port)
    thread = threading.Thread(target=proxy.serve, daemon=True)
    with proxy.listener:
        thread.start()
        yield proxy
        proxy.is_running = False
        thread.join()


def keys_of(cluster):
    return read_secrets(cluster.secret)[0].connector_keys(CLIENT) if cluster.secret else None


def descriptors(pid="self"):
    return len(os.listdir(f"/proc/{pid}/fd"))


def connections_to(port):
    """Return the number of established connections to a local port."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return sum(row[2].endswith(f":{port:04X}") and row[3] == "01" for row in rows)


# --- use -------------------------------------------------------------------------------------------------------------


def test_calls_come_to_use_it(counter, monkeypatch):
    counter.go_direct()
    sent, send = [], Stream.send
    monkeypatch.setattr(Stream, "send", lambda self, frame: sent.append(frame[wire.KIND_OFFSET]) or send(self, frame))
    counter.add_until(lambda: sent.count(wire.REQUEST) >= CALLS)


def test_small_batches_alone_come_to_use_it(counter, monkeypatch):
    sent, send = [], Stream.send
    monkeypatch.setattr(Stream, "send", lambda self, frame: sent.append(frame[wire.KIND_OFFSET]) or send(self, frame))
    values = {f"{counter.key}{n}": n for n in range(5)}

    def is_used():
        for _ in range(CALLS):
            counter.wait(counter.kv.mput(values))
            assert counter.wait(counter.kv.mget(list(values))) == list(values.values())
        return sent.count(wire.REQUEST) >= CALLS

    eventually(is_used, "direct requests")


def test_replication_comes_to_use_it(cluster, monkeypatch):
    monkeypatch.setattr(DirectLinks, "connect", lambda *_: None)  # so only the nodes connect
    ports = [offer_of(node["endpoint"], keys_of(cluster)).port for node in cluster.status()["nodes"]]
    with cluster.client() as kv:
        eventually(lambda: all([kv.put(f"r{n}", n) for n in range(CALLS)] + [*map(connections_to, ports)]), "streams")


@pytest.mark.parametrize("cluster", ["plain"], indirect=True)
def test_libzmq_dealer_can_talk_to_it(cluster):
    reply = ask(cluster.status()["nodes"][0]["endpoint"], DIRECT_HELLO)
    (port,) = wire.decode_body(reply)
    for body in ("short", "long" * 100):
        assert read(HelloAck, ask(f"tcp://127.0.0.1:{port}", body)).echo == body


def test_large_values_and_getset_work_beside_it(counter):
    kv, wait, key = counter.kv, counter.wait, counter.key
    for size in (DIRECT_BYTES // 4, DIRECT_BYTES - 100, DIRECT_BYTES, 3_000_000):
        counter.go_direct()
        value = os.urandom(size)
        wait(kv.put(key, value))
        assert wait(kv.get(key)) == value
        assert wait(kv.getset(key, counter.count)) == value


def test_partition_applies_to_it(cluster, counter):
    counter.go_direct()
    cluster.partition("clients", apart_from=cluster.names)
    try:
        with pytest.raises(zkv.TimedOut):
            counter.wait(counter.kv.incr(counter.key, timeout_s=0.3))
    finally:
        cluster.reconnect()
    counter.add()


@pytest.mark.parametrize("cluster", ["plain"], indirect=True)
def test_flag_turns_it_off(cluster, tmp_path):
    where = "--run-dir", str(tmp_path / "run")
    try:
        flags = "--nodes=1", "--port=0", "--durability=none", "--insecure", "--no-direct", "--detach"
        succeed("launch", "start", "--shards=1024", *flags, *where)
        (node,) = json.loads(succeed("launch", "status", "--json", *where))["nodes"]
        assert len(own_listeners(node["pid"])) == 1
        assert read(HelloAck, ask(node["endpoint"], DIRECT_HELLO)).echo == DIRECT_HELLO
    finally:
        run("launch", "stop", *where)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_forked_child_closes_it_and_parent_goes_on(counter):
    counter.go_direct()
    (link,) = counter.direct.ready.values()
    if (pid := os.fork()) == 0:
        os._exit(link.socket.fileno() != -1 or os.path.exists(f"/proc/self/fd/{link.fd}"))
    assert os.waitpid(pid, 0)[1] == 0
    assert not link.wait(0)  # it has not been shut down
    counter.add(CALLS)


def test_close_leaves_no_descriptor(cluster):
    def use():
        with cluster.client() as kv:
            Counter(kv, lambda result: result).go_direct()

    use()
    before = descriptors()
    use()
    eventually(lambda: descriptors() <= before, "closed descriptors")


# --- faults of the connection ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "silent"])
def test_calls_succeed_with_the_port_blocked(counter, monkeypatch, is_silent):
    with socket.socket() as blocked:
        blocked.bind(("127.0.0.1", 0))
        if is_silent:
            blocked.listen()
        attempts = []
        redirect(monkeypatch, lambda port: attempts.append(port) or blocked.getsockname()[1])
        counter.add_until(lambda: attempts)
        counter.add(CALLS)
        assert not counter.direct.ready


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("is_ready", [False, True], ids=["handshake", "call"])
def test_each_call_counts_once_despite_a_fault(proxy, counter, fault, is_ready):
    if is_ready:
        counter.go_direct()
    proxy.fault = FAULTS[fault]
    while not proxy.faults:
        counter.add()
    counter.add(2)


@pytest.mark.parametrize("fault", [*list(FAULTS)[:4], "partial send"])
def test_pipelines_of_several_threads_count_once_despite_a_fault(proxy, cluster, fault, monkeypatch):
    def send_part(stream, frame):
        proxy.faults += 1
        stream.socket.send(b"\0")
        return False

    def add(_):
        with counter.kv.pipeline() as pipeline:
            pipeline.incr(counter.key)
            pipeline.touch(counter.key, 600)

    with cluster.client() as kv, ThreadPoolExecutor(4) as pool:
        counter = Counter(kv, lambda result: result)
        counter.go_direct()
        if fault in FAULTS:
            proxy.fault = FAULTS[fault]
        else:
            monkeypatch.setattr(Stream, "send", send_part)
        while not proxy.faults:
            counter.count += len(list(pool.map(add, range(CALLS))))
        counter.add()


# --- bad input for the listener --------------------------------------------------------------------------------------


@pytest.fixture
def new_offer(cluster):
    """Asks a node for its direct port. The node must keep serving, and have its memory and descriptors back later."""
    node = cluster.status()["nodes"][0]
    new_offer = partial(offer_of, node["endpoint"], keys_of(cluster))
    before, resident = descriptors(node["pid"]), rss_bytes(node["pid"])
    yield new_offer
    eventually(lambda: descriptors(node["pid"]) <= before + 2, "closed descriptors")
    assert rss_bytes(node["pid"]) < resident + 32 * 2**20
    stream = greeted(new_offer())
    with stream.socket:
        assert read(HelloAck, exchange(stream, hello(1))).echo == 1
    with cluster.client() as kv:
        assert all(kv.put(f"after{n}", n) for n in range(CALLS))


BAD_INPUT = {
    "garbage": random.Random(1).randbytes(1000),
    "framed garbage": b"\x00\x03abc",
    "oversized": b"\x02" + (2**40).to_bytes(8, "big"),
    "another kind": bytes((0, wire.HEADER.size)) + wire.encode_header(wire.MAP_PULL, 0, 7, 0, 0),
    "malformed requests": (b"\x00\x04" + wire.encode_header(wire.REQUEST, 0, 7, 0, 0)[:4]) * 200,
}


@pytest.mark.parametrize("name", BAD_INPUT)
def test_listener_closes_connection_with_bad_input(new_offer, name):
    with greeted(new_offer()).socket as connection:
        connection.settimeout(5)  # sooner than an idle connection is closed
        connection.sendall(BAD_INPUT[name])
        wait_until_closed(connection)


def test_listener_closes_connection_with_unread_replies(new_offer):
    stream, frame = greeted(new_offer()), hello("x" * (DIRECT_BYTES // 2))
    with stream.socket:
        assert not all(stream.send(frame) for _ in range(10_000))
        wait_until_closed(stream.socket)


def test_listener_limits_connections_with_partial_frames(cluster, new_offer):
    port, refused = new_offer().port, 0
    with ExitStack() as sockets:
        for _ in range(DIRECT_CONNECTIONS + 20):
            try:
                connection = sockets.enter_context(greeted(new_offer()).socket)
            except (ConnectionError, wire.Malformed):  # a full node with a secret makes no offer
                refused += 1
            else:
                connection.sendall(b"\x02" + DIRECT_BYTES.to_bytes(8, "big") + bytes(DIRECT_BYTES - 1))
        assert refused
        eventually(lambda: connections_to(port) <= DIRECT_CONNECTIONS, "the limit")
        with cluster.client() as kv:
            Counter(kv, lambda result: result).add(CALLS)
