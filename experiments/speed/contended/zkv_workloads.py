"""The contended workloads for zkv's own clients."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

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
    run_blocking,
)
from zkv import AsyncClient, Client


async def transact(function: Callable[..., Coroutine[Any, Any, None]], kv: Any, *arguments: Any) -> None:
    if isinstance(kv, AsyncClient):
        await kv.transact(function, *arguments)
    else:
        kv.transact(lambda tx: run_blocking(function(tx, *arguments)))


def stored(kv: Client, prefix: str, calls: Calls) -> int:
    """Return how many calls have written their own key."""
    return sum(value is not None for value in kv.mget(own_keys(prefix, calls)))


async def count(tx: Any, prefix: str, number: int) -> None:
    await result(tx.put(f"{prefix}{number}", number))
    await result(tx.incr(f"{prefix}total"))


async def count_in_batch(kv: Any, prefix: str, number: int) -> None:
    batch = kv.pipeline(atomic=True)
    batch.put(f"{prefix}{number}", number)
    batch.incr(f"{prefix}total")
    await result(batch.execute())


def is_count_right(kv: Client, prefix: str, calls: Calls) -> bool:
    return calls.explain(kv.get(f"{prefix}total", 0), stored(kv, prefix, calls))


async def enqueue(tx: Any, prefix: str, number: int) -> None:
    await result(tx.put(f"{prefix}{number}", number))
    await result(tx.queue(f"{prefix}jobs").put(number))


def has_each_key_a_job(kv: Client, prefix: str, calls: Calls) -> bool:
    return calls.explain(stored(kv, prefix, calls), kv.queue(f"{prefix}jobs").counts()["ready"])


async def order(tx: Any, prefix: str, number: int) -> None:
    await enqueue(tx, prefix, number)
    await result(tx.stream(f"{prefix}events").add(number))


def are_orders_whole(kv: Client, prefix: str, calls: Calls) -> bool:
    jobs, events = kv.queue(f"{prefix}jobs").counts()["ready"], kv.stream(f"{prefix}events").length()
    return calls.explain(stored(kv, prefix, calls), jobs, events)


def add_jobs(kv: Client, prefix: str, numbers: range) -> None:
    kv.queue(f"{prefix}jobs").put_many(numbers)
    kv.incr(f"{prefix}added", len(numbers))


async def complete(tx: Any, prefix: str, number: int, job: Any) -> None:
    await result(tx.put(f"{prefix}{number}", job.value))
    await result(tx.queue(f"{prefix}jobs").done(job))


async def work(kv: Any, prefix: str, number: int) -> None:
    job = await result(kv.queue(f"{prefix}jobs").take(timeout_s=kv.timeout_s))
    if job is None:
        raise NoJobLeft
    await transact(complete, kv, prefix, number, job)


def is_each_job_done_once(kv: Client, prefix: str, calls: Calls) -> bool:
    done = [value for value in kv.mget(own_keys(prefix, calls)) if value is not None]
    removed = kv.get(f"{prefix}added") - sum(kv.queue(f"{prefix}jobs").counts().values())
    return calls.explain(len(done), len(set(done)), removed)


async def score(tx: Any, prefix: str, number: int) -> None:
    await result(tx.put(f"{prefix}{number}", number))
    await result(tx.sorted_set(f"{prefix}scores").incr(f"player{number % PLAYERS}", 1))


def are_scores_right(kv: Client, prefix: str, calls: Calls) -> bool:
    total = sum(points for _, points in kv.sorted_set(f"{prefix}scores").top(PLAYERS))
    return calls.explain(round(total), stored(kv, prefix, calls))


async def transfer(tx: Any, prefix: str, number: int) -> None:
    source, target = (f"{prefix}account{account}" for account in accounts_of(number))
    balances = await result(tx.mget([source, target]))
    await result(tx.put(source, (balances[0] or 0) - 1))
    await result(tx.put(target, (balances[1] or 0) + 1))


def are_transfers_whole(kv: Client, prefix: str, calls: Calls) -> bool:
    balances = kv.mget([f"{prefix}account{account}" for account in range(ACCOUNTS)], atomic=True)
    return are_balances_right([balance or 0 for balance in balances], calls)


async def update(kv: Any, prefix: str, number: int) -> None:
    await result(kv.update(f"{prefix}total", lambda total: total + 1, default=0))


async def count_under_lock(kv: Any, prefix: str, number: int) -> None:
    lock = kv.lock(f"{prefix}lock")
    await result(lock.acquire())
    try:
        await result(kv.put(f"{prefix}total", await result(kv.get(f"{prefix}total", 0)) + 1))
    finally:
        await result(lock.release())


def is_total_right(kv: Client, prefix: str, calls: Calls) -> bool:
    return calls.explain(kv.get(f"{prefix}total", 0))


WORKLOADS: Final = {
    "counter": Workload(partial(transact, count), is_count_right),
    "batch": Workload(count_in_batch, is_count_right),
    "enqueue": Workload(partial(transact, enqueue), has_each_key_a_job),
    "order": Workload(partial(transact, order), are_orders_whole),
    "worker": Workload(work, is_each_job_done_once, add_jobs),
    "leaderboard": Workload(partial(transact, score), are_scores_right),
    "transfers": Workload(partial(transact, transfer), are_transfers_whole),
    "update": Workload(update, is_total_right),
    "lock": Workload(count_under_lock, is_total_right),
}
