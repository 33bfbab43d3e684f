"""What a gateway does for a client that has closed its connection (SAFETY 69), with the real time limits."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest

from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import CLOSED, Redis
from tests.support.hosts import ONE_NODE, on_host
from zkv.core.settings import ClusterSettings
from zkv.gateway import limits
from zkv.gateway.execution.database import Database

TIMEOUT_S = 0.5
WITH_BACKUP = ClusterSettings(nodes=2, replicas=2, shards=1)


def holding(mode, settings=ONE_NODE):
    times = {"timeout_s": limits.DEADLINE_S, "held_call_s": limits.HELD_CALL_S}
    return on_host(GatewayPart, settings, hold=mode, orders_by_key=False, **times)


async def connect(part, gateway=0):
    client = Redis(part.targets[gateway])
    await client("set ready 1")
    return client


async def time_out(part, text, timeout_s=TIMEOUT_S):
    client = Redis(part.targets[0])
    client.send(*text.split(","))
    client.leave_after(timeout_s)
    await asyncio.sleep(timeout_s + 0.01)
    return client


@asynccontextmanager
async def paused(*processes):
    for process in processes:
        process.pause()
    yield
    for process in processes:
        process.resume()
    await asyncio.sleep(3)


def without_node(part):
    return paused(part.sim.nodes["server1"])


def without_backup(part):
    """The primary still answers, but can commit nothing."""
    primary = part.sim.map.name_of(part.sim.map.shards[0].primary)
    return paused(part.sim.manager, *(node for name, node in part.sim.nodes.items() if name != primary))


@pytest.mark.parametrize("timeout_s", [0.1, TIMEOUT_S])
@holding("always")
async def test_exec_of_a_client_that_has_left_does_not_undo_a_later_write(part, timeout_s):
    _, other = await connect(part), await connect(part, 1)
    async with without_node(part):
        await time_out(part, "multi,setrange session 0 ada,exec", timeout_s)
        other.send("del session")
        await asyncio.sleep(limits.DEADLINE_S)
    assert [await other.read(), await other("exists session")] == [0, 0]


@pytest.mark.parametrize(
    "text",
    ["get a,del q", "append q2 x", "lmove q q2 left left", "watch a,multi,del q,exec", "flushdb", "dbsize,del q"],
)
@pytest.mark.parametrize("mode", ["always", "never"])
def test_nothing_starts_after_an_outage_that_outlasts_the_deadline_of_a_client_that_has_left(mode, text):
    @holding(mode)
    async def check(part):
        client = await connect(part)
        await client("rpush q job")
        async with without_node(part):
            await time_out(part, text)
            await asyncio.sleep(limits.DEADLINE_S)
        assert await client.pipeline("llen q", "exists q2") == [1, 0]

    check()


@pytest.mark.parametrize("mode", ["always", "never"])
def test_input_that_ends_at_once_is_dropped_when_it_meets_an_outage(mode):
    @holding(mode)
    async def check(part):
        client = await connect(part)
        async with without_node(part):
            await time_out(part, "get a,ping,get a,set a late", 0)
            await asyncio.sleep(1.1 * limits.DEADLINE_S)
        assert await client("get a") is None

    check()


@holding("always")
async def test_input_that_ends_at_once_is_executed_by_a_slow_cluster(part, monkeypatch):
    async def execute_slowly(self, plan):
        await asyncio.sleep(limits.DEADLINE_S / 2)
        return await execute(self, plan)

    client, execute = await connect(part), Database.execute
    monkeypatch.setattr(Database, "execute", execute_slowly)
    client.leave_after(0)
    assert await client.pipeline(*["incr n", "get n"] * 2) == [1, "1", 2, "2"]
    assert await client.read() is CLOSED


@holding("always")
async def test_pause_of_the_gateway_is_not_taken_for_a_timeout_of_the_client(part):
    client = await connect(part)
    async with without_node(part):
        client.send("get n", "incr n")
        await asyncio.sleep(0.01)
        client.server.pause()
        client.leave_after(0)
        await asyncio.sleep(TIMEOUT_S)
        client.server.resume()
        await asyncio.sleep(0.01)
    assert [await client.read(), await client.read()] == [None, 1]


@pytest.mark.parametrize("text", ["rpush q job", "rpush q job other", "multi,incr n,rpush q job,exec"])
@pytest.mark.parametrize("outage", [without_node, without_backup])
@holding("always", WITH_BACKUP)
async def test_copies_of_a_write_do_not_pile_up(part, outage, text):
    client = await connect(part)
    async with paused(part.sim.manager), outage(part):
        for _ in range(6):
            await time_out(part, text, 1.5 * limits.DEADLINE_S)
        client.send(*text.split(","))
    assert await Redis(client.server)("lrem q 0 job") in (1, 2)


@pytest.mark.parametrize(
    ("text", "reply"), [("lmove q p left left", "job"), ("flushdb", "OK"), ("subscribe news", ["subscribe", "news", 1])]
)
@holding("always", WITH_BACKUP)
async def test_command_is_held_while_its_primary_has_lost_a_backup(part, text, reply):
    client = await connect(part)
    await client("rpush q job")
    async with without_backup(part):
        await asyncio.sleep(5)
        client.send(text)
        await asyncio.sleep(2 * limits.HELD_TIMEOUTS * limits.DEADLINE_S)
    assert await client.read() == reply


@holding("always")
async def test_writes_of_clients_with_very_short_timeouts_keep_their_order(part):
    client = await connect(part)
    async with without_node(part):
        await time_out(part, "get a,append a 1,get a,append a 2", 0.01)
        await time_out(part, "get a,append a 3", 0.01)
        client.send("append a 4")
    assert [await client.read(), await client("get a")] == [4, "1234"]


@pytest.mark.parametrize(
    ("text", "timeout_s"), [("set n 0", 0), ("select 1,set n 0", 0.05), ("get n", 0.05), ("set other 0", 0.05)]
)
@holding("always")
async def test_write_waits_only_for_a_timed_out_write_to_its_key(part, monkeypatch, text, timeout_s):
    client = await connect(part)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "execute", lambda *_: asyncio.sleep(1))
        slow = await time_out(part, text, timeout_s)
    assert await client("incr n") == 1
    assert not slow.tcp.has_written_after_eof


@holding("always")
async def test_renamed_key_exists_until_the_end_of_an_exec_that_is_held_beyond_its_date(part):
    client = await connect(part)
    date_ms = time.time_ns() // 10**6 + 500
    await client(f"pexpireat ready {date_ms}")
    async with without_node(part):
        client.send("multi", f"set a 1 pxat {date_ms}", "rename a b", "append b x", "exec")
        await asyncio.sleep(1)
    assert [await client.read() for _ in range(5)][-1] == ["OK", "OK", 2]
    assert await client("exists a b") == 0


@pytest.mark.parametrize("timeout_s", [0, 0.1, 2.0])
@holding("always")
async def test_input_is_executed_after_a_short_outage_although_its_client_has_stopped_sending(part, timeout_s):
    await connect(part)
    async with without_node(part):
        client = await time_out(part, "get n,incr n,get n,incr n", timeout_s)
    assert [await client.read() for _ in range(5)] == [None, 1, "1", 2, CLOSED]


@holding("always")
async def test_slow_command_of_a_client_that_has_not_waited_is_executed_by_a_healthy_cluster(part, monkeypatch):
    async def execute_slowly(self, plan):
        await asyncio.sleep(2 * limits.DEADLINE_S)
        return await execute(self, plan)

    client = await connect(part)
    execute = Database.execute
    monkeypatch.setattr(Database, "execute", execute_slowly)
    client.leave_after(0)
    assert await client.pipeline("incr n") == [1]


@pytest.mark.parametrize("text", ["mset b old a old", "multi,append a old,exec", "get b,ping,set a old", "flushdb"])
@pytest.mark.parametrize("mode", ["always", "never"])
def test_write_of_a_client_that_has_timed_out_precedes_its_next_write(mode, text):
    @holding(mode)
    async def check(part):
        client = await connect(part)
        async with without_node(part):
            await time_out(part, text)
            client.send("set a new")
            await asyncio.sleep(0.1)
        assert [await client.read(), await client("get a")] == ["OK", "new"]

    check()
