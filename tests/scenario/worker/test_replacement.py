"""A failure does not outlive its job, and many failures do not starve the good jobs."""

import asyncio
import itertools

import pytest

from tests.scenario.worker.test_supervisor import FAILURE, kill_after_job, on_cluster, put, status
from zkv.client.recipes.queues.job import JobSource
from zkv.worker import process
from zkv.worker.failures import time_limit_cause
from zkv.worker.floods import FREE_REPLACEMENTS, TIME_SHARE, ReplacementBudget
from zkv.worker.loading import ImportFailed
from zkv.worker.starting import STARTS

INHERITED = b"KeyError\0the transaction is aborted\0"
"""Only its message differs from that of `FAILURE`."""
all_kinds = pytest.mark.parametrize(("is_async", "concurrency"), [(False, 1), (False, 3), (True, 1), (True, 8)])


async def serve(worker, cause_for):
    """Answer all calls until the burst ends, and return them."""
    calls = []

    async def answer():
        while True:
            calls.append(call := await worker.calls.get())
            await asyncio.sleep(0.001)
            call.finish(cause_for(call))

    answering = asyncio.create_task(answer())
    await asyncio.wait_for(worker.ended, 30)
    answering.cancel()
    return calls


async def dead(part):
    return sorted(job.value for job in await part.kv.queue("jobs").dead())


@all_kinds
@on_cluster
async def test_child_is_replaced_after_a_failure_even_if_no_job_follows(part, start_worker, is_async, concurrency):
    await put(part, "a")
    worker = start_worker(part, is_async=is_async, concurrency=concurrency, tries=1)
    call, before = await worker.next_call(), len(worker.alive)
    call.finish(FAILURE)
    await asyncio.sleep(0.1)
    assert (call.child in worker.alive, len(worker.alive)) == (False, before)


@all_kinds
@on_cluster
async def test_dead_letter_needs_one_child_and_repeats_only_a_shared_job(part, start_worker, is_async, concurrency):
    await part.kv.queue("jobs").put_many(range(31))
    worker = start_worker(part, is_async=is_async, concurrency=concurrency, tries=1, burst=True)
    worker.import_s = 0.05
    calls = await serve(worker, lambda call: FAILURE * (call.job.value < 30))
    is_shared = is_async and concurrency > 1
    assert await dead(part) == list(range(30))
    assert len({call.child for call in calls}) <= 31 + FREE_REPLACEMENTS * is_shared
    assert len(calls) <= 31 + 30 * is_shared


@all_kinds
@pytest.mark.parametrize(("stream", "tries"), [(None, 1), ("orders", 3)])
@on_cluster
async def test_jobs_that_spoil_their_child_fail_no_other_with_the_same_error(
    part, start_worker, is_async, concurrency, stream, tries
):
    def cause_for(call):
        if call.job.value % 3 == 0:
            spoilt.add(call.child)
        return FAILURE * (call.child in spoilt)

    spoilt = set()
    for value in range(30):
        await (part.kv.stream(stream).add(value) if stream else part.kv.queue("jobs").put(value))
    options = {"sources": (JobSource("jobs", stream),), "from_start": bool(stream), "tries": tries, "burst": True}
    worker = start_worker(part, is_async=is_async, concurrency=concurrency, **options)
    worker.import_s = 0.05
    await serve(worker, cause_for)
    jobs = part.kv.stream(stream).group("jobs") if stream else part.kv.queue("jobs")
    assert sorted(job.value for job in await jobs.dead()) == list(range(0, 30, 3))


@pytest.mark.parametrize("cause", [FAILURE, time_limit_cause(1, []), None], ids=["exception", "time limit", "crash"])
@on_cluster
async def test_last_attempt_runs_again_if_it_fails_before_the_neighbour_that_is_to_blame(part, start_worker, cause):
    await put(part, "good", "bad")
    worker = start_worker(part, is_async=True, concurrency=2, tries=1)
    good, bad = await worker.next_call(), await worker.next_call()
    if cause is None:
        await kill_after_job(bad)
    else:
        good.finish(cause)
        bad.finish()
    again = await worker.next_call()
    again.finish()
    await worker.stop()
    assert (again.job.id, again.job.tries, await status(part, "good")) == ("good", 1, None)
    assert again.child is not good.child


@on_cluster
async def test_job_with_more_attempts_from_another_worker_starts_in_a_clean_child(part, start_worker):
    jobs = part.kv.queue("jobs", tries=None)
    await put(part, "old")
    for _ in range(4):
        await jobs.release(await jobs.take())
    held = await jobs.take()
    await jobs.put_many(range(2 * FREE_REPLACEMENTS))
    worker = start_worker(part, tries=3, backoff_s=600)
    worker.import_s = 0.2
    failed_in = set()
    while (call := await worker.next_call()).child not in failed_in:  # until a replacement has been postponed
        failed_in.add(call.child)
        call.finish(FAILURE)
    await jobs.done(*await jobs.take_many(100, timeout_s=0))
    await jobs.release(held)
    call.finish()
    old = await worker.next_call()
    assert (old.job.id, old.child in failed_in) == ("old", False)


