"""A flush deletes the keys that are updated while it runs, and keeps those that are put. This runs in virtual time."""

import asyncio

import pytest

from tests.sim.test_flush import begin, delete, finish, on_three_nodes
from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import Error, Redis
from tests.support.hosts import on_host
from zkv import Unavailable
from zkv.client.arguments import checked_prefix
from zkv.client.flush import Flush
from zkv.client.namespaces import stored_key
from zkv.client.plans import One, Pause
from zkv.client.transactions import portions
from zkv.core import operations
from zkv.core.node.storage import open_flushes

OTHERS = dict.fromkeys((f"other{number}" for number in range(12)), 1)
"""These keys are in all shards, so a transaction that writes them needs a two-phase commit."""


def in_transaction(write, others):
    async def run(kv):
        async def function(tx):
            await write(tx)
            for key, value in others.items():
                await tx.put(key, value)

        await kv.transact(function)

    return run


def in_pipeline(*calls, atomic=False):
    async def run(kv):
        pipeline = kv.pipeline(atomic=atomic)
        for call in calls:
            call(pipeline)
        await pipeline.execute()

    return run


async def add_to_what_was_read(kv):
    await kv.put("key", await kv.get("key") + 1)


async def swap(kv):
    assert await kv.cas("key", 2, version=await kv.version("key"))


async def create_again(tx):
    assert await tx.get("key")
    await tx.delete("key")
    await tx.put("key", 2)
    await tx.touch("key", 100)


def put_others(pipeline):
    for key, value in OTHERS.items():
        pipeline.put(key, value)


def increment(kv):
    return kv.incr("key")


def put(kv):
    return kv.put("key", 2)


def delete_key(kv):
    return kv.delete("key")


def call_on_collection(kv):
    return kv.hash("other hash").put("field", 1)


UPDATES = {
    "touch": lambda kv: kv.touch("key", 100),
    "incr": increment,
    "cas": swap,
    "update": lambda kv: kv.update("key", lambda number: number + 1),
    "pipeline": in_pipeline(increment, increment),
    "pipeline with a collection": in_pipeline(increment, call_on_collection),
    "atomic pipeline": in_pipeline(increment, call_on_collection, atomic=True),
    "transaction in one shard": in_transaction(add_to_what_was_read, {}),
    "transaction in all shards": in_transaction(add_to_what_was_read, OTHERS),
}
PUTS = {
    "put": put,
    "put that keeps the TTL": lambda kv: kv.put("key", 2, keep_ttl=True),
    "getset": lambda kv: kv.getset("key", 2),
    "mput": lambda kv: kv.mput({"key": 2, **OTHERS}),
    "atomic mput": lambda kv: kv.mput({"key": 2, **OTHERS}, atomic=True),
    "put and incr": in_pipeline(put, increment),
    "incr and put": in_pipeline(increment, put),
    "delete and incr": in_pipeline(delete_key, increment),
    "atomic delete and incr": in_pipeline(delete_key, increment, call_on_collection, atomic=True),
    "atomic put and get": in_pipeline(put, lambda kv: kv.get("key"), atomic=True),
    "atomic mput in all shards and get": in_pipeline(put, put_others, lambda kv: kv.get("key"), atomic=True),
    "transaction that deletes first": in_transaction(create_again, {}),
    "transaction in one shard": in_transaction(put, {}),
    "transaction in all shards": in_transaction(put, OTHERS),
}


@pytest.mark.parametrize("name", UPDATES)
@on_three_nodes
async def test_updated_value_is_deleted(part, name):
    kv = part.kv
    flush = await begin(kv, {"key": 1})
    for _ in range(2):
        await UPDATES[name](kv)
    await finish(kv, flush)
    assert not await kv.exists("key")


@pytest.mark.parametrize("name", PUTS)
@on_three_nodes
async def test_put_value_stays_although_it_is_updated_before_and_after(part, name):
    kv = part.kv
    flush = await begin(kv, {"key": 1})
    await kv.incr("key")
    await PUTS[name](kv)
    total = await kv.incr("key")
    await finish(kv, flush)
    assert await kv.get("key") == total


@on_three_nodes
async def test_members_of_a_commit_group_are_judged_by_their_own_reads(part):
    kv = part.kv
    keys = [f"own{number}" for number in range(20)]
    flush = await begin(kv, dict.fromkeys(["counter", *keys], 1))

    async def count_and_put(tx, own, neighbours):
        await tx.put("counter", await tx.get("counter") + 1)
        await tx.get(neighbours)
        await tx.put(own, 2)

    await asyncio.gather(*(kv.transact(count_and_put, own, keys[at - 19]) for at, own in enumerate(keys)))
    await finish(kv, flush)
    assert sorted(await kv.keys()) == sorted(keys)


