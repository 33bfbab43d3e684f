"""A job of taskiq, on the broker that acknowledges jobs. As a program, this module is the producer."""

import asyncio

from taskiq_redis import RedisStreamBroker

from experiments.gateway.jobs.common import URL, note, produce_async

broker = RedisStreamBroker(URL)
job = broker.register_task(lambda number: note("ran", number), "job")


async def main() -> None:
    """Create the consumer group, and add the jobs."""
    await broker.startup()
    await produce_async(job.kiq)


if __name__ == "__main__":
    asyncio.run(main())
