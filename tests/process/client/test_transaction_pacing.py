"""A large transaction lets the other tasks of its event loop run, also before and after its requests."""

import asyncio
from collections import Counter

from zkv import AsyncClient
from zkv.client.operations import keys
from zkv.client.transactions import footprint
from zkv.core.protocol.steps import StepResult

COUNT = 3 * footprint.YIELD_OPS


def test_no_turn_of_the_loop_handles_all_keys(steady_cluster, monkeypatch):
    calls, most = Counter(), Counter()

    def count_calls(owner, name):
        function = getattr(owner, name)

        def counted(*arguments, **options):
            calls[name] += 1
            most[name] = max(most[name], calls[name])
            return function(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    async def count_turns():
        while True:
            await asyncio.sleep(0)
            calls.clear()

    async def write_and_read(manager):
        turns, names = asyncio.create_task(count_turns()), [f"key:{number}" for number in range(COUNT)]
        async with AsyncClient(manager, timeout_s=60) as kv:
            async with kv.pipeline(atomic=True) as pipeline:
                for name in names:
                    pipeline.put(name, name)
            assert await kv.mget(names, atomic=True) == names
        turns.cancel()

    count_calls(footprint, "shard_of")
    count_calls(footprint.Footprint, "add_read")
    count_calls(StepResult, "version_of")
    count_calls(keys, "_write_result")
    asyncio.run(write_and_read(steady_cluster(1, shards=16).manager))
    assert len(most) == 4
    assert max(most.values()) < 2 * footprint.YIELD_OPS
