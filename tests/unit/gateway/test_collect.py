"""A large command lets the other connections run."""

import asyncio

import pytest

from zkv.gateway.execution.pacing import PORTION_ITEMS, collect


@pytest.mark.parametrize("count", [0, 1, PORTION_ITEMS, 2 * PORTION_ITEMS + 1])
def test_collect_computes_one_portion_in_each_turn_of_the_loop(count):
    async def turn_of_each_item():
        turn = 0
        task = asyncio.create_task(collect(turn for _ in range(count)))  # noqa: RUF006 - it is awaited
        while not task.done():
            await asyncio.sleep(0)
            turn += 1
        return await task

    assert asyncio.run(turn_of_each_item()) == [number // PORTION_ITEMS for number in range(count)]
