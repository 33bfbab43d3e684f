"""A burst of transactions waits while it makes progress (SAFETY 58, 69), in virtual time with the real time limits."""

import asyncio

import pytest

from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import CLOSED, Redis
from tests.support.hosts import ONE_NODE, on_host
from zkv.core.settings import ClusterSettings
from zkv.gateway import limits
from zkv.gateway.execution import database
from zkv.gateway.execution.admission import Admission, timeout_without_progress
from zkv.runtime.clock import now_s

RUN_S = 0.04
"""The processor time of a command in a transaction."""
CALLERS = 180
FORMS = {
    "command on one key": lambda own: ["setrange hot 0 x"],
    "command on many keys": lambda own: [f"setrange {own} 0 x"],
    "exec on a shared key": lambda own: ["multi", f"setrange {own} 0 x", "setrange hot 0 x", "exec"],
}


def with_gateway(hold="never", settings=ONE_NODE):
    times = {"timeout_s": limits.DEADLINE_S, "held_call_s": limits.HELD_CALL_S}
    return on_host(GatewayPart, settings, hold=hold, orders_by_key=False, **times)


@pytest.fixture(autouse=True)
def runs(monkeypatch):
    """Let the commands of transactions share one slow processor, and return a list with an item for each run."""
    runs = []
    processor = asyncio.Lock()
    execute_inside = database.execute_inside

    async def execute_slowly(plan, tx):
        async with processor:
            await asyncio.sleep(RUN_S)
        runs.append(plan)
        return await execute_inside(plan, tx)

    monkeypatch.setattr(database, "execute_inside", execute_slowly)
    monkeypatch.setattr(limits, "RUNNING_FOR_KEY", 8)
    monkeypatch.setattr(limits, "RUNNING_TRANSACTIONS", 16)
    return runs


async def connect(part, count):
    clients = [Redis(part.targets[0]) for _ in range(count)]
    await asyncio.gather(*(client("get ready") for client in clients))
    return clients


async def call(client, commands):
    """Return the last reply, and the time until it."""
    began_s = now_s()
    replies = await client.pipeline(*commands)
    return replies[-1], now_s() - began_s


def burst(clients, form):
    return asyncio.gather(*(call(client, FORMS[form](f"own{at}")) for at, client in enumerate(clients)))


@pytest.mark.parametrize("form", FORMS)
@with_gateway()
async def test_burst_that_takes_longer_than_the_deadline_is_served(part, form):
    results = await burst(await connect(part, CALLERS), form)
    assert all(reply in (1, [1, 1]) for reply, _ in results)
    assert max(taken_s for _, taken_s in results) > 2 * limits.DEADLINE_S


@pytest.mark.parametrize("form", FORMS)
@with_gateway()
async def test_commands_that_have_begun_keep_waiting_for_those_ahead(part, form, monkeypatch):
    monkeypatch.setattr(limits, "RUNNING_FOR_KEY", CALLERS)
    monkeypatch.setattr(limits, "RUNNING_TRANSACTIONS", CALLERS)
    results = await burst(await connect(part, CALLERS), form)
    assert all(reply in (1, [1, 1]) for reply, _ in results)


@with_gateway()
async def test_burst_of_batches_across_shards_is_served(part):
    clients = await connect(part, CALLERS)
    replies = await asyncio.gather(*(client("multi", *(f"incr {key}" for key in "abcd"), "exec") for client in clients))
    assert sorted(replies) == [[number] * 4 for number in range(1, CALLERS + 1)]


@with_gateway()
async def test_only_the_surplus_is_refused_and_no_work_is_wasted(part, runs, monkeypatch):
    monkeypatch.setattr(limits, "BURST_WAIT_S", 5.0)
    results = await burst(await connect(part, CALLERS), "command on many keys")
    refusals = [(reply, taken_s) for reply, taken_s in results if reply != 1]
    assert len(runs) == CALLERS - len(refusals) >= limits.BURST_WAIT_S / RUN_S
    assert refusals
    for reply, taken_s in refusals:
        assert "too many transactions" in reply.text
        assert taken_s == pytest.approx(limits.BURST_WAIT_S, abs=0.1)


@with_gateway()
async def test_bystander_does_not_wait_for_a_burst_on_another_key(part):
    bystander, *clients = await connect(part, CALLERS)
    results = burst(clients, "command on one key")
    await asyncio.sleep(0.5)
    reply, taken_s = await call(bystander, ["setrange quiet 0 x"])
    assert reply == 1
    assert taken_s < 5 * RUN_S
    await results


@pytest.mark.parametrize("form", FORMS)
@with_gateway()
async def test_outage_ends_a_burst_after_the_usual_deadline(part, form):
    results = burst(await connect(part, CALLERS), form)
    await asyncio.sleep(2)
    part.sim.nodes["server1"].pause()
    for reply, taken_s in await results:
        assert reply in (1, [1, 1], "TRYAGAIN", "UNKNOWN")
        assert taken_s < 2 + limits.DEADLINE_S + 1
    part.sim.nodes["server1"].resume()


