"""Clients of a cluster that is stopped and started again while they use it, and of one that is not there."""

from __future__ import annotations

import asyncio
import pickle
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.process.client.front_ends import FrontEnd
from tests.process.support import WAIT_S, eventually
from zkv import AsyncClient, Client, LocalCluster, LockLost, ManagerUnreachable, Unavailable, WatchLost, ZkvError

pytestmark = pytest.mark.process


@pytest.fixture
def port() -> int:
    """A port that is free just now."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def small(port: int, **options: Any) -> LocalCluster:
    """A cluster that starts fast."""
    return LocalCluster(nodes=2, replicas=2, shards=16, port=port, **options)


def test_clients_find_the_cluster_that_was_started_again(port: int) -> None:
    with small(port) as first, first.client(timeout_s=WAIT_S) as idle, first.client(timeout_s=WAIT_S) as busy:
        idle.put("key", 1)
        lock = idle.lock("name", ttl_s=1000)
        lock.acquire()
        events = idle.watch("key")
        idle.mput({f"many{number}": "x" * 10_000 for number in range(5000)})
        entries = idle.scan("many")
        next(entries)
        stop = threading.Event()
        seen: list[str] = []

        def use() -> None:
            while not stop.is_set():
                try:
                    busy.incr("count")
                    outcome = "done"
                except ManagerUnreachable:
                    outcome = "nobody is there"
                if seen[-1:] != [outcome]:
                    seen.append(outcome)

        user = threading.Thread(target=use)
        user.start()
        eventually(lambda: seen, "it works")
        first.close()
        eventually(lambda: len(seen) == 2, "it is told at once")
        with small(port) as second:
            eventually(lambda: len(seen) == 3, "it goes on")
            stop.set()
            user.join()
            assert seen == ["done", "nobody is there", "done"]
            assert idle.get("key") is None, "the first call afterwards succeeds"
            with pytest.raises(LockLost, match="started anew"):
                lock.renew()
            with pytest.raises(WatchLost, match="another is in its place"):
                events.poll(WAIT_S)
            with pytest.raises(Unavailable, match="another is in its place"):
                list(entries)
            with second.client() as kv, idle.watch("key") as events:
                kv.put("key", 2)
                event = events.poll(WAIT_S)
                assert event is not None
                assert event.value == 2


def test_asynchronous_clients_do_so_too(port: int) -> None:
    async def main() -> None:
        async with AsyncClient(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
            for number in range(3):
                with await asyncio.to_thread(small, port) as cluster:
                    assert await kv.incr("count") == 1
                    waiting = asyncio.ensure_future(kv.wait("never", timeout_s=WAIT_S))
                    await asyncio.sleep(0.01)
                    waiting.cancel()
                    await asyncio.to_thread(cluster.close)
                if number == 1:
                    with pytest.raises(ConnectionError):
                        await kv.get("key")

    asyncio.run(main())


def test_what_was_kept_of_a_former_cluster_does_not_fit_the_next(port: int) -> None:
    with Client(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
        versions, tokens = [], []
        for _ in range(3):
            with small(port):
                versions.append(kv.put("account", 100).version)
                assert [kv.cas("account", 0, version=old) for old in versions[:-1]] == [None] * (len(versions) - 1)
                with kv.lock("name") as lock:
                    tokens.append(lock.token)
        assert versions == sorted(set(versions))
        assert tokens == sorted(set(tokens))  # type: ignore[type-var]


def test_a_call_under_way_when_the_cluster_ends_is_unknown(port: int) -> None:
    """A write cannot be committed while its backup is paused. Then the cluster ends: nobody knows what came of it."""
    with small(port) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        errors: list[ZkvError] = []
        primary = kv.put("key", 1).server
        cluster.pause(*(name for name in cluster.names if name != primary))

        def put() -> None:
            try:
                kv.put("key", 2)
            except ZkvError as error:
                errors.append(error)

        writer = threading.Thread(target=put)
        writer.start()
        sent = kv.stats()["operations"]
        eventually(lambda: kv.stats()["operations"] > sent, "it was sent")
        cluster.close()
        writer.join(WAIT_S)
        assert [type(error) for error in errors] == [ManagerUnreachable]
        assert errors[0].outcome_unknown


def test_a_new_client_waits_for_a_manager_that_is_started_again(port: int) -> None:
    with small(port) as cluster:
        for number in range(1, 4):
            cluster.kill("manager")
            with Client(cluster.manager, timeout_s=WAIT_S) as kv:
                assert kv.incr("count") == number


def test_a_manager_that_is_far_away(port: int) -> None:
    """Its data arrives later than a client waits when it checks what listens there. The client must not give up."""

    async def main(endpoint: int) -> None:
        async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            while data := await reader.read(2**16):
                asyncio.get_running_loop().call_later(0.25, writer.write, data)
            writer.close()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there = await asyncio.open_connection("127.0.0.1", endpoint)
            await asyncio.gather(pass_on(reader, there[1]), pass_on(there[0], writer), return_exceptions=True)

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            far = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with AsyncClient(far, timeout_s=WAIT_S) as kv:
                assert await kv.incr("count") == 1
            await asyncio.sleep(0.5)  # what is on its way arrives, and its connections end

    with small(port):
        asyncio.run(main(port))


# --- nobody is there -----------------------------------------------------------------------------------------------


def test_nobody_is_there_and_nobody_has_to_wait_for_him(face: FrontEnd, port: int) -> None:
    with face.open(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
        start = time.monotonic()
        for _ in range(20):
            with pytest.raises(ManagerUnreachable, match="nothing listens there: start a cluster"):
                kv.get("key")
        assert time.monotonic() - start < WAIT_S  # not one of them waited for its deadline


def _talk(listener: socket.socket, answer: bytes) -> None:
    """Be a server that is not zkv: answer each connection with `answer`."""
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with connection:
            if connection.recv(100) and answer:
                connection.sendall(answer)


@pytest.fixture(params=[b"+PONG\r\n", b"HTTP/1.1 400 Bad Request\r\n\r\n", b""])
def stranger(request: pytest.FixtureRequest) -> Iterator[str]:
    """Endpoint of a program that is not zkv."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=_talk, args=(listener, request.param))
        server.start()
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
    server.join()


