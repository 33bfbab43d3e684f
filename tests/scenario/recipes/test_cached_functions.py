"""One caller computes the result of a cached function, and no result survives a concurrent `forget`."""

import asyncio
from itertools import count

from tests.scenario.recipes.interference import intercepted, on_one_node
from zkv.core.operations import DELETE, GET, PUT


def cached_counter(kv, *, work_s=0.0, ttl_s=60, stale_s=0):
    """Return a cached function whose result is the number of its computation."""
    numbers = count(1)

    @kv.cached(ttl_s=ttl_s, stale_s=stale_s, name="counter")
    async def counter():
        number = next(numbers)
        await asyncio.sleep(work_s)
        return number

    return counter


@on_one_node
async def test_result_is_removed_if_forget_comes_just_before_its_write(part):
    counter = cached_counter(part.kv)
    with intercepted(part.kv, PUT, before=counter.forget):
        assert await counter() == 1
    assert await counter() == 2


@on_one_node
async def test_computation_that_ends_in_the_middle_of_forget_leaves_no_result(part):
    counter = cached_counter(part.kv, work_s=0.2)
    computation = asyncio.create_task(counter())
    await asyncio.sleep(0.1)
    with intercepted(part.kv, DELETE, after=lambda: computation):
        await counter.forget()
    assert await counter() == 2


@on_one_node
async def test_result_that_is_stored_between_a_miss_and_its_claim_is_not_computed_again(part):
    counter = cached_counter(part.kv)
    with intercepted(part.kv, GET, after=counter):
        assert await counter() == 1


@on_one_node
async def test_stale_result_is_served_while_one_caller_replaces_it(part):
    counter = cached_counter(part.kv, work_s=0.05, ttl_s=0.2, stale_s=60)
    await counter()
    await asyncio.sleep(0.3)
    assert sorted(await asyncio.gather(counter(), counter(), counter())) == [1, 1, 2]
    assert await counter() == 2
