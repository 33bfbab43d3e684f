"""Run a gateway with a planted fault: `python -m tests.support.faulty_gateway FAULT OPTIONS...`."""

import sys

from zkv.cli.gateway import main
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand


def ignore_watch():
    """EXEC commits although a watched key has changed."""
    execute = Database.execute_atomically
    Database.execute_atomically = lambda self, plans, versions={}, *others, **options: execute(
        self, plans, {}, *others, **options
    )


def cache_reads():
    """GET repeats the first value that it has returned for a key."""
    execute, cache = Database.execute, {}

    async def cached(self, plan):
        if type(plan) is not KeyCommand or not plan.is_get:
            return await execute(self, plan)
        if not isinstance(cache.get(plan.key), bytes):
            cache[plan.key] = await execute(self, plan)
        return cache[plan.key]

    Database.execute = cached


if __name__ == "__main__":
    {"ignore-watch": ignore_watch, "cache-reads": cache_reads}[sys.argv.pop(1)]()
    main()
