"""A `with` block opens a closed client again, together with the objects that were made from it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from zkv import AsyncClient, Client, ClosedError


def test_client_and_its_objects_work_in_each_block(cluster):
    kv = Client(cluster.manager, 30, namespace="blocking")
    jobs, log, scores, lock = kv.queue("jobs"), kv.stream("log"), kv.sorted_set("scores"), kv.lock("lock")
    square = kv.cached(60, name="square")(lambda number: number**2)
    for start in (1, 2):
        with kv:
            jobs.put(start)
            with jobs.take() as job, lock:
                assert job.value == start
            log.add(start)
            assert len(log) == start
            assert scores.incr("ada", 1) == start
            assert square(start) == start**2
            assert kv.transact(lambda tx: tx.incr("starts")) == start
        with pytest.raises(ClosedError):
            jobs.put(0)


def test_async_client_and_its_objects_work_in_each_event_loop(cluster):
    kv = AsyncClient(cluster.manager, 30, namespace="asyncio")
    jobs, log, scores, lock = kv.queue("jobs"), kv.stream("log"), kv.sorted_set("scores"), kv.lock("lock")

    @kv.cached(60, name="square")
    async def square(number):
        return number**2

    async def run(start):
        async with kv:
            taking = asyncio.create_task(jobs.take())
            await jobs.put(start)
            async with await taking as job, lock:
                assert job.value == start
            await log.add(start)
            assert await scores.incr("ada", 1) == start
            assert await square(start) == start**2
            assert await kv.transact(lambda tx: tx.incr("starts")) == start
        with pytest.raises(ClosedError):
            await jobs.put(0)

    with asyncio.Runner() as first, asyncio.Runner() as second:
        for start, runner in enumerate((first, second, first), 1):
            runner.run(run(start))
    asyncio.run(run(4))


def test_block_of_one_thread_does_not_close_the_client_of_another(cluster):
    kv = Client(cluster.manager, 30)

    def handle_request(_):
        with kv:
            return kv.incr("threads")

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(handle_request, range(100))) == list(range(1, 101))
    with pytest.raises(ClosedError):
        kv.get("threads")


def test_block_that_begins_during_close_gets_an_open_client(cluster):
    kv = AsyncClient(cluster.manager, 30)

    async def handle_request(after):
        await after.wait()
        async with kv:
            return [await kv.incr("tasks") for _ in range(3)]

    async def main():
        closing = asyncio.Event()
        requests = asyncio.gather(handle_request(closing), handle_request(closing))
        async with kv:
            await kv.put("tasks", 0)
            closing.set()
        return await requests

    first, second = asyncio.run(main())
    assert sorted(first + second) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("is_shared", [False, True])
def test_watch_continues_in_the_next_block(front_end, cluster, is_shared):
    with front_end.open(cluster.manager, timeout_s=30) as kv:
        other = Client(cluster.manager) if is_shared else Client(cluster.manager, hedge=True)
        with other, other.watch("other") as keeping_connections_open, kv.watch("color") as events:
            assert keeping_connections_open.poll(0.01) is None
            assert events.poll(0.01) is None
            kv.close()
            other.put("color", "green")
            with kv:
                assert events.poll(30).value == "green"
