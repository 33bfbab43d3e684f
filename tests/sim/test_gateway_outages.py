"""Commands that a real gateway holds while its cluster is paused, in virtual time."""

import asyncio

import pytest

from tests.sim.gateway_connections import abandon, connect, holding_all
from tests.simulator.gateway.dialogues import observe_pipeline
from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import CLOSED, Redis
from tests.simulator.gateway.timeouts import Timeouts
from tests.support.hosts import on_host, outage
from zkv.core.node.storage import sessions
from zkv.core.settings import ClusterSettings
from zkv.gateway import limits

pytestmark = pytest.mark.essential

holding_none = on_host(GatewayPart, hold="never", orders_by_key=False, held_call_s=limits.HELD_CALL_S)


@holding_all
async def test_commands_of_a_client_that_has_left_do_not_follow_those_that_it_sends_again(part):
    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "set a old", "ping", "set a old", "incr n")
        second.send("set a new", "incr n")
    assert [await second.read(), await second.read(), await second("mget a n")] == ["OK", 1, ["new", "1"]]


@holding_all
async def test_held_exec_with_steps_executes_each_once(part):
    (client,) = await connect(part, 1)
    async with outage(part):
        client.send("multi", "incr n", "dbsize", "flushdb", "incr m", "keys *", "exec")
    assert [await client.read() for _ in range(7)][-1] == [1, 2, "OK", 1, ["m"]]


@holding_all
async def test_item_that_is_popped_for_a_client_that_has_left_goes_back(part):
    client, other = await connect(part, 2)
    await client("rpush jobs a b")
    async with outage(part):
        client.send("blpop jobs 1")
        client.leave_after(0.01)
    assert await client.read() is CLOSED
    assert await other("lrange jobs 0 -1") == ["a", "b"]


@holding_all
async def test_gateway_stops_while_it_holds_commands(part):
    clients = await connect(part, 3)
    async with outage(part):
        for client, text in zip(clients, ["incr n", "blpop b 0", "dbsize"], strict=True):
            client.send(text)
        await asyncio.sleep(1)
        part.stops[part.targets[0]].set()
        await asyncio.sleep(5)
        assert not part.targets[0].alive
        assert [await client.read() for client in clients] == [CLOSED] * 3


@holding_all
async def test_long_pipeline_of_a_client_that_has_left_is_dropped(part, monkeypatch):
    monkeypatch.setattr(limits, "BACKLOG_BYTES", 1000)
    client, other = await connect(part, 2)
    async with outage(part):
        client.send("get a")
        await asyncio.sleep(0.01)
        await abandon(client, *["set a " + "x" * 8000] * 10)
    assert await other("get a") == "oldest"


@holding_all
async def test_write_that_is_sent_again_is_executed_as_by_redis(part):
    first, second = await connect(part, 2)
    async with outage(part):
        await abandon(first, "incr n")
        second.send("incr n")
    assert await second.read() in (1, 2)


@holding_all
async def test_blocking_command_of_a_client_that_has_left_takes_no_item(part):
    (other,) = await connect(part, 1)
    for command in ("blmpop 0 2 none q left count 2", "blmove q active left right 0", "brpoplpush q active 0"):
        for delay_ms in (0, 1, 3, 6):  # the client leaves in each step of the command
            client = Redis(part.targets[0])
            await client("del q active", "rpush q a b", "rpush active a b")
            client.leave_after(delay_ms / 1000)
            if await client.pipeline(command) == [CLOSED] or client.tcp.has_written_after_eof:
                assert await other.pipeline("lrange q 0 -1", "lrange active 0 -1") == [["a", "b"]] * 2, command


@holding_all
async def test_pushes_of_clients_that_have_left_do_not_follow_a_later_push(part):
    pushes = "rpush q 1", "rpush q 2", "multi,setrange a 0 x,rpush q 3,exec", "rpush q 4,incr n,rpush q 5"
    *clients, last = await connect(part, 5)
    async with outage(part):
        for client, text in zip(clients, pushes, strict=True):
            await abandon(client, *text.split(","))
        last.send("rpush q 6")
    await last.read()
    await asyncio.sleep(1)
    *earlier, newest = await last("lrange q 0 -1")
    assert newest == "6"
    assert earlier == sorted(set(earlier))


