"""A job of arq. As a program, this module is the producer."""

import asyncio

from arq import create_pool
from arq.connections import RedisSettings

from experiments.gateway.jobs.common import URL, note, produce_async


async def job(_: object, number: int) -> None:
    """Record one run."""
    note("ran", number)


class WorkerSettings:
    """The settings of the worker."""

    functions = (job,)
    redis_settings = RedisSettings.from_dsn(URL)


async def main() -> None:
    """Add the jobs through one pool of connections."""
    pool = await create_pool(WorkerSettings.redis_settings)
    await produce_async(lambda number: pool.enqueue_job("job", number))


if __name__ == "__main__":
    asyncio.run(main())
