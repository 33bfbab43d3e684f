"""A program that annotates its code with the classes that `zkv` exports.

`make lint` checks it with `mypy --strict`, which rejects `assert_type` if a name is unknown or a call returns `Any`.
test_exports.py checks that the same names exist at run time.
"""

from typing import assert_type

import zkv
from zkv import AsyncLock, AsyncWatch, AsyncWorkQueue, Job, Lock, Watch, WorkQueue


def use_client(kv: zkv.Client) -> None:
    with assert_type(kv.lock("leader"), Lock) as lock:
        assert_type(lock.held, bool)
    with assert_type(kv.watch("config/"), Watch) as watch:
        assert_type(next(watch), zkv.Event)
    jobs = assert_type(kv.queue("jobs"), WorkQueue)
    assert_type(jobs.take(), Job | None)
    assert_type(jobs.take_many(10), list[Job])
    with next(jobs) as job:
        assert_type(job, Job)
    assert_type(kv.hash("user"), zkv.Hash)
    assert_type(kv.deque("events"), zkv.Deque)
    assert_type(kv.sorted_set("scores"), zkv.SortedSet)
    group = assert_type(kv.stream("orders").group("billing"), zkv.Group)
    assert_type(next(group).error, zkv.JobError | None)


async def use_async_client(kv: zkv.AsyncClient) -> None:
    async with assert_type(kv.lock("leader"), AsyncLock) as lock:
        assert_type(lock.held, bool)
    async with assert_type(kv.watch("config/"), AsyncWatch) as watch:
        assert_type(await anext(watch), zkv.Event)
    jobs = assert_type(kv.queue("jobs"), AsyncWorkQueue)
    assert_type(await jobs.take(), Job | None)
    assert_type(await jobs.take_many(10), list[Job])
    async with await anext(jobs) as job:
        assert_type(job, Job)
    assert_type(kv.hash("user"), zkv.AsyncHash)
    assert_type(kv.deque("events"), zkv.AsyncDeque)
    assert_type(kv.sorted_set("scores"), zkv.AsyncSortedSet)
    group = assert_type(await kv.stream("orders").group("billing"), zkv.AsyncGroup)
    assert_type(await group.counts(), dict[str, int])


def use_transactions(tx: zkv.Transaction, async_tx: zkv.AsyncTransaction) -> None:
    assert_type(tx.hash("user"), zkv.Hash)
    assert_type(async_tx.hash("user"), zkv.AsyncHash)
