"""Tests of clients whose cluster is restarted while they use it, or is not running at all."""

from __future__ import annotations

import asyncio
import os
import pickle
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from tests.process.client.front_ends import FrontEnd
from tests.process.support import WAIT_S, eventually
from tests.support.wording import raises
from zkv import AsyncClient, Client, LocalCluster, LockLost, ManagerUnreachable, Unavailable, WatchLost, ZkvError
from zkv.core.settings import split_endpoint
from zkv.errors import NOT_LISTENING

pytestmark = [pytest.mark.process, pytest.mark.lowest("pyzmq")]
CLUSTER_NODES = 1


def small_cluster(port: int, nodes: int = 1, **options: Any) -> LocalCluster:
    """Return a small cluster, which starts quickly."""
    return LocalCluster(nodes, replicas=nodes, shards=16, port=port, **options)


def test_user_of_a_replaced_cluster_is_told_that_its_secret_is_rejected(port: int, tmp_path: Path) -> None:
    """A manager that is starting sends its map to the old user, and only then rejects that user."""
    cluster_secret, user_secret = str(tmp_path / "cluster.secret"), str(tmp_path / "user.secret")
    stop = threading.Event()
    outcomes: list[ZkvError | None] = []

    def use() -> None:
        while not stop.wait(0.01):
            try:
                kv.hash("cart").put("lamp", 1)
                outcomes.append(None)
            except ZkvError as error:
                outcomes.append(error)

    with ExitStack() as stack:
        with small_cluster(port, secure=True) as first:
            shutil.copy(first.secret, cluster_secret)
            shutil.copy(first.add_user("shop", write="shop"), user_secret)
            kv = stack.enter_context(Client(first.manager, secret=user_secret, namespace="shop"))
            user = threading.Thread(target=use)
            user.start()
            stack.callback(user.join)
            stack.callback(stop.set)
            eventually(lambda: None in outcomes, "it works")
        with small_cluster(port, secret=cluster_secret) as second:
            new_secret = second.add_user("shop", write="shop")
            eventually(lambda: "rejected the secret" in str(outcomes[-1]), "the error names the secret")
            os.replace(shutil.copy(new_secret, tmp_path / "new.secret"), user_secret)
            eventually(lambda: outcomes[-1] is None, "the client uses its new secret")


def test_clients_reconnect_to_replaced_cluster(port: int) -> None:
    with small_cluster(port) as first, first.client(timeout_s=WAIT_S) as idle, first.client(timeout_s=WAIT_S) as busy:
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
                    outcome = "unreachable"
                if seen[-1:] != [outcome]:
                    seen.append(outcome)

        user = threading.Thread(target=use)
        user.start()
        eventually(lambda: seen, "it works")
        first.close()
        eventually(lambda: len(seen) == 2, "the call fails at once")
        with small_cluster(port) as second:
            eventually(lambda: len(seen) == 3, "calls succeed again")
            stop.set()
            user.join()
            assert seen == ["done", "unreachable", "done"]
            assert idle.get("key") is None, "the first call afterwards succeeds"
            with raises(LockLost):
                lock.renew()
            with raises(WatchLost):
                events.poll(WAIT_S)
            with raises(Unavailable):
                list(entries)
            with second.client() as kv, idle.watch("key") as events:
                kv.put("key", 2)
                event = events.poll(WAIT_S)
                assert event is not None
                assert event.value == 2


