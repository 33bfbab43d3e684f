"""Which writes a gateway repeats, or refuses as copies."""

import asyncio

from tests.sim.test_gateway_outages import abandon, connect, holding_all, holding_queues
from tests.simulator.gateway.redis import Redis
from tests.support.hosts import outage
from zkv.gateway import limits


@holding_all
async def test_exec_that_is_run_again_still_checks_its_watch(part):
    (client,) = await connect(part, 1)
    await client("watch a")
    await Redis(part.targets[1])("set a changed")
    async with outage(part):
        client.send("multi", "setrange b 0 stale", "exec")
    assert [await client.read() for _ in range(3)] == ["OK", "QUEUED", None]
    assert await client("get b") is None


@holding_queues
async def test_write_with_another_value_database_or_machine_is_not_refused_as_a_copy(part):
    async def push():
        return await Redis(part.targets[0]).pipeline("rpush rq:q job")

    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "rpush rq:q job")
    assert await second.pipeline("rpush rq:q other", "select 1", "rpush rq:q job") == [2, "OK", 1]
    elsewhere = part.new_host().start(push())
    await asyncio.sleep(0.1)
    assert elsewhere.result() == [3]
    assert await push() == ["UNKNOWN"]


@holding_queues
async def test_one_copy_is_refused_for_each_of_two_identical_writes(part):
    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "incr rq:n", "incr rq:n")
    assert await second.pipeline(*["incr rq:n"] * 3) == ["UNKNOWN", "UNKNOWN", 2]  # only the first had begun


@holding_queues
async def test_same_write_is_executed_once_no_copy_is_expected_any_more(part, monkeypatch):
    monkeypatch.setattr(limits, "RESEND_S", part.timeout_s)
    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "incr rq:n")
    assert await second("incr rq:n") == 2


@holding_queues
async def test_write_that_was_dropped_before_it_began_is_executed_when_sent_again(part):
    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "get rq:a", "incr rq:n")
    assert await second.pipeline("get rq:a", "incr rq:n") == [None, 1]


@holding_queues
async def test_write_of_a_worker_is_not_refused_as_the_copy_of_a_producers(part):
    producer, worker = await connect(part, 2)
    await worker("hset rq:worker:a state busy", "get rq:a")
    async with outage(part):
        await abandon(producer, "set rq:a queued")
    assert await worker("set rq:a queued") == "OK"


@holding_queues
async def test_gateway_stops_after_it_has_dropped_a_write(part):
    (client,) = await connect(part, 1)
    part.sim.nodes["server1"].pause()
    await abandon(client, "incr rq:n")
    part.stops[client.server].set()
    await asyncio.sleep(2)
    assert not client.server.alive


@holding_queues
async def test_exec_of_a_transaction_that_was_too_large_executes_nothing(part, monkeypatch):
    monkeypatch.setattr(limits, "QUEUED_BYTES", 1000)
    (client,) = await connect(part, 1)
    replies = await client.pipeline("multi", "set b " + "x" * 500, "set c " + "x" * 500, "set d x", "exec")
    assert [replies[-1], await client("exists b c d")] == ["EXECABORT", 0]
