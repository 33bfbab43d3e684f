"""Defines the periodic jobs in the fixtures. Both the writer, running under a release, and the tests import this."""

import asyncio
import time

from zkv import AsyncClient
from zkv.worker.periodic import Series, job_id
from zkv.worker.schedules import parse_cron, parse_interval

NAMESPACE = "reports"


def schedules():
    """Return the schedule of each queue."""
    return {"every": parse_interval(10**9), "cron": parse_cron("30 3 29 2 *", "Europe/Berlin", time.time())}


def advance(manager):
    """Do what a worker does for each series when it starts."""

    async def advance_all():
        async with AsyncClient(manager, timeout_s=60, namespace=NAMESPACE) as kv:
            for name, schedule in schedules().items():
                await Series(kv, name, schedule).advance()

    asyncio.run(advance_all())


def state_of(kv):
    """Return the marker of each series, the job that it names, and the number of jobs in its queue."""
    state = {}
    for name in schedules():
        queue = kv.queue(name)
        marker = kv.get(f"zkv:queue:{name}:schedule")
        job = queue.get(job_id(marker[1]))
        state[name] = {"marker": marker, "job": [job.id, repr(job.value)], "jobs": sum(queue.counts().values())}
    return state
