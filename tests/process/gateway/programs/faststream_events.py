"""Publish events to FastStream's subscribers of streams, with and without a consumer group."""

import asyncio
import os

from faststream.redis import RedisBroker, StreamSub
from redis.asyncio import Redis

URL = os.environ["REDIS_URL"]
WAIT_S = 60
# Without a group, FastStream misses a message that arrives between two of its first reads, on Redis too.
ONE_LONG_READ_MS = WAIT_S * 1000


def new_broker():
    return RedisBroker(URL, socket_timeout=2 * WAIT_S)


async def subscriber_gets_every_message_from_its_start(stream):
    broker, received = new_broker(), asyncio.Queue()

    @broker.subscriber(stream=StreamSub(stream, polling_interval=ONE_LONG_READ_MS))
    async def record(number: int):
        received.put_nowait(number)

    async with broker:
        await broker.start()
        for number in range(3):
            await broker.publish(number, stream=stream)
        assert [await received.get() for _ in range(3)] == [0, 1, 2]


async def groups_share_orders_and_leave_a_failed_one_pending(redis):
    broker, billed, audited = new_broker(), asyncio.Queue(), asyncio.Queue()
    busy, all_are_busy = set(), asyncio.Event()

    def add_consumer(name):
        @broker.subscriber(stream=StreamSub("orders", group="billing", consumer=name, max_records=1))
        async def bill(order: int):
            busy.add(name)
            if len(busy) == 3:
                all_are_busy.set()
            await all_are_busy.wait()
            billed.put_nowait(order)
            if order == 7:
                raise ValueError("the card was declined")

    for name in ("ann", "bob", "eve"):
        add_consumer(name)

    @broker.subscriber(stream=StreamSub("orders", group="audit", consumer="auditor", batch=True))
    async def audit(orders: list[int]):
        for order in orders:
            audited.put_nowait(order)

    async with broker:
        await broker.start()
        ids = [await broker.publish(order, stream="orders") for order in range(20)]
        assert sorted([await billed.get() for _ in ids]) == list(range(20))
        assert [await audited.get() for _ in ids] == list(range(20))
        await wait_for_pending(redis, audit=0, billing=1)
    assert billed.empty()
    (failed,) = await redis.xpending_range("orders", "billing", "-", "+", 10)
    assert (failed["message_id"], failed["times_delivered"]) == (ids[7], 1)


async def another_consumer_claims_the_failed_order(redis):
    broker, claimed = new_broker(), asyncio.Queue()

    @broker.subscriber(stream=StreamSub("orders", group="billing", consumer="rescuer", min_idle_time=1))
    async def bill_again(order: int):
        claimed.put_nowait(order)

    async with broker:
        await broker.start()
        assert await claimed.get() == 7
        await wait_for_pending(redis, audit=0, billing=0)


async def wait_for_pending(redis, **expected):
    while {group["name"].decode(): group["pending"] for group in await redis.xinfo_groups("orders")} != expected:
        await asyncio.sleep(0.05)


async def main():
    async with asyncio.timeout(WAIT_S), Redis.from_url(URL, socket_timeout=WAIT_S) as redis:
        await redis.xadd("old", {"before": "the subscriber"})
        for stream in ("new", "old"):
            await subscriber_gets_every_message_from_its_start(stream)
        await groups_share_orders_and_leave_a_failed_one_pending(redis)
        await another_consumer_claims_the_failed_order(redis)
        assert [group["lag"] for group in await redis.xinfo_groups("orders")] == [0, 0]


if __name__ == "__main__":
    asyncio.run(main())
