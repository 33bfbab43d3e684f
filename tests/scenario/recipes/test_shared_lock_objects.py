"""Tasks that share a lock object exclude each other, and only a handover lets one release the lock of another."""

import asyncio
from contextlib import suppress

import pytest

from tests.scenario.recipes.interference import intercepted, lose_reply, on_one_node
from zkv import LockLost, TimedOut, UsageError
from zkv.core.operations import DELETE_IF_VERSION, PUT_IF_VERSION


async def in_another_task(method, *arguments):
    async def call():
        return await method(*arguments)

    return await asyncio.create_task(call())


async def assert_excluded(lock):
    assert (lock.held, lock.token) == (False, None)
    for method in (lock.renew, lock.release):
        with pytest.raises(UsageError):
            await method()


@on_one_node
async def test_tasks_take_turns_under_wait_for_even_if_the_lock_expires(part):
    async def work(lock, number):
        await asyncio.wait_for(lock.acquire(10), 10)
        events.append(number)
        await asyncio.sleep(0.1)
        events.append(number)
        await asyncio.wait_for(lock.release(), 10)

    for ttl_s in (60, 0.01):
        lock, events = part.kv.lock("report", ttl_s), []
        await asyncio.gather(*(work(lock, number) for number in range(4)))
        assert events[::2] == events[1::2]


@on_one_node
async def test_task_that_has_given_up_cannot_free_the_lock(part):
    lock = part.kv.lock("report", 60)
    token = await lock.acquire()

    async def give_up(attempt):
        with pytest.raises((TimedOut, TimeoutError)):
            await attempt()
        await assert_excluded(lock)

    await in_another_task(give_up, lambda: lock.acquire(0.1))
    await in_another_task(give_up, lambda: asyncio.wait_for(lock.acquire(), 0.1))
    await in_another_task(give_up, lambda: asyncio.wait_for(lock.acquire(), 0))
    assert (lock.held, lock.token) == (True, token)
    await lock.renew()


@on_one_node
async def test_task_that_handles_the_failure_of_its_subtask_cannot_free_the_lock(part):
    lock = part.kv.lock("report", 60)
    await in_another_task(lock.acquire)
    for acquire_s, wait_s in ((0.1, 5), (5, 0.1)):
        with suppress(TimedOut, TimeoutError):
            try:
                await asyncio.wait_for(in_another_task(lock.acquire, acquire_s), wait_s)
            finally:
                with pytest.raises(UsageError):
                    await lock.release()
    with pytest.raises(TimedOut):
        await part.kv.lock("report").acquire(0)


@on_one_node
async def test_later_lock_is_safe_from_a_slow_cleanup_but_can_be_handed_over(part):
    lock, foreign = (part.kv.lock("report", 60) for _ in range(2))
    await foreign.acquire()
    try:
        await lock.acquire(0)
    except TimedOut:
        await foreign.release()
        token = await in_another_task(lock.acquire)
        await assert_excluded(lock)
    await assert_excluded(lock)
    lock.token = token
    assert lock.held
    await lock.renew()
    await lock.release()
    await foreign.acquire(0)


@on_one_node
async def test_token_hands_the_lock_to_a_task_that_has_failed(part):
    lock = part.kv.lock("report", 60)
    token = await in_another_task(lock.acquire)
    with pytest.raises(TimedOut):
        await lock.acquire(0)
    lock.token = token
    assert lock.held
    await lock.release()


@on_one_node
async def test_stale_token_does_not_hand_the_lock_over(part):
    lock = part.kv.lock("report", 60)
    async with lock:
        stale = lock.token
    await in_another_task(lock.acquire)
    with pytest.raises(LockLost):
        lock.token = stale
    await assert_excluded(lock)


@on_one_node
async def test_retry_of_a_subtask_in_the_handler_holds_the_lock(part):
    lock = part.kv.lock("report", 0.5)
    await in_another_task(lock.acquire)
    try:
        await in_another_task(lock.acquire, 0)
    except TimedOut:
        assert await in_another_task(lock.acquire, 2) == lock.token
    else:
        pytest.fail("the lock had two holders")


@on_one_node
async def test_expired_lock_stays_with_a_task_that_was_handed_it_or_an_open_block(part):
    handed, entered = part.kv.lock("handed", 0.1), part.kv.lock("entered", 0.1)
    handed.token = await in_another_task(handed.acquire)
    await in_another_task(entered.__aenter__)
    await asyncio.sleep(0.2)
    for lock in (handed, entered):
        with pytest.raises(TimedOut):
            await in_another_task(lock.acquire, 0.5)


