"""A program that annotates its code with the classes that `zkv` exports.

`make lint` checks it with `mypy --strict`, which rejects `assert_type` if a name is unknown or a call returns `Any`.
test_pyright.py checks it with pyright, and test_exports.py checks that the same names exist at run time.
"""

from dataclasses import dataclass
from typing import Any, assert_type

import zkv
from zkv import AsyncLock, AsyncWatch, AsyncWorkQueue, Job, Lock, Watch, WorkQueue


def use_client(kv: zkv.Client) -> None:
    with assert_type(kv.lock("leader"), Lock) as lock:
        assert_type(lock.held, bool)
    with assert_type(kv.watch("config/"), Watch[str]) as watch:
        assert_type(next(watch), zkv.Event[str])
    jobs = assert_type(kv.queue("jobs"), WorkQueue)
    assert_type(jobs.take(1), Job | None)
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
    async with assert_type(kv.watch("config/"), AsyncWatch[str]) as watch:
        assert_type(await anext(watch), zkv.Event[str])
    jobs = assert_type(kv.queue("jobs"), AsyncWorkQueue)
    assert_type(await jobs.take(1), Job | None)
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


@dataclass
class Order:
    total: int


def pay(tx: zkv.Transaction, account: str, amount: int = 1) -> int:
    assert_type(tx.range(("cart",)), list[zkv.Entry[tuple[Any, ...]]])
    return assert_type(tx.incr(account, amount), int)


def results_follow_from_arguments(kv: zkv.Client, read: zkv.ReadMode, ack: zkv.AckLevel, untyped: Any) -> None:
    assert_type(kv.get("n", read=read), Any)
    assert_type(kv.put("n", 1, ack=ack), zkv.PutResult)
    assert_type(kv.put("n", 1, if_absent=True), zkv.PutResult | None)
    assert_type(kv.delete("n"), zkv.DeleteResult)
    assert_type(kv.incr("n", ttl_s=60), int)
    assert_type(kv.incr("n", 0.5), float)
    assert_type(kv.incr("n", if_present=True), int | None)
    assert_type(kv.update("n", Order), Order)
    assert_type(kv.mput({"n": 1}), list[zkv.PutResult])
    assert_type(kv.mdelete(["n"], return_exceptions=True), list[zkv.DeleteResult | zkv.ZkvError])
    assert_type(kv.keys(), list[str])
    assert_type(kv.keys(b"user:"), list[bytes])
    assert_type(kv.keys(("cart",)), list[tuple[Any, ...]])
    assert_type(kv.keys_page("user:"), tuple[list[str], int])
    assert_type(kv.watch(b"user:").poll(), zkv.Event[bytes])
    assert_type([entry.key for entry in kv.scan("user:")], list[str])
    assert_type(kv.transact(pay, "ada", amount=5), int)
    assert_type(kv.transact(pay, "ada"), int)
    assert_type(kv.transact(pay, "ada", untyped, timeout_s=1), int)
    assert_type(kv.transact(pay, "ada", amount=5, timeout_s=1), int)
    assert_type(kv.transact(lambda tx: tx.incr("n")), int)
    assert_type(kv.transact(lambda tx, key: tx.append(key, "a"), "n"), int)
    kv.transact(lambda tx, key="n": tx.append(key, "a"))
    assert_type(kv.transact(lambda tx: tx.incr("n"), timeout_s=1), int)
    assert_type(kv.pipeline().incr("n").result(), int)
    assert_type(kv.pipeline().put("n", 1).result(), zkv.PutResult)
    assert_type(kv.pipeline().hash("user").incr("logins").result(), int)
    assert kv.deque("recent").append(1) < kv.lock("leader").token


def values_are_any_by_default(kv: zkv.Client) -> None:
    assert_type((kv.queue("jobs").take()).value, Any)
    assert_type(kv.hash("user").get("name"), Any)
    assert_type(kv.hash("user").pop("name", None), Any)
    assert_type(kv.deque("recent").pop(), Any)
    assert_type(kv.set("tags").pop(), Any)


def values_have_the_declared_type(kv: zkv.Client) -> None:
    jobs: WorkQueue[Order] = kv.queue("jobs")
    with jobs.take() as job:
        assert_type(job.value, Order)
    assert_type(jobs.dead(), list[Job[Order]])
    assert_type(jobs.get("id"), zkv.JobStatus[Order] | None)
    stream: zkv.Stream[Order] = kv.stream("orders")
    assert_type((stream.read())[0].value, Order)
    assert_type((stream.follow().poll()).value, Order)
    assert_type(stream.group("billing").take(), Job[Order])
    carts: zkv.Hash[str, Order] = kv.hash("carts")
    assert_type(carts.get("ada"), Order | None)
    assert_type(carts.get("ada", Order(0)), Order)
    assert_type(carts.pop("ada"), Order)
    assert_type(carts.copy(), dict[str, Order])
    recent: zkv.Deque[Order] = kv.deque("recent")
    assert_type(recent.popleft(), Order)
    assert_type(recent.get(0), Order)
    assert_type(recent[:2], list[Order])
    tags: zkv.Set[str] = kv.set("tags")
    assert_type(list(tags), list[str])
    scores: zkv.SortedSet[str] = kv.sorted_set("scores")
    scores.update({"ada": 1})
    assert_type((scores.top(1))[0][0], str)
    limits: zkv.Mirror[int] = kv.mirror("limit:")
    assert_type(limits["ada"], int)


