"""The real gateway and `AsyncClient` on simulated hosts."""

import asyncio
import os
import subprocess
import sys

import pytest

from tests.support.hosts import on_host
from zkv.sim.gateway import dialogues
from zkv.sim.gateway.part import GatewayPart
from zkv.sim.gateway.redis import Redis
from zkv.sim.recipes.locks import Locks
from zkv.sim.recipes.mirrors import Mirrors
from zkv.sim.recipes.part import RecipePart

REPLAY = """
import sys
from zkv.sim.composition import compose
for _ in range(int(sys.argv[1])):
    sim = compose(19, ["gateway", "recipes"]).run()
    print(sim.rng.random(), sorted(sim.counters.items()))
"""


@pytest.mark.slow
def test_run_is_the_same_the_second_time_and_with_another_hash_seed():
    lines = []
    for number in "12":
        environment = {**os.environ, "PYTHONHASHSEED": number}
        lines += subprocess.check_output([sys.executable, "-c", REPLAY, number], env=environment).splitlines()
    assert lines == lines[:1] * 3


@on_host(GatewayPart)
async def test_gateway_gives_the_known_replies(part):
    for script in dialogues.SESSIONS:
        await dialogues.run_session(part, script)
    for script in dialogues.SCRIPTS * 3:
        await dialogues.run_script(part, script)


@on_host(GatewayPart)
async def test_unsubscribe_waits_for_earlier_messages(part):
    subscriber, publisher = map(Redis, part.targets)
    await subscriber("subscribe news")
    await asyncio.sleep(0.05)
    part.sim.network.slow[part.sim.nodes["server1"].pid, subscriber.server.link_pids[-1]] = 50.0
    await publisher("publish news hello")
    assert await subscriber("unsubscribe") == ["message", "news", "hello"]


@on_host(RecipePart)
async def test_lock_is_taken_over_only_after_the_ttl_of_its_holder(part):
    for _ in range(4):
        await Locks(part).take_over()


@on_host(RecipePart)
async def test_cancelled_tasks_release_their_locks(part):
    await part.run_trials([Locks(part).cancel] * 10)


@on_host(RecipePart)
async def test_mirror_follows_puts_and_deletes(part):
    mirrors = Mirrors(part)
    for _ in range(30):
        await mirrors.follow()
