"""Tests of queues, caches and mirrors, of the notebook in docs/guide/caching.md, and of merging a saved queue."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter, OrderedDict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from nbclient import NotebookClient
from nbformat import v4

from tests.docs.pages import blocks_of
from tests.docs.runner import run_python
from tests.process.support import STEADY, WAIT_S, environment, eventually, marked_processes
from zkv import AsyncClient, Client, ClosedError, LocalCluster, LockLost, OutOfMemory, UsageError
from zkv.client.caching import cache_keys
from zkv.client.caching import functions as caching
from zkv.client.queues import wait_for_any

pytestmark = pytest.mark.process
CLUSTER_NODES = 1

PROGRAMS = {
    "sum": """
from zkv import Client

with Client() as kv:
    jobs = kv.queue("pages", hide_s=30, tries=5, backoff_s=1)
    jobs.put_many(range(200))
    jobs.put(1000, delay_s=0.5, priority=1)
    while job := jobs.take(timeout_s=1):
        with job:
            kv.incr("sum", job.value)
    assert kv.get("sum") == 20900 and not jobs.dead()
""",
    "reports": """
from concurrent.futures import ThreadPoolExecutor
from zkv import Client

with Client() as kv, ThreadPoolExecutor(4) as threads:
    @kv.cached(ttl_s=60, stale_s=600, name="report")
    def report(day):
        return kv.incr("reports")

    days = sorted([*range(50)] * 4)
    assert len(set(threads.map(report, days))) == kv.get("reports") == 50
    report.forget(7)
""",
    "config:limit": """
from zkv import Client

with Client() as kv, kv.mirror("config:") as config:
    for limit in range(30):
        config.wait_for(kv.put("config:limit", limit).version)
        assert config["limit"] == limit
