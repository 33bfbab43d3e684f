"""Background name lookups, and links that follow them. `socket.getaddrinfo` is replaced in this process."""

import socket
import threading

import pytest
import zmq

from tests.process.support import WAIT_S
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.settings import NodeConfig, split_endpoint
from zkv.errors import SettingError
from zkv.runtime import workers
from zkv.runtime.clock import now_s
from zkv.runtime.manager.stores.etcd_gateway import Gateway
from zkv.runtime.node import bind_address
from zkv.runtime.transport import address_selection, resolver, sockets
from zkv.runtime.transport.addresses import Route
from zkv.runtime.transport.diagnose import diagnose
from zkv.runtime.transport.links import Links

FRAME = b"zk  hello"


class NameServer:
    def __init__(self):
        self.records = {}
        self.asked = []
        self.answering = threading.Event()
        self.answering.set()
        self.real = socket.getaddrinfo

    def getaddrinfo(self, host, port, *args, **options):
        if resolver.is_address(host):
            return self.real(host, port, *args, **options)
        self.asked.append(host)
        self.answering.wait()
        if host not in self.records:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [row for address in self.records[host] for row in self.real(address, port, *args, **options)]


@pytest.fixture
def dns(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(resolver, "_entries", {})
    monkeypatch.setattr(resolver, "_lookups", workers.Workers())
    monkeypatch.setattr(resolver, "REFRESH_MS", 0)
    monkeypatch.setattr(address_selection, "_reached", {})
    yield server
    server.answering.set()


@pytest.fixture
def context(monkeypatch):
    made, opened, make = zmq.Context(), [], sockets._socket

    def kept(*arguments, **options):  # so that `destroy` closes it, and not the garbage collector
        opened.append(make(*arguments, **options))
        return opened[-1]

    monkeypatch.setattr(sockets, "_socket", kept)
    yield made
    made.destroy(linger=0)


def listen(context, host, port=0):
    router = sockets.node_router(context)
    return router, split_endpoint(sockets.bind(router, f"tcp://{host}:{port}"))[1]


def poll_until(links, condition):
    deadline, frames = now_s() + WAIT_S, []
    while not condition():
        assert now_s() < deadline
        links.refresh_addresses()
        links.drain(links.poller.poll(10), frames)


def deliver(links, router, address=MANAGER):
    links.send(address, FRAME)
    poll_until(links, lambda: router.poll(0))
    assert router.recv_multipart()[1] == FRAME


def test_failed_lookup_keeps_last_good_addresses(dns):
    dns.records["a.test"] = ["::1", "127.0.0.2"]
    assert resolver.wait_for_addresses("a.test", WAIT_S) == ("127.0.0.2", "::1")
    dns.records.clear()
    assert resolver.wait_for_addresses("a.test", WAIT_S) == ("127.0.0.2", "::1")
    assert len(dns.asked) == 2
    with pytest.raises(socket.gaierror):
        resolver.wait_for_addresses("b.test", WAIT_S)


def test_probe_with_unfinished_lookup_is_inconclusive(dns):
    dns.answering.clear()
    assert diagnose("tcp://a.test:1,b.test:1", None).why is None
    assert address_selection.unresolved_reason(["tcp://a.test:1"]) is not None


def test_workers_run_every_job_once_in_bounded_threads():
    pool, release, started, ran = workers.Workers(), threading.Event(), threading.Semaphore(0), []

    def job():
        ran.append(threading.get_ident())
        started.release()
        release.wait()

    try:
        for key in [*range(50), *range(50)]:
            pool.submit(str(key), job)
        assert all(started.acquire(timeout=WAIT_S) for _ in range(workers.THREADS))
        assert len(ran) == workers.THREADS
    finally:
        release.set()
    assert all(started.acquire(timeout=WAIT_S) for _ in range(50 - workers.THREADS))
    assert len(ran) == 50


def test_connect_refuses_host_name(context):
    with sockets.dealer(context) as dealer, pytest.raises(zmq.ZMQError):
        sockets.connect(dealer, "tcp://localhost:5550")


def test_link_to_literal_address_needs_no_thread_or_pipe(dns, context, monkeypatch):
    monkeypatch.delattr(workers.Workers, "submit")
    router, port = listen(context, "127.0.0.1")
    links = Links(context, f"tcp://127.0.0.1:{port}")
    deliver(links, router)
    assert links.wakeup is None


def test_stalled_lookup_delays_only_its_own_link(dns, context):
    router, port = listen(context, "127.0.0.1")
    dns.records["a.test"] = ["127.0.0.1"]
    dns.answering.clear()
    links = Links(context, f"tcp://a.test:{port}")
    links.send(MANAGER, b"zk  waited")
    links.open(7, f"tcp://127.0.0.1:{port}")
    deliver(links, router, 7)
    dns.answering.set()
    poll_until(links, lambda: router.poll(0))
    assert router.recv_multipart()[1] == b"zk  waited"


def test_link_uses_second_address_if_first_refuses(dns, context):
    router, port = listen(context, "127.0.0.3")
    dns.records["a.test"] = ["127.0.0.2", "127.0.0.3"]
    deliver(Links(context, f"tcp://a.test:{port}"), router)


def test_new_link_prefers_fresh_address_to_cached_one(dns, context, monkeypatch):
    monkeypatch.setattr(address_selection, "LOOKUP_S", WAIT_S)
    old, port = listen(context, "127.0.0.2")
    new, _ = listen(context, "127.0.0.3", port)
    dns.records["a.test"] = ["127.0.0.2"]
    resolver.wait_for_addresses("a.test", WAIT_S)
    dns.records["a.test"] = ["127.0.0.3"]
    dns.answering.clear()
    links = Links(context, f"tcp://a.test:{port}")
    assert links._links[MANAGER].target is None
    dns.answering.set()
    deliver(links, new)
    assert not old.poll(0)


@pytest.mark.parametrize("old_stays", [False, True])
def test_link_and_side_port_follow_changed_address(dns, context, old_stays):
    old, port = listen(context, "127.0.0.2")
    new, _ = listen(context, "127.0.0.3", port)
    dns.records["a.test"] = ["127.0.0.2"]
    links = Links(context, f"tcp://a.test:{port}")
    deliver(links, old)
    maps = sockets.publisher(context, zmq.XPUB)
    side = f"tcp://0.0.0.0:{split_endpoint(sockets.bind(maps, 'tcp://127.0.0.3:0'))[1]}"
    links.subscribe(side)
    dns.records["a.test"] = ["127.0.0.3"]
    if old_stays:
        poll_until(links, lambda: not resolver._lookups.has_job("a.test"))  # `refresh` does not repeat a running lookup
        resolver.refresh("a.test")
    else:
        old.close()
    poll_until(links, lambda: links.manager_changed)
    deliver(links, new)
    links.subscribe(side)
    poll_until(links, lambda: maps.poll(0))
    assert PUBLISH in links._addresses.values()


def test_node_refuses_ipv4_wildcard_if_it_would_announce_ipv6(monkeypatch):
    monkeypatch.setattr(bind_address, "first_route", lambda *_: Route("fd00::2", "fd00::1"))
    where = {"name": "a", "manager": "tcp://[fd00::1]:5550"}
    assert bind_address.choose_address(NodeConfig(bind="tcp://[::]:5560", **where)).host == "fd00::2"
    with pytest.raises(SettingError):
        bind_address.choose_address(NodeConfig(bind="tcp://0.0.0.0:5560", **where))


def test_etcd_gateway_reconnects_to_cached_address_while_dns_stalls(dns, monkeypatch):
    monkeypatch.setattr(address_selection, "LOOKUP_S", WAIT_S)  # the first connection needs its lookup to finish
    dns.records["etcd"] = ["127.0.0.1"]
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = Gateway("etcd", server.getsockname()[1], None)._connection
        connection.timeout = WAIT_S
        for _ in range(2):
            connection.connect()
            assert connection.sock.getpeername() == server.getsockname()
            connection.close()
            dns.answering.clear()


def test_is_address_propagates_the_exception_of_a_signal_handler(monkeypatch):
    def interrupted(family, host):
        raise TimeoutError

    monkeypatch.setattr(socket, "inet_pton", interrupted)
    with pytest.raises(TimeoutError):
        resolver.is_address("127.0.0.1")
