"""Edge cases of the adapters that the recipes and the frameworks' own tests do not cover. The cluster has a secret."""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path
from typing import Any, Final

import pytest
from celery import Celery
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.test import override_settings
from dogpile.cache import make_region
from kombu import Connection, Exchange, Queue
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse

from tests.process.client.conftest import nothing_is_left  # noqa: F401  # after the module, not after each test
from tests.process.support import WAIT_S, environment, eventually
from zkv import AsyncClient, Client, LocalCluster
from zkv.integrations.cachelib import ZkvCache
from zkv.integrations.clients import client_at, close_all
from zkv.integrations.django import SessionStore
from zkv.integrations.kombu import QUEUES
from zkv.integrations.starlette import SessionMiddleware, rate_limit, renew_session

pytestmark = pytest.mark.process

WORKER: Final = """
import zkv.integrations.kombu
from celery import Celery

app = Celery(broker={url!r}, backend={url!r}, broker_transport_options=dict(hide_s=3))

@app.task(name="work", acks_late=True)
def work():
    tries = app.backend.kv.incr("tries")
    app.backend.kv.wait(["go on"], timeout_s=100)
    return tries
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=2, replicas=2, shards=16, secure=True) as cluster:
        yield cluster
        close_all()


@pytest.fixture
def url(cluster: LocalCluster) -> str:
    """A cluster URL whose first manager is not running."""
    return f"zkv://127.0.0.1:1,{cluster.manager.removeprefix('tcp://')}?secret={cluster.secret}&timeout_s=30"


@pytest.fixture(autouse=True)
def kv(url: str) -> Client:
    client_at(url).flush("")
    return client_at(url)


@pytest.fixture
def cache(url: str) -> Iterator[Any]:
    if not settings.configured:
        settings.configure(SECRET_KEY="tests")
    with override_settings(CACHES={"default": {"BACKEND": "zkv.integrations.django.ZkvCache", "LOCATION": url}}):
        yield caches["default"]


def test_django_incr_is_atomic_and_keeps_timeout(cache: Any, kv: Client) -> None:
    async def count() -> None:
        await asyncio.gather(*(cache.aincr("count") for _ in range(20)))

    cache.set("count", 0, 600)
    asyncio.run(count())
    with pytest.raises(ValueError):
        cache.incr("missing")
    (key,) = kv.keys()
    assert (cache.get("count"), kv.ttl(key) == inf) == (20, False)


def test_django_session_survives_cache_clear_but_not_logout(cache: Any) -> None:
    session = SessionStore()
    session["user"] = "ada"
    session.save()
    cache.clear()
    slow = SessionStore(session.session_key)
    assert slow["user"] == "ada"
    session.flush()
    with pytest.raises(UpdateError):
        slow.save()
    assert SessionStore("x" * 100_000).load() == {}


def test_caches_preserve_types_and_clear_only_their_own_keys(cache: Any, url: str) -> None:
    values = {"none": None, "bool": True, "zero": 0, "large": 2**70, "bytes": b""}
    for one in (cache, ZkvCache(url, key_prefix="shop")):
        one.set_many(values)
        ZkvCache(url).clear()
        assert repr({key: one.get(key) for key in values}) == repr(values)


def test_starlette_session_resists_fixation_and_revival(cluster: LocalCluster, kv: Client) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope)
        request.session.setdefault("seen", []).append(scope["path"])
        if "slow" in scope["path"]:
            await visit("logout", request.cookies["session"])
        if "login" in scope["path"]:
            renew_session(request)
        if "logout" in scope["path"]:
            request.session.clear()
        await JSONResponse(None)(scope, receive, send)

    async def visit(path: str, token: str) -> str:
        sent: asyncio.Queue[Any] = asyncio.Queue()
        scope = {"type": "http", "path": path, "headers": [(b"cookie", f"session={token}".encode())]}
        async with AsyncClient(cluster.manager, secret=cluster.secret) as client:
            await SessionMiddleware(app, client)(scope, sent.get, sent.put)
        cookie: bytes = dict(sent.get_nowait()["headers"]).get(b"set-cookie", b"")
        return cookie.decode().partition(";")[0].removeprefix("session=")

    async def main() -> None:
        first = await visit("a", "planted")
        assert await visit("b", first) == first != "planted"
        second = await visit("login", first)
        assert second != first
        assert [entry.value for entry in kv.scan()] == [{"seen": ["a", "b", "login"]}]
        assert not await visit("slow", second)
        assert not await visit("slow login", await visit("a", ""))
        assert not kv.keys()

    asyncio.run(main())


def test_rate_limit_is_exact_for_each_caller(cluster: LocalCluster, kv: Client) -> None:
    async def main() -> list[Any]:
        async with AsyncClient(cluster.manager, secret=cluster.secret) as client:
            limit = rate_limit(client, "home", 3, 600)
            requests = [Request({"type": "http", "client": (host, 1)}) for host in "ab" * 10]
            return await asyncio.gather(*map(limit, requests), return_exceptions=True)

    outcomes = asyncio.run(main())
    assert (outcomes.count(None), sum(isinstance(one, HTTPException) for one in outcomes)) == (6, 14)
    assert inf not in map(kv.ttl, kv.keys())


def test_dogpile_mutex_of_expired_holder_is_acquired_without_waiting(url: str) -> None:
    late, other = (
        make_region().configure("zkv", arguments={"manager": url, "lock_ttl_s": ttl_s}).backend.get_mutex("key")
        for ttl_s in (0.05, 600)
    )
    assert late.acquire()
    eventually(lambda: other.acquire(False), "the mutex is free")
    late.release()
    assert not late.acquire(False)


def test_celery_backend_is_picklable_and_results_expire(url: str, kv: Client) -> None:
    with Celery(backend=url, set_as_current=False) as app:
        pickle.loads(pickle.dumps(app.backend)).mark_as_done("id", 7)
        assert (app.AsyncResult("id").get(), app.backend.as_uri()) == (7, url)
    assert inf not in map(kv.ttl, kv.keys())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_kombu_message_is_requeued_by_holder_and_not_by_forked_child(url: str) -> None:
    with Connection(url) as other:
        with Connection(url) as holder:
            holder.SimpleQueue("jobs").put(1)
            assert not holder.SimpleQueue("jobs").get(timeout=WAIT_S).delivery_info["redelivered"]
            if not (child := os.fork()):
                try:
                    holder.SimpleQueue("jobs").put(2)
                    holder.close()
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            assert other.default_channel.queue_purge("jobs") == 1
        message = other.default_channel.basic_get("jobs")
        assert (message.payload, message.delivery_info["redelivered"]) == (1, True)


def test_kombu_message_stays_held_during_cluster_restart(tmp_path: Path) -> None:
    with LocalCluster(1, 1, shards=4, data_dir=tmp_path) as first, ThreadPoolExecutor() as threads:
        port = int(first.manager.rpartition(":")[2])
        with Connection(f"zkv://127.0.0.1:{port}", transport_options={"hide_s": 600}) as connection:
            jobs = connection.SimpleQueue("jobs")
            jobs.put(1)
            held = jobs.get(timeout=WAIT_S)
            first.close()
            waiting = threads.submit(jobs.get, timeout=WAIT_S)
            with LocalCluster(1, 1, shards=4, data_dir=tmp_path, port=port):
                jobs.put(2)
                assert waiting.result().payload == 2
                held.ack()
                waiting.result().ack()
                assert not connection.transport.kv.keys("zkv:queue:")


def test_kombu_broadcasts_to_expired_queue_are_removed(url: str, kv: Client) -> None:
    news = Exchange("news", "fanout")
    with Connection(url) as stays:
        with Connection(url, transport_options={"hide_s": 0.05}) as goes:
            Queue("stays", news, auto_delete=True)(stays).declare()
            Queue("goes", news, auto_delete=True)(goes).declare()
            stays.Producer(exchange=news).publish(1)
        eventually(lambda: not kv.exists(QUEUES + "goes"), "the queue expires")
        stays.Producer(exchange=news).publish(2)
        assert [stays.default_channel.basic_get("stays", no_ack=True).payload for _ in range(2)] == [1, 2]
        assert not kv.keys("zkv:queue:")


@pytest.mark.slow
def test_celery_task_is_redelivered_only_after_worker_crash(url: str, kv: Client, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(WORKER.format(url=url))
    command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "--concurrency", "2"]
    variables = environment() | {"TMPDIR": str(tmp_path)}  # a killed worker cannot clean up
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        result = app.send_task("work")
        for is_first in (True, False):
            with subprocess.Popen(command, cwd=tmp_path, env=variables, start_new_session=True) as worker:
                try:
                    if is_first:
                        kv.wait(["tries"], timeout_s=WAIT_S)
                        assert kv.queue("kombu.celery").take(timeout_s=7) is None
                        assert app.control.ping(timeout=WAIT_S, limit=1)
                    else:
                        kv.put("go on", True)
                        assert result.get(timeout=WAIT_S) == 2
                finally:
                    os.killpg(worker.pid, signal.SIGKILL)
        app.pool.force_close_all()