""",
}
"""Programs that check their own results, by the key that shows that they have begun."""


def recipe(words: str) -> str:
    return next(block.text for block in blocks_of("docs/guide/caching.md") if words in block.text)


@pytest.mark.parametrize("key", PROGRAMS)
def test_recipe_survives_node_crash(key: str) -> None:
    with LocalCluster(2, 2, shards=256, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        command, there = [sys.executable, "-W", "error", "-c", PROGRAMS[key]], environment(ZKV_MANAGER=cluster.manager)
        with subprocess.Popen(command, env=there, stderr=subprocess.PIPE, text=True) as program:
            kv.wait(key)
            cluster.kill(kv.locate(key))
            assert (program.communicate(timeout=2 * WAIT_S)[1], program.returncode) == ("", 0)


def test_notebook_renders_html_and_leaks_no_process(tmp_path: Path) -> None:
    before = marked_processes().keys()
    make: Any = v4
    notebook = make.new_notebook(cells=[*map(make.new_code_cell, recipe("cluster.add()").splitlines())])
    NotebookClient(notebook, timeout=int(2 * WAIT_S), shutdown_kernel="immediate").execute(
        env=environment(), cwd=tmp_path
    )
    shown = [cell.outputs[0].data["text/html"] for cell in notebook.cells[4:]]
    for html, part in zip(shown, ("<progress", "healthy", "<td>server1", "Ada"), strict=True):
        assert part in html
    eventually(lambda: marked_processes().keys() <= before, "all processes have exited")


def test_loop_in_the_manual_moves_saved_jobs_behind_the_new_ones() -> None:
    loop = next(block.text for block in blocks_of("docs/operating/backup.md") if "rescue" in block.text)
    with LocalCluster(1, 1, **STEADY) as cluster, cluster.client() as kv, cluster.client(namespace="rescue") as rescue:
        kv.queue("mail").put("new")
        rescue.queue("mail").put_many(["first saved", "second saved"])
        run_python("-c", loop, ZKV_MANAGER=cluster.manager)
        assert [job.value for job in kv.queue("mail").take_many(5)] == ["new", "first saved", "second saved"]
        assert not any(rescue.queue("mail").counts().values())


def test_queue_delivers_each_job_once_during_node_crashes() -> None:
    with LocalCluster(3, 3, shards=256, min_in_sync=1, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        seen: list[int] = []

        def work(most: int) -> None:
            jobs = kv.queue("jobs", hide_s=600)
            while len(seen) < 1200:
                batch = jobs.take_many(most, 0.1)
                seen.extend(job.value[0] for job in batch)
                assert jobs.done(*batch) == len(batch)

        with ThreadPoolExecutor() as threads:
            working = threads.map(work, (1, 20, 20))
            for first in range(0, 1200, 100):
                kv.queue("jobs").put_many((number, bytes(number % 500)) for number in range(first, first + 100))
                if first in (400, 800):
                    cluster.kill(f"server{first // 400}")
            list(working)
        assert sorted(seen) == [*range(1200)]
        assert kv.keys("zkv:queue:") == []


def test_queue_redelivers_dead_letters_and_drains_full_cluster() -> None:
    with (
        LocalCluster(1, 1, shards=4, memory_limit=100_000, **STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        short_hide, long_hide = kv.queue("jobs", hide_s=0.05, tries=3), kv.queue("jobs", tries=3)
        short_hide.put("poison")
        first, second = next(short_hide), next(long_hide)
        assert (second.tries, short_hide.extend(first), short_hide.done(first)) == (2, 0, 0)
        with pytest.raises(LockLost), first:
            pytest.fail("another worker has taken the job")
        with pytest.raises(KeyError), second:
            raise KeyError
        next(short_hide)
        eventually(
            lambda: long_hide.counts() == {"ready": 0, "delayed": 0, "taken": 0, "dead": 1},
            "its last attempt times out",
        )
        assert (long_hide.take(0), kv.queue("job").take(0), long_hide.revive(*long_hide.dead())) == (None, None, 1)
        with next(short_hide) as job:
            due_s = job._due_s
            eventually(lambda: job._due_s != due_s, "it is extended")
        assert long_hide.clear() == 0

        with pytest.raises(OutOfMemory):
            [long_hide.put(number) for number in range(1000)]
        assert long_hide.done(*long_hide.take_many(1000)) > 30
        assert kv.keys("zkv:queue:") == []


def test_async_queue_and_cache_handle_cancellation_and_staleness(cluster: LocalCluster) -> None:
    async def main(manager: str) -> None:
        async with AsyncClient(manager, timeout_s=WAIT_S) as kv:
            jobs, computed, go = kv.queue("jobs"), Counter[int](), asyncio.Event()
            cancelled, *takers = (asyncio.create_task(anext(jobs)) for _ in range(4))
            await asyncio.sleep(0.05)
            assert await jobs.take(0) is None
            cancelled.cancel()
            await jobs.put_many([1, 2, 3])
            assert sorted(job.value for job in await asyncio.gather(*takers)) == [1, 2, 3]

            @kv.cached(ttl_s=0.001, stale_s=600, name="slow")
            async def slow(number: int) -> int:
                computed[number] += 1
                await go.wait()
                return computed[number]

            async def begun(times: int) -> asyncio.Task[int]:
                go.clear()
                await asyncio.sleep(0.005)
                task = asyncio.create_task(slow(1))
                while computed[1] < times:
                    await asyncio.sleep(0.005)
                return task

            (await begun(1)).cancel()
            second = await begun(2)
            go.set()
            assert await second == 2
            third = await begun(3)
            assert await slow(1) == 2, "the stale one"
            await slow.forget(1)
            go.set()
            assert await third == 3
            assert all(":claim" in str(key) for key in await kv.keys(caching.PREFIX))

    asyncio.run(asyncio.wait_for(main(cluster.manager), WAIT_S))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_cache_and_mirror_survive_fork_crash_and_cluster_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(1, 1, shards=4) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        config, parent = kv.mirror("config:"), os.getpid()
        with pytest.raises(UsageError, match="name="):
            kv.cached(60)(lambda: 1)

        @kv.cached(60, name="crash_in_child")
        def crash_in_child(about: Any) -> float:
            return time.monotonic() if os.getpid() == parent else os._exit(0)

        if not (child := os.fork()):
            try:
                monkeypatch.setattr(caching, "CLAIM_MS", 300)  # only here: the parent's claims must not expire
                config.wait_for(kv.put("config:a", 1).version)
                crash_in_child({"a": config["a"], "b": 2})
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert (
            crash_in_child({"a": 1, "b": 2})
            == crash_in_child(about={"a": 1, "b": 2})
            != crash_in_child({"b": 2, "a": 1})
        )
        eventually(lambda: config == {"a": 1}, "the mirror is updated")
        config.wait_for(kv.put("config:b", 2, ttl_s=0.01).version)
        eventually(lambda: "b" not in config, "it has expired")
        cluster.close()
        with pytest.warns(RuntimeWarning, match="ManagerUnreachable|Unavailable|TimedOut"):
            assert crash_in_child(2)
        assert config["a"] == 1
    eventually(lambda: "closed" in repr(config), "the mirror closes with its client")
    with pytest.raises(ClosedError):
        config["a"]


def test_queue_stays_consistent_after_rejected_put_cancel_and_extend() -> None:
    async def cancel_at_each_step(manager: str) -> None:
        async with AsyncClient(manager, timeout_s=WAIT_S) as kv:
            jobs = kv.queue("once", tries=1, hide_s=600)
            await jobs.put_many(range(100))
            await jobs.done(*await jobs.take_many(1))
            for step in range(60):
                with suppress(TimeoutError):
                    async with asyncio.timeout(step / 10_000):
                        taken = await jobs.take_many(1)
                    await jobs.done(*taken)
            rest = await jobs.take_many(100)
            assert ({job.tries for job in rest}, (await jobs.counts())["taken"]) == ({1}, len(rest))

    with LocalCluster(1, 1, shards=4, memory_limit="1MiB", **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        jobs = kv.queue("jobs", hide_s=0.05)
        with pytest.raises(OutOfMemory):
            jobs.put_many([bytes(5000)] * 600)
        assert kv.count("zkv:queue:") == 0
        jobs.put(1)
        with next(jobs) as job:
            jobs.extend(job, hide_s=600)
            time.sleep(0.2)
            job._stop_extending()  # as if the worker had been paused
            assert jobs.take(0.2) is None
        asyncio.run(cancel_at_each_step(cluster.manager))


@pytest.mark.filterwarnings("ignore:queue 'jobs':RuntimeWarning")
def test_queue_workers_survive_cluster_restart(tmp_path: Path, port: int) -> None:
    with LocalCluster(1, 1, shards=4, data_dir=tmp_path, port=port) as cluster, Client(cluster.manager) as kv:
        jobs = kv.queue("jobs", hide_s=600)
        jobs.put(1)
        job = next(jobs).__enter__()
        cluster.close()
        with ThreadPoolExecutor() as threads:
            ending, taking = threads.submit(job.__exit__, None), threads.submit(jobs.take_many, 1, WAIT_S)
            time.sleep(0.5)
            with LocalCluster(1, 1, shards=4, data_dir=tmp_path, port=port):
                ending.result()
                jobs.put(2)
                assert (taking.result()[0].value, jobs.clear()) == (2, 1)


def test_cache_distinguishes_same_named_scripts_and_argument_order(cluster: LocalCluster, tmp_path: Path) -> None:
    assert cache_keys.digest_of_value(OrderedDict(a=1, b=2)) != cache_keys.digest_of_value(OrderedDict(b=2, a=1))
    for name in "ab":
        (script := tmp_path / name / "main.py").parent.mkdir()
        script.write_text(f"import zkv\n@zkv.Client().cached(60)\ndef f(): return {name!r}\nassert f() == {name!r}")
        subprocess.run([sys.executable, script], env=environment(ZKV_MANAGER=cluster.manager), check=True)


def test_cache_rejects_unsafe_uses_and_allows_recursion(cluster: LocalCluster) -> None:
    class Safe(str):
        __slots__ = ()

    assert cache_keys.digest_of_value(Safe("<b>")) != cache_keys.digest_of_value("<b>")
    with cluster.client(timeout_s=WAIT_S) as kv:

        @kv.cached(60, name="again", key=lambda *_: 0)
        def again(self: object, times: int = 0) -> int:
            return times and 1 + again(self, times - 1)

        assert again(None, 3) == 3
        with pytest.raises(UsageError, match=r"again\.forget\("):
            again.forget(3)
        with pytest.raises(UsageError, match="Safe"):
            kv.cached(60, name="safe")(lambda: Safe("<b>"))()
        with pytest.raises(UsageError, match="name="):
            kv.cached(60)("abc".upper)


@pytest.mark.parametrize("limit_ms", [120_000, 6000])
def test_wait_for_any_wakes_from_idle_long_poll(limit_ms: int) -> None:
    with LocalCluster(2, 2, shards=128, timeout_limit_ms=limit_ms, **STEADY) as cluster, cluster.client() as kv:
        queues = [kv.queue(name) for name in "ab"]
        assert not wait_for_any(queues, 1.0)
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(wait_for_any, queues, WAIT_S)
            cluster.kill("server1")
            kv.queue("b").put(1, delay_s=0.2)
            assert waiting.result()
        assert [len(queue.take_many(1, 0)) for queue in queues] == [0, 1]