@holding_all
async def test_pops_of_clients_that_have_left_do_not_take_a_later_item(part):
    pops = "rpop q", "lpop q 2", "lmpop 2 p q left", "lmove q p left left", "zpopmin z", "spop s", "multi,lpop q 2,exec"
    *clients, last = await connect(part, len(pops) + 1)
    async with outage(part):
        for client, text in zip(clients, pops, strict=True):
            await abandon(client, *text.split(","))
        last.send("rpush q job", "zadd z 1 job", "sadd s job")
    assert [await last.read() for _ in range(3)] == [1, 1, 1]
    await asyncio.sleep(1)
    assert await last("exists q z s") == 3


@holding_all
async def test_copies_of_a_write_do_not_pile_up(part):
    *clients, last = await connect(part, 4)
    async with outage(part):
        for client in clients:
            await abandon(client, "rpush q 1")
    assert await last("rpush q 2", "lrange q 0 -1") == ["1", "2"]


@pytest.mark.parametrize(("later", "value"), [("set b new", "new"), ("flushdb", None)])
@holding_all
async def test_write_that_follows_at_once_is_not_overwritten_by_a_client_that_has_left(part, later, value):
    first, second = await connect(part, 2)
    async with outage(part):
        first.send("multi", "setrange b 0 old", "exec")
        first.leave_after(0.01)
        await asyncio.sleep(0.05)
        second.send(later)
    assert await second.read() == "OK"
    await asyncio.sleep(1)
    assert await second("get b") == value


@pytest.mark.parametrize("first", ["get a", "lrem active 1 job", "watch a", "multi,del active,exec"])
@holding_all
async def test_pipelines_of_clients_that_have_left_are_dropped(part, first):
    *clients, last = await connect(part, 3)
    async with outage(part):
        for client, word in zip(clients, "12", strict=True):
            await abandon(client, *first.split(","), "multi", f"rpush q {word}", "exec", "llen q", "rpush q end")
        last.send("rpush q 3")
    await last.read()
    await asyncio.sleep(1)
    assert await last("lrange q 0 -1") == ["3"]


@pytest.mark.parametrize("middle", ["blpop q 0", "select 1", "flushdb", "nonsense"])
@holding_all
async def test_pipeline_of_a_client_that_has_left_ends_after_its_held_write(part, middle):
    client, other = await connect(part, 2)
    async with outage(part):
        await abandon(client, "rpush q 1", "ping", middle, "rpush q 2")
    await asyncio.sleep(1)
    assert await other("lrange q 0 -1") == ["1"]


@pytest.mark.parametrize("handshake", ["hello 2", "client setinfo lib-name any"])
@pytest.mark.parametrize("command", ["rpush q job", "lpop q"])
@holding_all
async def test_client_that_connects_again_in_an_outage_gets_no_further_than_its_handshake(part, handshake, command):
    first, second, monitor = await connect(part, 3)
    await first("select 1", "get a")
    async with outage(part):
        await abandon(first, command)
        await asyncio.sleep(1)
        reply = asyncio.create_task(second(handshake))
        await asyncio.sleep(5)
        assert not reply.done()
        assert await monitor("ping") == "PONG"
    assert await reply == "OK" or "redis" in await reply


@on_host(GatewayPart, ClusterSettings(nodes=2, replicas=1, shards=4), hold="always", held_call_s=limits.HELD_CALL_S)
async def test_handshake_is_answered_while_some_shards_are_available(part):
    first, second = await connect(part, 2)
    async with outage(part):
        first.send("dbsize")
        await asyncio.sleep(3)
        assert await second("client setinfo lib-name any") == "OK"
    assert await first.read() == 1


@holding_all
async def test_blocking_moves_whose_clients_leave_before_their_turn_move_nothing(part, monkeypatch):
    moved_back = []
    monkeypatch.setattr("zkv.client.internal.transactions.declare_move", lambda tx, key: moved_back.append(key))
    *clients, last = await connect(part, 21)
    await last("rpush q" + " job" * 20)
    async with outage(part):
        for client in clients:
            client.send("blmove q active left right 0.1")
            client.leave_after(0.01)
    assert [await client.read() for client in clients] == [CLOSED] * 20
    assert await last("llen q") == 20
    assert len(moved_back) <= 1