@on_three_nodes
async def test_transaction_in_parts_updates_the_keys_that_it_has_read(part, monkeypatch):
    monkeypatch.setattr(portions, "WAVE_KEYS", 20)
    monkeypatch.setattr(portions, "PART_OPS", 20)
    kv = part.kv
    keys = [("one shard", number) for number in range(110)]
    await kv.mput(dict.fromkeys(keys[::10], 1))
    flush = Flush(checked_prefix(("one shard",)))
    await kv._run(flush.begin(kv))

    async def put_all(tx):
        await tx.mget(keys[::20])
        for key in keys:
            await tx.put(key, 2)

    await kv.transact(put_all)
    assert await finish(kv, flush) == len(keys[::20])
    assert not any(await kv.mget(keys[::20]))


@on_three_nodes
async def test_clearing_a_cache_also_deletes_the_keys_that_are_put_meanwhile(part, monkeypatch):
    kv = part.kv
    await kv.put("session", 1)
    next_batches = Flush.next_batches

    def list_and_put(self, client):
        batches = yield from next_batches(self, client)
        yield One(operations.PUT, "session", lambda *_: None, value=2)
        return batches

    monkeypatch.setattr(Flush, "next_batches", list_and_put)
    assert await kv._clear("") == 1
    assert await kv.keys() == []


@on_three_nodes
async def test_counter_that_has_expired_or_is_new_stays(part):
    kv = part.kv
    flush = await begin(kv, {"expired": 5})
    await kv.touch("expired", 0.1)
    await asyncio.sleep(0.2)
    for key in ("expired", "new", "new"):
        await kv.incr(key)
    await finish(kv, flush)
    assert await kv.mget(["expired", "new"]) == [1, 2]


@pytest.mark.parametrize("crashes", [False, True])
@on_three_nodes
async def test_old_collections_are_deleted_and_new_ones_stay_even_after_a_failover(part, crashes):
    kv = part.kv

    async def add_to_all_kinds(age, item):
        await kv.hash(f"{age} inline hash").put(item, 1)
        await kv.hash(f"{age} hash").update({f"{item}{number}": 1 for number in range(100)})
        await kv.deque(f"{age} deque").append(item)
        await kv.set(f"{age} set").add(item)
        await kv.sorted_set(f"{age} sorted set").add(item, 1)
        await kv.stream(f"{age} stream").add(item)
        await kv.queue(f"{age} queue").put(item)

    await add_to_all_kinds("old", "a")
    await add_to_all_kinds("replaced", "a")
    flush = await begin(kv, {})
    await kv.mdelete([key for key in await kv.keys() if "replaced" in key])
    for age in ("old", "replaced", "new"):
        await add_to_all_kinds(age, "b")
    if crashes:
        part.sim.crash_node("server1")
    expected = [key for key in await kv.keys() if "old" not in key]
    assert await finish(kv, flush) == 7
    assert sorted(await kv.keys()) == sorted(expected)


@on_three_nodes
async def test_stream_that_is_trimmed_after_it_was_listed_is_deleted(part):
    kv = part.kv
    for number in range(4):
        await kv.stream("log", max_age_s=4.5).add(number)
        await asyncio.sleep(1)
    flush = await begin(kv, {})
    batches = await kv._run(flush.next_batches(kv))
    await asyncio.sleep(2)
    assert len(await kv.stream("log").read()) == 2
    await delete(kv, flush, batches)
    assert await kv.keys() == []


@on_three_nodes
async def test_overlapping_flushes_each_keep_what_was_put_after_their_own_beginning(part):
    kv = part.kv
    first = await begin(kv, {"before": 1})
    await kv.incr("before")
    second = await begin(kv, {"between": 1})
    await kv.put("after", 1)
    for key in ("before", "between", "after"):
        await kv.incr(key)
    await finish(kv, first)
    assert sorted(await kv.keys()) == ["after", "between"]
    await kv.incr("between")
    await finish(kv, second)
    assert await kv.keys() == ["after"]


@on_three_nodes
async def test_flush_of_tuples_deletes_updated_keys_of_all_partition_types(part):
    kv = part.kv
    keys = [("text", 1), (b"bytes", 1)]
    await kv.mput(dict.fromkeys(keys, 1))
    flush = Flush(checked_prefix(()))
    await kv._run(flush.begin(kv))
    for key in keys:
        await kv.incr(key)
    assert await finish(kv, flush) == 2


