"""Operations that coroutines start in the same iteration of the event loop keep their own results and cancellations."""

import asyncio
import importlib

import anyio
import pytest

from tests.process.support import STEADY, WAIT_S
from zkv import AsyncClient, ClosedError, LocalCluster, TimedOut, TooLarge, UsageError, WrongType
from zkv.core.client.gathering import Gatherer
from zkv.runtime.client import async_connection

pytestmark = pytest.mark.process

KEYS = [f"key{number}" for number in range(64)]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request, cluster):
    """Run `test(kv)` with a connected client that has a namespace of its own."""
    pytest.importorskip(request.param)

    async def main(test, manager=cluster.manager, **options):
        async with AsyncClient(manager, WAIT_S, namespace=f"n{abs(hash(request.node.name))}", **options) as kv:
            await kv.mput(dict.fromkeys(KEYS, 0))
            await asyncio.wait_for(test(kv), 2 * WAIT_S)

    with asyncio.Runner(loop_factory=importlib.import_module(request.param).new_event_loop) as runner:
        yield lambda *arguments, **options: runner.run(main(*arguments, **options))


async def start(coroutines):
    """Return tasks that have begun these operations, which are not sent yet."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    await asyncio.sleep(0)
    return tasks


async def use_own_keys(kv):
    async def work(key):
        for count in range(1, 4):
            assert await kv.incr(key) == count
            put = await kv.put(f"{key}:copy", (key, count), ttl_s=1000 * count)
            assert await kv.get(f"{key}:copy") == (key, count)
            assert 1000 * (count - 1) < await kv.ttl(f"{key}:copy") <= 1000 * count
            assert await kv.delete(f"{key}:copy", if_version=put.version)
            await kv.hash((key, "hash")).put("field", count)
            assert await kv.hash((key, "hash")).get("field") == count

    await asyncio.gather(*map(work, KEYS))


def test_each_task_sees_its_own_operations_in_order(run):
    run(use_own_keys)


@pytest.mark.slow
def test_turns_work_with_a_secret_and_a_wal(run, tmp_path):
    with LocalCluster(2, 2, secure=True, data_dir=tmp_path, **STEADY) as secure:
        run(use_own_keys, secure.manager, secret=secure.secret)


def test_ten_thousand_operations_take_few_calls_and_are_executed_once(run):
    async def test(kv):
        before = kv.stats()["operations"]
        tasks = await start(kv.incr(KEYS[0]) for _ in range(10_000))
        assert len(kv._connection.core.calls) < 20
        assert sorted(await asyncio.gather(*tasks)) == list(range(1, 10_001))
        assert kv.stats()["operations"] - before >= 10_000

    run(test)


def test_error_reaches_only_its_own_operation_and_each_operation_is_reported(run):
    reports = []

    async def test(kv):
        await kv.put(KEYS[9], "text")
        reports.clear()
        keys = [*KEYS, "k" * 5000]
        results = await asyncio.gather(*map(kv.incr, keys), return_exceptions=True)
        assert (type(results.pop()), type(results.pop(9)), results) == (TooLarge, WrongType, [1] * 63)
        assert sorted(report.error for report in reports) == [""] * 63 + ["too_large", "wrong_type"]

    run(test, on_call=reports.append)


def test_deadlines_and_cancellations_end_only_their_own_operations(run, cluster):
    async def with_timeout(operation):
        async with asyncio.timeout(0.01):
            await operation

    async def in_scope(operation):
        with anyio.move_on_after(0.01):
            return await operation
        return "left"

    async def test(kv):
        cluster.pause(*cluster.names)
        try:
            default_timeout = [kv.incr(key) for key in KEYS[:32]]
            short_timeout = [kv.incr(key, timeout_s=0.05) for key in KEYS[32:40]]
            tasks = await start(
                [*default_timeout, *short_timeout, with_timeout(kv.incr("a")), in_scope(kv.incr("b")), kv.incr("c")]
            )
            tasks[-1].cancel()
            ended = await asyncio.gather(*tasks[32:], return_exceptions=True)
            assert list(map(type, ended)) == [TimedOut] * 8 + [TimeoutError, str, asyncio.CancelledError]
        finally:
            cluster.resume(*cluster.names)
        assert await asyncio.gather(*tasks[:32]) == [1] * 32
        assert not kv._connection.core.calls

    run(test)


def test_closing_a_client_fails_only_its_operations_on_a_shared_connection(run):
    async def test(kv):
        other = AsyncClient(kv.manager, WAIT_S, namespace=kv.namespace)
        await other.get("connect")
        tasks = await start(client.incr(key) for key in KEYS for client in (kv, other))
        other._disconnect()
        late = asyncio.ensure_future(other.incr("late"))
        assert await asyncio.gather(*tasks[::2]) == [1] * 64
        assert set(map(type, await asyncio.gather(*tasks[1::2], late, return_exceptions=True))) == {ClosedError}

    run(test)


def test_closed_client_cannot_join_the_turn_of_another_client(run):
    async def test(kv):
        async with AsyncClient(kv.manager, WAIT_S) as other:
            await other.get("connect")
        results = await asyncio.gather(*map(kv.get, KEYS), other.get("late"), return_exceptions=True)
        assert (type(results.pop()), results) == (ClosedError, [0] * 64)

    run(test)


def test_operations_in_turns_count_against_the_limit_of_calls(run, monkeypatch):
    async def test(kv):
        monkeypatch.setattr(async_connection, "CALLS_LIMIT", 40)
        results = await asyncio.gather(*map(kv.get, KEYS), kv.mget(KEYS), return_exceptions=True)
        assert list(map(type, results)) == [int] * 40 + [UsageError] * 25

    run(test)


def test_lone_operation_does_not_join_a_turn(run, monkeypatch):
    async def test(kv):
        await asyncio.gather(*map(kv.get, KEYS))
        await kv.get(KEYS[0])  # it may still expect the company of the others
        while kv._connection._scheduled:
            await asyncio.sleep(0)
        monkeypatch.setattr(Gatherer, "add", None)
        assert await kv.get(KEYS[0]) == 0

    run(test)
