"""A job of saq. As a program, this module is the producer."""

import asyncio

from saq import Queue

from experiments.gateway.jobs.common import URL, note, produce_async


async def job(_: object, *, number: int) -> None:
    """Record one run."""
    note("ran", number)


queue = Queue.from_url(URL)
settings = {"queue": queue, "functions": [job]}

if __name__ == "__main__":
    asyncio.run(produce_async(lambda number: queue.enqueue("job", number=number)))