@pytest.mark.parametrize("cause", ["memory", "age", "other flushes"])
@on_three_nodes
async def test_flush_that_a_primary_has_closed_keeps_what_it_cannot_judge_and_fails(part, cause, monkeypatch):
    kv = part.kv
    flush = await begin(kv, {"silent": 1, "updated": 1, "put": 1})
    if cause == "memory":
        monkeypatch.setattr(open_flushes, "MAX_BYTES", 0)
    elif cause == "age":
        monkeypatch.setattr(open_flushes, "MAX_AGE_MS", 1000)
        await asyncio.sleep(10)
    else:
        for number in range(open_flushes.MAX_FLUSHES):
            await kv._run(Flush(f"abandoned {number}").begin(kv))
    await kv.incr("updated")
    await kv.put("put", 2)
    with pytest.raises(Unavailable, match="flush again"):
        await finish(kv, flush)
    assert sorted(await kv.keys()) == ["put", "updated"]
    monkeypatch.undo()
    assert await kv.flush("") == 2


@on_three_nodes
async def test_primaries_remember_only_old_keys_under_the_prefix_and_only_until_the_end(part):
    kv = part.kv
    await kv.mput({"session:old": 1, "bystander": 1})
    flush = Flush("session:")
    await kv._run(flush.begin(kv))
    for key in ("session:old", "session:new", "session:new", "bystander"):
        await kv.incr(key)
    of_nodes = [node.core.primary.open_flushes for node in part.sim.nodes.values()]
    assert [key for each in of_nodes for origins in each._origins.values() for key in origins] == [
        stored_key(kv.namespace, "session:old")
    ]
    await finish(kv, flush)
    assert not any(each.flushes or each._origins or each._bytes for each in of_nodes)


UPDATING_COMMANDS = {
    "expire": ["expire key 100"],
    "getex": ["getex key ex 100"],
    "incr": ["incr key"],
    "incrbyfloat": ["incrbyfloat key 0.5"],
    "append": ["append key 1"],
    "setrange": ["setrange key 1 x"],
    "setbit": ["setbit key 20 1"],
    "getset": ["getset key 2"],
    "set xx": ["set key 2 xx"],
    "exec": ["multi", "incr key", "incr other", "exec"],
}
PUTTING_COMMANDS = {
    "set": ["set key 2"],
    "set ex": ["set key 2 ex 100"],
    "set exat": ["set key 2 exat 4102444800"],
    "set keepttl": ["set key 2 keepttl"],
    "setex": ["setex key 100 2"],
    "set and get": ["multi", "set key 2", "get key", "ttl key", "exec"],
    "del and set": ["multi", "del key", "set key 2", "getset other 1", "exec"],
    "mset": ["mset key 2 a 2 b 2 c 2"],
    "exec": ["multi", "set key 2", "expire key 100", "incr other", "exec"],
}


@pytest.mark.parametrize(
    ("commands", "exists"),
    [pytest.param(commands, 0, id=name) for name, commands in UPDATING_COMMANDS.items()]
    + [pytest.param(commands, 1, id=f"{name} puts") for name, commands in PUTTING_COMMANDS.items()],
)
@on_host(GatewayPart)
async def test_flushdb_deletes_updated_keys_and_keeps_those_that_are_set(part, commands, exists, monkeypatch):
    flusher, writer = (Redis(part.targets[0]) for _ in range(2))
    has_begun, has_written = [], []
    run = Flush.run

    def run_after_the_write(self, client):
        has_begun.append(True)
        while not has_written:
            yield Pause(0.001)
        return (yield from run(self, client))

    monkeypatch.setattr(Flush, "run", run_after_the_write)
    await writer("set key 1")
    flusher.send("flushdb")
    while not has_begun:
        await asyncio.sleep(0.001)
    assert not isinstance(await writer(*commands), Error)
    has_written.append(True)
    assert [await flusher.read(), await writer("exists key")] == ["OK", exists]


@on_host(GatewayPart)
async def test_flushdb_that_cannot_judge_a_key_replies_with_an_error(part, monkeypatch):
    def keep_one_key(self, client):
        self.undecided = 1
        yield from self.end()

    monkeypatch.setattr(Flush, "run", keep_one_key)
    (reply,) = await Redis(part.targets[0]).pipeline("flushdb")
    assert reply == "ERR"
    assert "flush again" in reply.text
