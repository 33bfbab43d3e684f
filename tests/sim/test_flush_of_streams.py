"""A flush does not take the trim of a stream by age for a later write. These tests run in virtual time."""

import asyncio

import pytest

from tests.sim.test_flush import delete, on_three_nodes
from zkv.client.scan import Flush


async def begin(kv):
    """Begin a flush of two streams, each of which loses an entry in each of the next seconds."""
    for number in range(4):
        for name in ("silent", "written"):
            await kv.stream(name, max_age_s=4.5).add(number)
        await asyncio.sleep(1)
    await kv._run((flush := Flush("")).begin(kv))
    return flush


async def write_between_trims(kv):
    await asyncio.sleep(1)
    await kv.stream("written", max_age_s=4.5).add("later")
    await asyncio.sleep(1)
    assert len(await kv.stream("silent").read()) == 2


@pytest.mark.parametrize("is_paged", [False, True])
@on_three_nodes
async def test_stream_that_is_trimmed_before_it_is_listed_is_deleted(part, is_paged):
    flush = await begin(kv := part.kv)
    if is_paged:
        flush.position = dict.fromkeys(range(3), 0)
    await write_between_trims(kv)
    await kv._run(flush.run(kv))
    assert await kv.keys() == ["written"]


@on_three_nodes
async def test_stream_that_is_trimmed_after_it_was_listed_is_deleted(part):
    flush = await begin(kv := part.kv)
    batches = await kv._run(flush.next_batches(kv))
    await write_between_trims(kv)
    await delete(kv, batches)
    assert await kv.keys() == ["written"]