def test_new_watch_works_although_the_last_wait_was_in_the_replaced_cluster(port: int) -> None:
    with Client(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
        for number in range(2):
            with small_cluster(port):
                kv.put("other", 1)
                with kv.watch("key") as events:
                    assert events.poll(0.05) is None
                    kv.put("key", number)
                    assert next(events).value == number


def test_async_client_reconnects_to_replaced_cluster(port: int) -> None:
    async def main() -> None:
        async with AsyncClient(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
            for number in range(3):
                with await asyncio.to_thread(small_cluster, port) as cluster:
                    assert await kv.incr("count") == 1
                    waiting = asyncio.ensure_future(kv.wait("never", timeout_s=WAIT_S))
                    await asyncio.sleep(0.01)
                    waiting.cancel()
                    await asyncio.to_thread(cluster.close)
                if number == 1:
                    with pytest.raises(ConnectionError):
                        await kv.get("key")

    asyncio.run(main())


def test_versions_and_tokens_of_previous_cluster_are_not_reused(port: int) -> None:
    with Client(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
        versions, tokens = [], []
        for _ in range(2):
            with small_cluster(port):
                versions.append(kv.put("account", 100).version)
                assert [kv.cas("account", 0, version=old) for old in versions[:-1]] == [None] * (len(versions) - 1)
                with kv.lock("name") as lock:
                    tokens.append(lock.token)
        assert versions == sorted(set(versions))
        assert tokens == sorted(set(tokens))  # type: ignore[type-var]


def test_write_in_flight_at_cluster_stop_has_unknown_outcome(port: int) -> None:
    """The write cannot commit while its backup is cut off, and then the cluster stops."""
    with (
        small_cluster(port, 2, suspect_ms=300_000, dead_ms=600_000) as cluster,  # the backup must stay in sync
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        errors: list[ZkvError] = []
        primary = kv.put("key", 1).server
        # A paused backup would be resumed by the stop, and could acknowledge the write before the primary exits.
        cluster.partition(*(name for name in cluster.names if name != primary), apart_from=primary)

        def put() -> None:
            try:
                kv.put("key", 2)
            except ZkvError as error:
                errors.append(error)

        writer = threading.Thread(target=put)
        sent = kv.stats()["operations"]
        writer.start()
        eventually(lambda: kv.stats()["operations"] > sent, "it was sent")
        cluster.close()
        writer.join(WAIT_S)
        assert [type(error) for error in errors] == [ManagerUnreachable]
        assert errors[0].outcome_unknown


def test_new_client_waits_for_restarting_manager(port: int) -> None:
    with small_cluster(port) as cluster:
        for number in range(1, 4):
            cluster.kill("manager")
            with Client(cluster.manager, timeout_s=WAIT_S) as kv:
                assert kv.incr("count") == number


def test_client_connects_to_manager_with_high_latency(cluster: LocalCluster) -> None:
    """The manager's data arrives after the client's probe of the port has timed out. The client must keep waiting."""

    async def main(endpoint: int) -> None:
        async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):  # also after a reset, and if the test ends first
                while data := await reader.read(2**16):
                    asyncio.get_running_loop().call_later(0.25, writer.write, data)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there = await asyncio.open_connection("127.0.0.1", endpoint)
            await asyncio.gather(pass_on(reader, there[1]), pass_on(there[0], writer), return_exceptions=True)

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            far = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with AsyncClient(far, timeout_s=WAIT_S) as kv:
                assert await kv.incr("far") == 1
            await asyncio.sleep(0.5)  # let delayed data arrive and the connections close

    asyncio.run(main(split_endpoint(cluster.manager)[1]))


# --- no cluster at the endpoint ---------------------------------------------------------------------------------------


def test_closed_port_fails_without_waiting_for_deadline(front_end: FrontEnd, port: int) -> None:
    with front_end.open(f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S) as kv:
        start = time.monotonic()
        for _ in range(20):
            with pytest.raises(ManagerUnreachable, match=f"{NOT_LISTENING}.*`zkv start --detach --port "):
                kv.get("key")
        assert time.monotonic() - start < WAIT_S  # no call waited for its deadline


def _serve(listener: socket.socket, answer: bytes) -> None:
    """Act as a server that is not zkv: send `answer` on each connection."""
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with connection:
            if connection.recv(100) and answer:
                connection.sendall(answer)


@pytest.fixture(params=[b"+PONG\r\n", b"HTTP/1.1 400 Bad Request\r\n\r\n", b""])
def foreign_server(request: pytest.FixtureRequest) -> Iterator[str]:
    """The endpoint of a server that is not zkv."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=_serve, args=(listener, request.param))
        server.start()
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
    server.join()


def test_foreign_server_is_diagnosed(foreign_server: str) -> None:
    with Client(foreign_server, timeout_s=WAIT_S) as kv, pytest.raises(ManagerUnreachable) as raised:
        kv.get("key")
    assert raised.value.certain  # diagnosed, not timed out
    assert NOT_LISTENING not in str(raised.value)


def test_unknown_host_name_is_diagnosed() -> None:
    with (
        Client("tcp://no-such-host.invalid:5550", timeout_s=WAIT_S) as kv,
        pytest.raises(ManagerUnreachable, match=r":5550: .*no-such-host\.invalid") as raised,
    ):
        kv.get("key")
    assert raised.value.certain


# --- pickling ---------------------------------------------------------------------------------------------------------


def test_pickled_client_works_in_another_process(cluster: LocalCluster) -> None:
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
