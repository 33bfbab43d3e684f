"""Typical mistakes, which mypy and pyright must reject. Both report a `type: ignore` on a line that they accept."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

import zkv
from tests.project.annotated_program import Order, async_pay, pay


def wrong_calls(kv: zkv.Client) -> None:
    zkv.Client(read="replica")  # type: ignore[arg-type]
    kv.get("n", read="cache")  # type: ignore[arg-type]
    kv.put("n", 1, ack="none")  # type: ignore[call-overload]
    kv.put("n", 1, ttl=60)  # type: ignore[call-overload]
    kv.pipeline(ack="one")  # type: ignore[arg-type]
    kv.incr("n", "1")  # type: ignore[call-overload]
    (kv.incr("n")).upper()  # type: ignore[attr-defined]
    abs(kv.incr("n", if_present=True))  # type: ignore[arg-type]
    (kv.keys("user:"))[0].decode()  # type: ignore[attr-defined]
    kv.transact(pay)  # type: ignore
    kv.transact(pay, 5, "ada")  # type: ignore
    kv.transact(pay, "ada", amuont=5)  # type: ignore
    kv.transact(pay, "ada", "5", timeout_s=1)  # type: ignore
    len(kv.transact(pay, "ada"))  # type: ignore


def wrong_values(kv: zkv.Client, outbox: zkv.TransactionQueue[Order]) -> None:
    jobs: zkv.WorkQueue[Order] = kv.queue("jobs")
    jobs.put({"total": 5})  # type: ignore[arg-type]
    jobs.done(jobs.take(timeout_s=1))  # type: ignore[arg-type]
    abs((jobs.take()).value.totl)  # type: ignore[attr-defined]
    outbox.put(5)  # type: ignore[arg-type]
    stream: zkv.Stream[Order] = kv.stream("orders")
    stream.add("lamp")  # type: ignore[arg-type]
    carts: zkv.Hash[str, Order] = kv.hash("carts")
    carts.put(7, Order(5))  # type: ignore[arg-type]
    abs((carts.get("ada")).total)  # type: ignore[union-attr]
    recent: zkv.Deque[Order] = kv.deque("recent")
    recent.append([Order(5)])  # type: ignore[arg-type]
    tags: zkv.Set[str] = kv.set("tags")
    tags.add(7)  # type: ignore[arg-type]
    scores: zkv.SortedSet[str] = kv.sorted_set("scores")
    scores.incr(7)  # type: ignore[arg-type]


async def async_wrong_calls(kv: zkv.AsyncClient) -> None:
    zkv.AsyncClient(read="replica")  # type: ignore[arg-type]
    await kv.get("n", read="cache")  # type: ignore[arg-type]
    await kv.put("n", 1, ack="none")  # type: ignore[call-overload]
    await kv.put("n", 1, ttl=60)  # type: ignore[call-overload]
    kv.pipeline(ack="one")  # type: ignore[arg-type]
    await kv.incr("n", "1")  # type: ignore[call-overload]
    (await kv.incr("n")).upper()  # type: ignore[attr-defined]
    abs(await kv.incr("n", if_present=True))  # type: ignore[arg-type]
    (await kv.keys("user:"))[0].decode()  # type: ignore[attr-defined]
    await kv.transact(async_pay)  # type: ignore
    await kv.transact(async_pay, 5, "ada")  # type: ignore
    await kv.transact(async_pay, "ada", amuont=5)  # type: ignore
    await kv.transact(async_pay, "ada", "5", timeout_s=1)  # type: ignore
    len(await kv.transact(async_pay, "ada"))  # type: ignore


async def async_wrong_values(kv: zkv.AsyncClient, outbox: zkv.AsyncTransactionQueue[Order]) -> None:
    jobs: zkv.AsyncWorkQueue[Order] = kv.queue("jobs")
    await jobs.put({"total": 5})  # type: ignore[arg-type]
    await jobs.done(await jobs.take(timeout_s=1))  # type: ignore[arg-type]
    abs((await jobs.take()).value.totl)  # type: ignore[attr-defined]
    await outbox.put(5)  # type: ignore[arg-type]
    stream: zkv.AsyncStream[Order] = kv.stream("orders")
    await stream.add("lamp")  # type: ignore[arg-type]
    carts: zkv.AsyncHash[str, Order] = kv.hash("carts")
    await carts.put(7, Order(5))  # type: ignore[arg-type]
    abs((await carts.get("ada")).total)  # type: ignore[union-attr]
    recent: zkv.AsyncDeque[Order] = kv.deque("recent")
    await recent.append([Order(5)])  # type: ignore[arg-type]
    tags: zkv.AsyncSet[str] = kv.set("tags")
    await tags.add(7)  # type: ignore[arg-type]
    scores: zkv.AsyncSortedSet[str] = kv.sorted_set("scores")
    await scores.incr(7)  # type: ignore[arg-type]


async def wrong_client(kv: zkv.Client, async_kv: zkv.AsyncClient) -> None:
    async_kv.put("n", 1)  # type: ignore[unused-coroutine]
    await kv.incr("n")  # type: ignore[misc]
    kv.transact(async_pay, "ada").close()  # type: ignore
    await async_kv.transact(pay, "ada")  # type: ignore
    async_kv.cached(ttl_s=60)(pay)  # type: ignore[arg-type]
