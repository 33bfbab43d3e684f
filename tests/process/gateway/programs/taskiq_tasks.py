"""Send tasks through a stream to two taskiq workers, and check their results, retries and the recovery of a task."""

import asyncio
import os

from redis.asyncio import Redis
from taskiq import AsyncTaskiqTask, SimpleRetryMiddleware, TaskiqMessage
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

URL = os.environ["REDIS_URL"]
WAIT_S = 60
STREAM = GROUP = "taskiq"
broker = (
    RedisStreamBroker(URL, maxlen=1000, socket_timeout=WAIT_S)
    .with_result_backend(RedisAsyncResultBackend(URL, result_ex_time=600, socket_timeout=WAIT_S))
    .with_middlewares(SimpleRetryMiddleware())
)


@broker.task("add")
async def add(left, right):
    return left + right


@broker.task("name_worker")
async def name_worker():
    return broker.consumer_name


@broker.task("fail_twice", retry_on_error=True, max_retries=3)
async def fail_twice():
    async with Redis(connection_pool=broker.connection_pool) as redis:
        if (attempt := await redis.incr("attempts")) < 3:
            raise OSError("not yet")
    return attempt


async def value_of(task):
    return (await task.wait_result(check_interval=0.02)).raise_for_error().return_value


async def abandon_task(redis):
    """Return a task that a worker took an hour ago, and has never acknowledged."""
    message = TaskiqMessage(task_id="abandoned", task_name="add", labels={}, args=[20, 1], kwargs={})
    async with redis.pipeline() as pipeline:
        pipeline.xadd(STREAM, {"data": broker.formatter.dumps(message).message})
        entry_id, _ = await pipeline.xreadgroup(GROUP, "dead", {STREAM: ">"}).execute()
    assert await redis.xclaim(STREAM, GROUP, "dead", 0, [entry_id], idle=3_600_000, justid=True) == [entry_id]
    return AsyncTaskiqTask(message.task_id, broker.result_backend)


async def main():
    await broker.startup()
    async with asyncio.timeout(WAIT_S), Redis(connection_pool=broker.connection_pool) as redis:
        sums = [await add.kiq(number, 1) for number in range(10)]
        assert [await value_of(task) for task in sums] == list(range(1, 11))
        assert await value_of(await fail_twice.kiq()) == 3
        failed = await add.kiq(1, "b")
        assert isinstance((await failed.wait_result(check_interval=0.02)).error, TypeError)

        workers = set()
        while len(workers) < 2:
            tasks = [await name_worker.kiq() for _ in range(4)]
            workers.update([await value_of(task) for task in tasks])

        abandoned = await abandon_task(redis)
        await add.kiq(0, 0)  # a worker looks for abandoned tasks only after it has received a new one
        assert await value_of(abandoned) == 21
        while [(group["pending"], group["lag"]) for group in await redis.xinfo_groups(STREAM)] != [(0, 0)]:
            await asyncio.sleep(0.05)
        consumers = await redis.xinfo_consumers(STREAM, GROUP)
        assert {consumer["name"].decode() for consumer in consumers} == {*workers, "dead"}
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