@pytest.mark.parametrize("text", ["flushdb", "multi,getdel a,lpop q 2,exec", "get a,set a old", "lpop q,ping,del a"])
@holding_all
async def test_write_is_not_overwritten_after_an_outage_that_is_shorter_than_a_deadline(part, text):
    first, second = await connect(part, 2)
    part.sim.nodes["server1"].pause()
    first.send(*text.split(","))
    first.leave_after(0.01)
    await asyncio.sleep(0.03)
    second.send("set a new")
    await asyncio.sleep(0.01)
    part.sim.nodes["server1"].resume()
    assert await second.read() == "OK"
    await asyncio.sleep(1)
    assert await second("get a") == "new"


@on_host(GatewayPart, hold="always", orders_by_key=True, held_call_s=2.0)
async def test_held_read_is_not_repeated_after_the_write_behind_it(part):
    (client,) = await connect(part, 1)
    part.block(client.server, "replies", 2.5, drops=True)
    assert await client.pipeline("get a", "set a new") == [CLOSED, CLOSED]


@holding_all
async def test_clients_that_time_out_leave_few_copies_and_no_late_write(part):
    await part.run_trials([Timeouts(part).outage] * 8)


@holding_all
async def test_trial_of_an_outage_loses_the_requests_on_direct_connections(part):
    part.sim.direct.is_enabled = True
    part.timeout_s = 0.1  # a client then deletes its list before the outage ends
    await part.run_trials([Timeouts(part).outage] * 16)
    assert part.sim.counters["direct connections broken"]


@pytest.mark.parametrize("mode", ["always", "never"])
def test_trial_of_a_pipeline_accepts_a_lost_result_if_the_nodes_keep_none(mode, monkeypatch):
    @on_host(GatewayPart, ClusterSettings(nodes=1, replicas=1, shards=1), hold=mode, orders_by_key=False, timeout_s=3.0)
    async def check(part):
        await connect(part, 1)
        part.block(part.targets[0], "replies", 0.3, drops=True)
        await observe_pipeline(part)

    monkeypatch.setattr(sessions, "RESULTS_BYTES", 0)
    check()


@holding_all
async def test_run_of_gets_is_held(part):
    (client,) = await connect(part, 1)
    async with outage(part):
        client.send("get a", "get b", "get c")
        await asyncio.sleep(3 * part.timeout_s)
    assert [await client.read() for _ in range(3)] == ["oldest", None, None]


@holding_all
async def test_pipeline_executes_every_command_after_an_outage(part):
    (client,) = await connect(part, 1)
    async with outage(part):
        client.send("copy a b", "del a")
        await asyncio.sleep(3 * part.timeout_s)
    assert [await client.read(), await client.read(), await client("mget a b")] == [1, 1, [None, "oldest"]]


@pytest.mark.parametrize("text", ["copy a b", "get a", "get a,get b,get c", "watch a", "multi,append b x,exec"])
@holding_none
async def test_command_that_fails_in_an_outage_ends_its_pipeline(part, text):
    client, other = await connect(part, 2)
    async with outage(part):
        replies = await client.pipeline(*text.split(","), "ping", "del a")
    assert "TRYAGAIN" in replies
    assert replies[-2:] == [CLOSED, CLOSED]
    assert await other("get a") == "oldest"


@holding_none
async def test_run_of_gets_fails_within_the_time_of_one_command(part):
    (client,) = await connect(part, 1)
    async with outage(part), asyncio.timeout(2 * part.timeout_s + 0.5):
        assert await client.pipeline("get a", "get b", "get c") == ["TRYAGAIN", CLOSED, CLOSED]


@holding_none
async def test_client_that_has_seen_an_error_keeps_its_connection(part):
    (client,) = await connect(part, 1)
    async with outage(part):
        assert await client.pipeline("get a") == ["TRYAGAIN"]
    assert await client("get a") == "oldest"
