"""The contended workloads for redis-py. They run on Redis and on the gateway."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

import redis
import redis.asyncio

from experiments.speed.contended.workload import (
    ACCOUNTS,
    PLAYERS,
    Calls,
    NoJobLeft,
    Workload,
    accounts_of,
    are_balances_right,
    own_keys,
    result,
)
from zkv.launcher.ports import HOST

DEADLINE_S: Final = 5.0
"""How long a caller repeats WATCH or waits for a lock. This is the default timeout of zkv's clients."""
SOCKET_TIMEOUT_S: Final = 30.0
LOCK_TTL_S: Final = 10
TRANSFER: Final = """
local source, target = redis.call('GET', KEYS[1]) or 0, redis.call('GET', KEYS[2]) or 0
redis.call('SET', KEYS[1], source - 1)
redis.call('SET', KEYS[2], target + 1)
"""

Command = Sequence[object]


class GaveUp(Exception):
    """A caller has not had its turn by the deadline, and has changed nothing."""


class Link:
    """One caller's connection. It never repeats a command by itself, because that could apply it twice."""

    def __init__(self, port: int, replicas: int, password: str | None = None, *, is_async: bool = False) -> None:
        library = redis.asyncio if is_async else redis
        retry = library.retry.Retry(redis.backoff.NoBackoff(), 0)
        self.client = library.Redis(
            host=HOST, port=port, password=password, socket_timeout=SOCKET_TIMEOUT_S, retry=retry
        )
        self._wait: list[Command] = [("WAIT", replicas, 0)] if replicas else []

    async def write(self, *commands: Command) -> list[Any]:
        """Send commands and wait for the replicas, in one round trip. Return the replies."""
        pipeline = self.client.pipeline(transaction=False)
        for command in (*commands, *self._wait):
            pipeline.execute_command(*command)
        return await result(pipeline.execute())

    async def transact(self, *commands: Command) -> bool:
        """Like `write`, but within MULTI and EXEC. Return False if a watched key has changed."""
        replies = await self.write(("MULTI",), *commands, ("EXEC",))
        return replies[1 + len(commands)] is not None


def number_at(link: Link, key: str) -> int:
    return int(link.client.get(key) or 0)


def own_values(link: Link, prefix: str, calls: Calls) -> list[bytes]:
    """Return what the calls have written to their own keys."""
    pipeline = link.client.pipeline(transaction=False)
    for key in own_keys(prefix, calls):
        pipeline.get(key)
    return [value for value in pipeline.execute() if value is not None]


async def count(link: Link, prefix: str, number: int) -> None:
    await link.transact(("SET", f"{prefix}{number}", number), ("INCR", f"{prefix}total"))


def is_count_right(link: Link, prefix: str, calls: Calls) -> bool:
    return calls.explain(number_at(link, f"{prefix}total"), len(own_values(link, prefix, calls)))


async def count_in_pipeline(link: Link, prefix: str, number: int) -> None:
    keys = "total", f"{number}", f"page{number % 10}"
    try:
        await link.write(*(("INCR", prefix + key) for key in keys))
    except redis.exceptions.TryAgainError as error:
        raise redis.ResponseError("the other commands may have been applied") from error


def are_counts_right(link: Link, prefix: str, calls: Calls) -> bool:
    pages = sum(number_at(link, f"{prefix}page{page}") for page in range(10))
    totals = number_at(link, f"{prefix}total"), len(own_values(link, prefix, calls)), pages
    return all(map(calls.explain, totals))


async def enqueue(link: Link, prefix: str, number: int) -> None:
    await link.transact(("SET", f"{prefix}{number}", number), ("RPUSH", f"{prefix}jobs", number))


def has_each_key_a_job(link: Link, prefix: str, calls: Calls) -> bool:
    return calls.explain(len(own_values(link, prefix, calls)), link.client.llen(f"{prefix}jobs"))


async def order(link: Link, prefix: str, number: int) -> None:
    await link.transact(
        ("SET", f"{prefix}{number}", number),
        ("RPUSH", f"{prefix}jobs", number),
        ("XADD", f"{prefix}events", "*", "order", number),
    )


def are_orders_whole(link: Link, prefix: str, calls: Calls) -> bool:
    jobs, events = link.client.llen(f"{prefix}jobs"), link.client.xlen(f"{prefix}events")
    return calls.explain(len(own_values(link, prefix, calls)), jobs, events)


def add_jobs(link: Link, prefix: str, numbers: range) -> None:
    link.client.rpush(f"{prefix}jobs", *numbers)
    link.client.incrby(f"{prefix}added", len(numbers))


async def work(link: Link, prefix: str, number: int) -> None:
    job, *_ = await link.write(("LMOVE", f"{prefix}jobs", f"{prefix}taken", "LEFT", "RIGHT"))
    if job is None:
        raise NoJobLeft
    await link.transact(("SET", f"{prefix}{number}", job), ("LREM", f"{prefix}taken", 1, job))


def is_each_job_done_once(link: Link, prefix: str, calls: Calls) -> bool:
    done = own_values(link, prefix, calls)
    left = link.client.llen(f"{prefix}jobs") + link.client.llen(f"{prefix}taken")
    return calls.explain(len(done), len(set(done)), number_at(link, f"{prefix}added") - left)


async def score(link: Link, prefix: str, number: int) -> None:
    player = f"player{number % PLAYERS}"
    await link.transact(("SET", f"{prefix}{number}", number), ("ZINCRBY", f"{prefix}scores", 1, player))


def are_scores_right(link: Link, prefix: str, calls: Calls) -> bool:
    total = sum(points for _, points in link.client.zrange(f"{prefix}scores", 0, -1, withscores=True))
    return calls.explain(round(total), len(own_values(link, prefix, calls)))


async def transfer(link: Link, prefix: str, number: int) -> None:
    await link.write(("EVAL", TRANSFER, 2, *(f"{prefix}account{account}" for account in accounts_of(number))))


def are_transfers_whole(link: Link, prefix: str, calls: Calls) -> bool:
    return are_balances_right([number_at(link, f"{prefix}account{account}") for account in range(ACCOUNTS)], calls)


async def update(link: Link, prefix: str, number: int) -> None:
    key, deadline_s = f"{prefix}total", time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline_s:
        await result(link.client.execute_command("WATCH", key))
        total = int(await result(link.client.get(key)) or 0)
        if await link.transact(("SET", key, total + 1)):
            return
    raise GaveUp


async def count_under_lock(link: Link, prefix: str, number: int) -> None:
    lock = link.client.lock(f"{prefix}lock", timeout=LOCK_TTL_S, blocking_timeout=DEADLINE_S, thread_local=False)
    if not await result(lock.acquire()):
        raise GaveUp
    try:
        total = int(await result(link.client.get(f"{prefix}total")) or 0)
        await link.write(("SET", f"{prefix}total", total + 1))
    finally:
        await result(lock.release())


def is_total_right(link: Link, prefix: str, calls: Calls) -> bool:
    return calls.explain(number_at(link, f"{prefix}total"))


WORKLOADS: Final = {
    "counter": Workload(count, is_count_right),
    "batch": Workload(count, is_count_right),
    "pipeline": Workload(count_in_pipeline, are_counts_right),
    "enqueue": Workload(enqueue, has_each_key_a_job),
    "order": Workload(order, are_orders_whole),
    "worker": Workload(work, is_each_job_done_once, add_jobs),
    "leaderboard": Workload(score, are_scores_right),
    "transfers": Workload(transfer, are_transfers_whole),
    "update": Workload(update, is_total_right),
    "lock": Workload(count_under_lock, is_total_right),
}
