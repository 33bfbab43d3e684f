"""A lock has one holder at a time, and is not left behind, although replies are late or lost."""

import asyncio

import pytest

from tests.scenario.recipes.interference import intercepted, lose_reply, on_one_node
from zkv import TimedOut, Unavailable
from zkv.core.operations import DELETE_IF_VERSION, PUT_IF_VERSION


@on_one_node
async def test_lease_counts_from_the_request_if_its_reply_is_late(part):
    lock = part.kv.lock("report", ttl_s=0.2)
    for write in (lock.acquire, lock.renew):
        with intercepted(part.kv, PUT_IF_VERSION, after=lambda: asyncio.sleep(0.25)):
            await write()
        assert not lock.held


@on_one_node
async def test_renewal_with_a_shorter_ttl_shortens_the_lease_without_a_reply(part):
    lock = part.kv.lock("report", ttl_s=60)
    await lock.acquire()
    lock.ttl_s = 0.1
    with intercepted(part.kv, PUT_IF_VERSION, after=lose_reply), pytest.raises(TimedOut):
        await lock.renew()
    await part.kv.lock("report").acquire(timeout_s=2)
    assert not lock.held


@on_one_node
async def test_acquire_recognizes_its_own_write_after_a_lost_reply(part):
    lock = part.kv.lock("report", ttl_s=60)
    with intercepted(part.kv, PUT_IF_VERSION, after=lose_reply):
        await lock.acquire()
    assert lock.held


@on_one_node
async def test_release_frees_the_lock_after_a_renewal_without_a_reply(part):
    async with part.kv.lock("report", ttl_s=60) as lock:
        with intercepted(part.kv, PUT_IF_VERSION, after=lose_reply), pytest.raises(TimedOut):
            await lock.renew()
    assert await part.kv.lock("report").acquire(timeout_s=0)


@on_one_node
async def test_repeated_release_leaves_the_next_holder_alone(part):
    first, second = (part.kv.lock("report", ttl_s=60) for _ in range(2))

    async def hand_over_and_disconnect():
        await second.acquire(timeout_s=0)
        raise Unavailable("the connection was closed", outcome_unknown=True)

    await first.acquire()
    with intercepted(part.kv, DELETE_IF_VERSION, after=hand_over_and_disconnect):
        await first.release()
    await second.renew()
    assert (first.held, second.held) == (False, True)


@on_one_node
async def test_cancelled_acquire_leaves_another_holder_alone(part):
    holder = part.kv.lock("report", ttl_s=60)

    async def overtake_and_cancel():
        await holder.acquire(timeout_s=0)
        task.cancel()

    with intercepted(part.kv, PUT_IF_VERSION, before=overtake_and_cancel):
        task = asyncio.create_task(part.kv.lock("report").acquire())
        await asyncio.wait([task])
    await holder.renew()
    assert task.cancelled()
