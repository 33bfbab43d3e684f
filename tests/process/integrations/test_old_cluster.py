"""An upgraded application on a cluster of the last release, with data that the adapters of that release stored."""

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest
from celery import chord
from dogpile.cache import make_region

from tests.compat.releases import ROOT, is_available, source_of
from tests.process.client.conftest import nothing_is_left  # noqa: F401  # after the module, not after each test
from tests.process.integrations.support import django_site, flask_cache, log_in, passes, visit, with_async_client
from tests.process.support import environment
from tests.support.celery_workers import Deployment
from zkv import TimedOut, TooLarge, Unsupported, WrongType
from zkv.client.recipes.queues import wait_for_any
from zkv.integrations.clients import client_at, close_all
from zkv.integrations.counters import incr_existing
from zkv.integrations.django import SessionStore
from zkv.integrations.starlette import rate_limit

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available("af4916d"), reason="needs git history and click 8.4"),
]

OLD_APPLICATION = """
import json, sys
from dogpile.cache import make_region
from tests.process.integrations.support import *
from zkv import LocalCluster
from zkv.integrations.django import SessionStore
from zkv.integrations.starlette import rate_limit

with LocalCluster(nodes=1, replicas=1, shards=4, suspect_ms=10_000, dead_ms=20_000) as cluster:
    url = cluster.manager
    with django_site(url, KEY_PREFIX="shop") as cache:
        cache.set("page", "django")
    with django_site(url):
        session = SessionStore()
        log_in(session)
        session.save()
    flask_cache(url).set("page", "flask")
    flask_cache(url, {"key_prefix": "shop"}, CACHE_KEY_PREFIX="shop").set("page", "shop")
    make_region().configure("zkv", arguments={"manager": url}).set("page", "dogpile")
    with_async_client(url, lambda kv: passes(rate_limit(kv, "old", 2, 600)))
    from zkv import Client
    Client(url).queue("jobs").put_many(["old", "long" * 100])
    token = visit(url, view=log_in, domain="shop.test")[1]
    print(json.dumps({"url": url, "django": session.session_key, "starlette": token}), flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def old():
    source = source_of("af4916d")
    variables = environment() | {"PYTHONPATH": f"{source}:{ROOT}"}
    command = [sys.executable, "-c", OLD_APPLICATION]
    with subprocess.Popen(command, cwd=source, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        stored = json.loads(process.stdout.readline())
        with pytest.raises(Unsupported):
            client_at(stored["url"]).incr("probe", if_present=True)
        yield stored
        close_all()


@pytest.fixture
def kv(old):
    return client_at(old["url"], timeout_s=60)


def test_caches_read_what_the_last_release_stored(old):
    url = old["url"]
    with django_site(url, KEY_PREFIX="shop") as cache:
        assert cache.get("page") == "django"
    assert flask_cache(url).get("page") == "flask"
    assert flask_cache(url, {"key_prefix": "shop"}, CACHE_KEY_PREFIX="shop").get("page") == "shop"
    assert make_region().configure("zkv", arguments={"manager": url}).get("page") == "dogpile"


def test_queue_on_an_old_cluster_uses_the_old_format(kv):
    jobs = kv.queue("jobs", tries=2)
    urgent, _ = jobs.put("urgent", priority=3), jobs.put("later", delay_s=600)
    assert wait_for_any([kv.queue("empty"), jobs], 0)
    first, *others = jobs.take_many(5, 0)
    assert (first.id, [job.value for job in others]) == (urgent, ["old", "long" * 100])
    assert (jobs.extend(*others), jobs.done(*others), jobs.done(*others), jobs.release(first)) == (2, 2, 0, 1)
    with pytest.raises(KeyError), jobs.take(0):
        raise KeyError
    assert (jobs.counts(), jobs.take(0.01)) == ({"ready": 0, "delayed": 1, "taken": 0, "dead": 1}, None)
    assert jobs.revive(*jobs.dead()) == 1
    with jobs.take(0) as job:
        assert (job.id, job.tries) == (urgent, 1)
    assert (wait_for_any([jobs], 0), jobs.clear(), kv.keys("zkv:queue:")) == ([], 1, [])


def test_old_cluster_counts_the_stops_of_a_job(kv):
    jobs, attempts = kv.queue("stopped", tries=2), []
    name = jobs.put(1)
    while len(attempts) < 20 and (job := jobs.take(0)):
        attempts.append(job.tries)
        with pytest.raises(SystemExit), job:
            sys.exit()
    assert (attempts, jobs.counts()["dead"]) == ([1, 1, 1, 1, 1, 1, 2], 1)
    assert 0 < kv.ttl(f"zkv:queue:stopped:stops:{name}") < inf
    kv.flush("zkv:queue:stopped:")


def test_sessions_of_the_last_release_stay_logged_in(old):
    with django_site(old["url"]):
        assert SessionStore(old["django"]).load() == {"user": "ada"}
    assert visit(old["url"], old["starlette"], domain="shop.test")[0] == {"user": "ada"}
    assert visit(old["url"], old["starlette"], log_in, domain="shop.test")[1] == old["starlette"]


@pytest.mark.parametrize(("name", "passed"), [("old", 1), ("new", 2)])
def test_rate_limit_on_an_old_cluster_continues_a_window_and_expires(old, kv, name, passed):
    async def main(client):
        limit = rate_limit(client, name, 2, 600)
        return [await passes(limit), *await asyncio.gather(*(passes(limit) for _ in range(10)))]

    assert sum(with_async_client(old["url"], main)) == passed
    assert [kv.ttl(key) <= 600 for key in kv.keys(f"starlette:limit:{name}:")] == [True]


@pytest.mark.parametrize("ttl_s", [600, None])
def test_incr_existing_on_an_old_cluster_loses_no_count_and_keeps_the_expiry(kv, ttl_s):
    kv.put("count", 0, ttl_s=ttl_s)
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: incr_existing(kv, "count", 1), range(40))) == [*range(1, 41)]
    assert kv.ttl("count") == pytest.approx(ttl_s or inf, abs=100)


def test_incr_existing_on_an_old_cluster_does_not_recreate_a_key_that_expires_meanwhile(old, kv):
    kv.put("count", 0, ttl_s=600)
    watched = client_at(old["url"], on_call=lambda report: report.op == "ttl" and kv.delete("count"))
    assert (incr_existing(watched, "count", 1), kv.exists("count")) == (None, False)


def test_incr_existing_on_an_old_cluster_times_out_if_it_always_loses(old, kv):
    kv.put("count", 0)
    watched = client_at(old["url"], timeout_s=0.2, on_call=lambda report: kv.put("count", 0))
    with pytest.raises(TimedOut):
        incr_existing(watched, "count", 1)


@pytest.mark.parametrize(("value", "error"), [(b"1", WrongType), (True, WrongType), (2**63 - 1, TooLarge)])
def test_incr_existing_on_an_old_cluster_raises_as_the_nodes_would(kv, value, error):
    kv.put("count", value)
    with pytest.raises(error):
        incr_existing(kv, "count", 1)


def test_celery_runs_chords_and_commands_without_collections(old):
    with Deployment(old["url"].replace("tcp", "zkv")) as deployment:
        deployment.start_worker("a", "--concurrency=1", "--without-mingle")
        echo = deployment.tasks["echo"]
        assert chord([echo.s(1), echo.s(2)], echo.s())().get(timeout=60) == [1, 2]
        assert deployment.app.control.ping(timeout=60, limit=1)