@with_gateway("always")
async def test_held_burst_outlasts_an_outage(part):
    clients = await connect(part, 50)
    part.sim.nodes["server1"].pause()
    results = burst(clients, "command on one key")
    await asyncio.sleep(4 * limits.DEADLINE_S)
    part.sim.nodes["server1"].resume()
    assert {reply for reply, _ in await results} == {1}


@pytest.mark.parametrize("timeout_s", [0.02, 0.5, 4.0])
@with_gateway()
async def test_waiting_command_does_not_begin_after_its_client_has_left(part, timeout_s):
    leaver, *clients = await connect(part, CALLERS)
    results = burst(clients, "command on one key")
    await asyncio.sleep(0.1)
    leaver.send("setrange hot 0 late")
    leaver.leave_after(timeout_s)
    await results
    assert await leaver.read() in (CLOSED, "TRYAGAIN")
    assert await clients[0]("get hot") == "x"


@pytest.mark.parametrize("commands", [["lpop hot 2"], ["multi", "lpop hot", "lpop hot", "dbsize", "exec"]])
@with_gateway("always")
async def test_held_command_of_several_steps_does_not_begin_long_after_its_client_has_left(part, commands):
    leaver, *clients = await connect(part, CALLERS)
    await leaver("rpush hot a b c")
    results = asyncio.gather(*(client("multi", "setrange own 0 x", "llen hot", "exec") for client in clients))
    await asyncio.sleep(0.1)
    for command in commands:
        leaver.send(command)
    leaver.leave_after(0.5)
    await results
    await asyncio.sleep(1)
    assert await clients[0]("llen hot") == 3


@pytest.mark.parametrize("hold", ["never", "always"])
def test_commands_for_a_silent_primary_keep_no_others_in_line(hold):
    @with_gateway(hold, ClusterSettings(nodes=2, replicas=1, shards=4))
    async def check(part):
        bystander, *clients = await connect(part, CALLERS)
        part.sim.nodes["server1"].pause()
        probes = [asyncio.create_task(client(f"get own{at}")) for at, client in enumerate(clients[:20])]
        await asyncio.sleep(0.1)
        live = [f"own{at}" for at, probe in enumerate(probes) if probe.done()]
        dead = [f"own{at}" for at, probe in enumerate(probes) if not probe.done()]
        calls = (client(f"setrange {dead[at % len(dead)]} 0 x") for at, client in enumerate(clients[20:]))
        stuck = asyncio.gather(*calls, *probes)
        await asyncio.sleep(0.1)
        reply, taken_s = await call(bystander, ["multi", f"incr {live[0]}", f"incr {live[0]}", "exec"])
        assert reply == [1, 2]
        assert taken_s < limits.DEADLINE_S / 2
        part.sim.nodes["server1"].resume()
        await stuck

    check()


@with_gateway()
async def test_stuck_commands_let_others_pass_and_get_no_time_from_them(part):
    admission = Admission(lambda keys: False)

    async def get_stuck():
        async with admission.admit(()), timeout_without_progress(limits.DEADLINE_S):
            await asyncio.Event().wait()

    began_s = now_s()
    stuck = asyncio.gather(*(get_stuck() for _ in range(limits.RUNNING_TRANSACTIONS)), return_exceptions=True)
    await asyncio.sleep(0)
    async with admission.admit(["a"]):
        assert now_s() - began_s == pytest.approx(limits.ROOM_LAPSE_S, abs=0.1)
    assert {type(error) for error in await stuck} == {TimeoutError}
    assert now_s() - began_s == pytest.approx(limits.DEADLINE_S, abs=0.1)
    assert not admission._lanes
    assert not admission._running


@with_gateway()
async def test_progress_in_a_later_lane_counts_for_those_that_wait_in_an_earlier_one(part):
    admission = Admission(lambda keys: False)

    async def work(*keys):
        async with admission.admit(keys):
            await asyncio.sleep(0.5)

    await asyncio.gather(*(work("b") for _ in range(100)), *(work("a", "b") for _ in range(20)))
    assert not admission._lanes


@with_gateway("always")
async def test_pipeline_of_heavy_calls_is_executed_in_short_runs(part, monkeypatch):
    async def execute_slowly(self, calls):
        sizes.append(len(calls))
        await asyncio.sleep(len(calls) * RUN_S)
        return await execute_in_order(self, calls)

    sizes = []
    execute_in_order = database.Database.execute_in_order
    monkeypatch.setattr(database.Database, "execute_in_order", execute_slowly)
    (client,) = await connect(part, 1)
    await client("rpush q a b")
    assert await client.pipeline(*["lrange q 0 -1"] * 300) == [["a", "b"]] * 300
    assert max(sizes) < 50
