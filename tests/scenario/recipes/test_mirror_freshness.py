"""A mirror misses no write during its scan, and does not claim to be more recent than it is."""

import asyncio

import pytest

from tests.scenario.recipes.interference import intercepted, on_one_node
from zkv import TimedOut
from zkv.core.operations import SURVEY


@on_one_node
async def test_writes_during_the_scan_replace_what_it_has_read(part):
    async def write():
        await part.kv.put("config:color", "green")
        await part.kv.delete("config:size")

    await part.kv.put("config:color", "red")
    await part.kv.put("config:size", 1)
    with intercepted(part.kv, SURVEY, after=write):
        async with part.kv.mirror("config:") as config:
            assert dict(config) == {"color": "green"}


@on_one_node
async def test_mirror_of_a_silent_node_keeps_its_keys_and_reports_its_age(part):
    put = await part.kv.put("config:color", "red")
    async with part.kv.mirror("config:") as config:
        part.sim.nodes["server1"].pause()
        await asyncio.sleep(0.3)
        assert dict(config) == {"color": "red"}
        assert config.age_s >= 0.3
        with pytest.raises(TimedOut):
            await config.wait_for(put.version + 1, "color", timeout_s=0.1)