@on_cluster
async def test_failure_after_an_installation_runs_again_in_a_new_child(part, start_worker, monkeypatch):
    await put(part, "a")
    worker = start_worker(part, concurrency=2, tries=1)
    call = await worker.next_call()
    outdated = set(worker.alive)
    monkeypatch.setattr(process, "installation", lambda: None)
    while call.child in outdated:
        call.finish(b"ImportError\0zkv was upgraded\0")
        call = await worker.next_call()
    call.finish()
    await worker.stop()
    assert (call.job.tries, await status(part, "a")) == (1, None)


async def fail_beside_a_long_job(part, start_worker, cause=FAILURE, tries=1):
    await put(part, "long", "bad")
    worker = start_worker(part, is_async=True, concurrency=4, tries=tries, backoff_s=600)
    long, bad = await worker.next_call(), await worker.next_call()
    bad.finish(cause)
    await put(part, "later")
    return worker, long


@on_cluster
async def test_shared_child_is_drained_and_exits_before_its_successor_starts(part, start_worker):
    worker, long = await fail_beside_a_long_job(part, start_worker, tries=2)
    await asyncio.sleep(0.5)
    assert (worker.calls.empty(), worker.alive) == (True, {long.child})
    long.finish()
    assert {(await worker.next_call()).child} == worker.alive != {long.child}


@on_cluster
async def test_long_job_postpones_the_replacement_until_later_jobs_suffer(part, start_worker):
    worker, long = await fail_beside_a_long_job(part, start_worker, tries=2)
    (await worker.next_call()).finish(INHERITED)
    await put(part, "third")
    third = await worker.next_call()
    third.finish(INHERITED)
    again = await worker.next_call()
    again.finish()
    await put(part, "last")
    assert third.child is long.child is not again.child is (await worker.next_call()).child
    long.finish()
    await asyncio.sleep(0.1)
    assert (await status(part, "third"), worker.alive) == (None, {again.child})


@on_cluster
async def test_jobs_continue_beside_a_long_one_if_no_second_child_can_start(part, start_worker):
    worker, long = await fail_beside_a_long_job(part, start_worker)
    worker.import_errors.append(ImportFailed("Address already in use"))
    await put(part, "second", "third", "last")
    for _ in range(3):
        (await worker.next_call()).finish(INHERITED)
    last = await worker.next_call()
    assert (last.job.id, last.child, worker.import_errors) == ("last", long.child, [])
    assert await status(part, "later") == ("delayed", 0, None)


@on_cluster
async def test_stopping_worker_gives_a_job_back_instead_of_running_it_again(part, start_worker):
    worker, long = await fail_beside_a_long_job(part, start_worker)
    worker.send_signal()
    long.finish(INHERITED)
    await asyncio.wait_for(worker.ended, 5)
    assert await status(part, "long") == ("ready", 0, None)


@on_cluster
async def test_failures_that_do_not_recur_need_few_children(part, start_worker):
    await part.kv.queue("jobs").put_many(range(100))
    worker, numbers = start_worker(part, burst=True), itertools.count()
    worker.import_s = 0.2
    calls = await serve(worker, lambda call: FAILURE * (next(numbers) % 4 == 0 and call.job.tries == 1))
    assert len({call.child for call in calls}) <= 2 * FREE_REPLACEMENTS


@on_cluster
async def test_shared_child_gets_no_job_after_a_time_limit(part, start_worker):
    worker, long = await fail_beside_a_long_job(part, start_worker, time_limit_cause(1, []), tries=2)
    assert (await worker.next_call()).child is not long.child
    assert long.child in worker.alive


@all_kinds
@on_cluster
async def test_no_child_gets_more_than_max_jobs(part, start_worker, is_async, concurrency):
    await part.kv.queue("jobs").put_many(range(20))
    worker = start_worker(part, is_async=is_async, concurrency=concurrency, max_jobs=3, burst=True)
    children = [call.child for call in await serve(worker, lambda _: b"")]
    assert (len(children), max(map(children.count, children))) == (20, 3)


@on_cluster
async def test_replacement_waits_for_a_database_that_its_import_needs(part, start_worker):
    await put(part, "a")
    worker = start_worker(part)
    call = await worker.next_call()
    worker.import_errors += [ImportFailed("connection refused")] * 2 * STARTS
    call.finish(INHERITED)
    (await worker.next_call()).finish()
    await worker.stop()
    assert await status(part, "a") is None


def test_budget_allows_some_replacements_at_once_and_then_its_share_of_the_time():
    budget, ends_s = ReplacementBudget(), [0]
    for _ in range(100):
        ends_s.append(max(ends_s[-1], budget.next_s) + 1)
        budget.spend(1, 1, ends_s[-1])
    assert (ends_s[FREE_REPLACEMENTS], ends_s[-1] - ends_s[-2]) == (FREE_REPLACEMENTS, 1 / TIME_SHARE)