def cached_methods_are_bound(kv: zkv.Client) -> None:
    class Shop:
        @kv.cached(ttl_s=60)
        def price(self, item: str) -> int:
            return len(item)

    shop = Shop()
    assert_type(shop.price("lamp"), int)
    shop.price.forget(shop, "lamp")


async def async_pay(tx: zkv.AsyncTransaction, account: str, amount: int = 1) -> int:
    assert_type(await tx.range(("cart",)), list[zkv.Entry[tuple[Any, ...]]])
    return assert_type(await tx.incr(account, amount), int)


async def async_results_follow_from_arguments(
    kv: zkv.AsyncClient, read: zkv.ReadMode, ack: zkv.AckLevel, untyped: Any
) -> None:
    assert_type(await kv.get("n", read=read), Any)
    assert_type(await kv.put("n", 1, ack=ack), zkv.PutResult)
    assert_type(await kv.put("n", 1, if_absent=True), zkv.PutResult | None)
    assert_type(await kv.delete("n"), zkv.DeleteResult)
    assert_type(await kv.incr("n", ttl_s=60), int)
    assert_type(await kv.incr("n", 0.5), float)
    assert_type(await kv.incr("n", if_present=True), int | None)
    assert_type(await kv.update("n", Order), Order)
    assert_type(await kv.mput({"n": 1}), list[zkv.PutResult])
    assert_type(await kv.mdelete(["n"], return_exceptions=True), list[zkv.DeleteResult | zkv.ZkvError])
    assert_type(await kv.keys(), list[str])
    assert_type(await kv.keys(b"user:"), list[bytes])
    assert_type(await kv.keys(("cart",)), list[tuple[Any, ...]])
    assert_type(await kv.keys_page("user:"), tuple[list[str], int])
    assert_type(await kv.watch(b"user:").poll(), zkv.Event[bytes])
    assert_type([entry.key async for entry in kv.scan("user:")], list[str])
    assert_type(await kv.transact(async_pay, "ada", amount=5), int)
    assert_type(await kv.transact(async_pay, "ada"), int)
    assert_type(await kv.transact(async_pay, "ada", untyped, timeout_s=1), int)
    assert_type(await kv.transact(async_pay, "ada", amount=5, timeout_s=1), int)
    assert_type(await kv.transact(lambda tx: tx.incr("n")), int)
    assert_type(await kv.transact(lambda tx, key: tx.append(key, "a"), "n"), int)
    await kv.transact(lambda tx, key="n": tx.append(key, "a"))
    assert_type(await kv.transact(lambda tx: tx.incr("n"), timeout_s=1), int)
    assert_type(kv.pipeline().incr("n").result(), int)
    assert_type(kv.pipeline().put("n", 1).result(), zkv.PutResult)
    assert_type(kv.pipeline().hash("user").incr("logins").result(), int)
    assert await kv.deque("recent").append(1) < kv.lock("leader").token


async def async_values_are_any_by_default(kv: zkv.AsyncClient) -> None:
    assert_type((await kv.queue("jobs").take()).value, Any)
    assert_type(await kv.hash("user").get("name"), Any)
    assert_type(await kv.hash("user").pop("name", None), Any)
    assert_type(await kv.deque("recent").pop(), Any)
    assert_type(await kv.set("tags").pop(), Any)


async def async_values_have_the_declared_type(kv: zkv.AsyncClient) -> None:
    jobs: AsyncWorkQueue[Order] = kv.queue("jobs")
    async with await jobs.take() as job:
        assert_type(job.value, Order)
    assert_type(await jobs.dead(), list[Job[Order]])
    assert_type(await jobs.get("id"), zkv.JobStatus[Order] | None)
    stream: zkv.AsyncStream[Order] = kv.stream("orders")
    assert_type((await stream.read())[0].value, Order)
    assert_type((await stream.follow().poll()).value, Order)
    assert_type(await stream.group("billing").take(), Job[Order])
    carts: zkv.AsyncHash[str, Order] = kv.hash("carts")
    assert_type(await carts.get("ada"), Order | None)
    assert_type(await carts.get("ada", Order(0)), Order)
    assert_type(await carts.pop("ada"), Order)
    assert_type(await carts.copy(), dict[str, Order])
    recent: zkv.AsyncDeque[Order] = kv.deque("recent")
    assert_type(await recent.popleft(), Order)
    assert_type(await recent.get(0), Order)
    assert_type(await recent[:2], list[Order])
    tags: zkv.AsyncSet[str] = kv.set("tags")
    assert_type([tag async for tag in tags], list[str])
    scores: zkv.AsyncSortedSet[str] = kv.sorted_set("scores")
    await scores.update({"ada": 1})
    assert_type((await scores.top(1))[0][0], str)
    limits: zkv.AsyncMirror[int] = kv.mirror("limit:")
    assert_type(limits["ada"], int)


async def async_cached_methods_are_bound(kv: zkv.AsyncClient) -> None:
    class Shop:
        @kv.cached(ttl_s=60)
        async def price(self, item: str) -> int:
            return len(item)

    shop = Shop()
    assert_type(await shop.price("lamp"), int)
    await shop.price.forget(shop, "lamp")