@on_one_node
async def test_subtask_of_the_holder_sees_and_renews_the_lock_but_cannot_release_it(part):
    async def help_out():
        assert (lock.held, lock.token) == (True, token)
        await lock.renew()
        with pytest.raises(UsageError, match=r"lock\.token"):
            await lock.release()

    lock = part.kv.lock("report", 60)
    token = await lock.acquire()
    await in_another_task(help_out)
    await lock.release()


@on_one_node
async def test_holder_learns_of_a_loss_that_its_subtask_has_found(part):
    lock = part.kv.lock("report", 0.1)
    await lock.acquire()
    await part.kv.lock("report").acquire(2)
    with pytest.raises(LockLost):
        await in_another_task(lock.renew)
    with pytest.raises(LockLost):
        await lock.release()


@on_one_node
async def test_holder_can_start_a_task_that_waits_for_its_lock(part):
    lock = part.kv.lock("report", 60)
    token = await lock.acquire()
    waiter = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0.01)
    await lock.release()
    assert await waiter == lock.token > token
    await lock.release()


@on_one_node
async def test_holder_that_has_seen_its_lock_expire_no_longer_blocks_the_object(part):
    lock = part.kv.lock("report", 0.1)
    await lock.acquire()
    with pytest.raises(TimedOut):
        await in_another_task(lock.acquire, 0.5)
    assert not lock.held
    await in_another_task(lock.acquire)
    with pytest.raises(LockLost):
        await lock.release()
    await assert_excluded(lock)


@on_one_node
async def test_failed_release_does_not_block_the_object_for_ever(part):
    lock = part.kv.lock("report", 0.5)
    token = await lock.acquire()
    with intercepted(part.kv, DELETE_IF_VERSION, after=lose_reply), pytest.raises(TimedOut):
        await lock.release()
    assert await in_another_task(lock.acquire, 2) > token


@on_one_node
async def test_object_takes_over_the_lock_that_a_cancelled_call_could_not_release(part):
    lock = part.kv.lock("report", 60)
    with (
        intercepted(part.kv, PUT_IF_VERSION, after=lambda: asyncio.sleep(1)),
        intercepted(part.kv, DELETE_IF_VERSION, before=lose_reply),
        pytest.raises(TimeoutError),
    ):
        await asyncio.wait_for(lock.acquire(), 0.5)
    with pytest.raises(TimedOut):
        await part.kv.lock("report").acquire(0)
    assert await lock.acquire(0)


async def hold_until(lock, is_done, *, in_block):
    if in_block:
        async with lock:
            await is_done.wait()
    else:
        await lock.acquire()
        await is_done.wait()
        await lock.release()


async def release_once(lock):
    await asyncio.wait_for(lock.release(), 5)


async def end_block(lock):
    await lock.__aexit__(None, None, None)


async def cancel_release(lock):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(lock.release(), 1e-5)


@pytest.mark.parametrize("release", [release_once, end_block, cancel_release])
@pytest.mark.parametrize("has_waited", [True, False])
@pytest.mark.parametrize("in_block", [True, False])
@on_one_node
async def test_second_release_leaves_the_next_holder_alone(part, release, has_waited, in_block):
    lock, is_done = part.kv.lock("report", 60), asyncio.Event()
    await lock.acquire()
    if not has_waited:
        await release(lock)
    holder = asyncio.create_task(hold_until(lock, is_done, in_block=in_block))
    if has_waited:
        await asyncio.sleep(0.01)
        await release(lock)
    await asyncio.sleep(0.2)
    for _ in range(2):
        await assert_excluded(lock)
    with pytest.raises(TimedOut):
        await part.kv.lock("report").acquire(0)
    is_done.set()
    await holder


@on_one_node
async def test_holder_that_has_handed_the_lock_over_cannot_release_it(part):
    async def receive():
        lock.token = token

    lock = part.kv.lock("report", 60)
    token = await lock.acquire()
    await in_another_task(receive)
    await assert_excluded(lock)


@on_one_node
async def test_former_holder_can_end_a_block_that_a_task_has_entered_for_it(part):
    lock = part.kv.lock("report", 60)
    async with lock:
        pass
    await in_another_task(lock.__aenter__)
    await assert_excluded(lock)
    await end_block(lock)
    assert await part.kv.lock("report").acquire(0)


@on_one_node
async def test_task_releases_every_lock_that_others_hand_to_it(part):
    lock, handed = part.kv.lock("report", 60), asyncio.Queue()

    async def produce():
        for _ in range(3):
            handed.put_nowait(await lock.acquire(5))
            await handed.join()

    producers = asyncio.gather(produce(), produce())
    for _ in range(6):
        lock.token = await handed.get()
        assert lock.held
        await lock.release()
        handed.task_done()
    await producers