def test_a_port_of_something_else_has_a_sentence_of_its_own(stranger: str) -> None:
    with (
        Client(stranger, timeout_s=WAIT_S) as kv,
        pytest.raises(ManagerUnreachable, match=r"another program than zkv|ends connections at once"),
    ):
        kv.get("key")


def test_a_node_is_no_manager(cluster: LocalCluster) -> None:
    endpoint = cluster.status()["nodes"][0]["endpoint"]
    with Client(endpoint, timeout_s=WAIT_S) as kv, pytest.raises(ManagerUnreachable, match="a node of a cluster"):
        kv.get("key")


def test_an_unknown_host_has_a_sentence_of_its_own() -> None:
    with (
        Client("tcp://no-such-host.invalid:5550", timeout_s=WAIT_S) as kv,
        pytest.raises(ManagerUnreachable, match=r"the name no-such-host\.invalid cannot be looked up"),
    ):
        kv.get("key")


# --- travelling ----------------------------------------------------------------------------------------------------


def test_clients_travel_to_workers(cluster: LocalCluster) -> None:
    worker = "import pickle, sys; print(pickle.load(sys.stdin.buffer).incr('count'))"
    with cluster.client(timeout_s=WAIT_S, read="any") as kv:
        kv.put("count", 1)
        done = subprocess.run(
            [sys.executable, "-c", worker], input=pickle.dumps(kv), capture_output=True, timeout=WAIT_S, check=True
        )
        assert done.stdout == b"2\n"
        copy = pickle.loads(pickle.dumps(kv))
        assert (copy.manager, copy.timeout_s, copy._read_name) == (kv.manager, WAIT_S, "any")
        other = pickle.loads(pickle.dumps(AsyncClient(kv.manager, raw=True)))
        assert repr(other) == f"AsyncClient({kv.manager!r})"
