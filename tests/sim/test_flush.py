"""A flush deletes the keys that were written before it began, and no others. These tests run in virtual time."""

import asyncio

import pytest

from tests.sim.test_call_costs import QuietPrograms
from tests.support.hosts import on_host
from zkv.client.scan import Flush, delete_plan
from zkv.core.node.serving import scan
from zkv.core.node.serving.handlers import multi_shard_scans
from zkv.core.settings import ClusterSettings
from zkv.sim.gateway.part import GatewayPart
from zkv.sim.gateway.redis import Redis

OLD = dict.fromkeys((f"old{number}" for number in range(120)), 1)
on_three_nodes = on_host(
    QuietPrograms, ClusterSettings(nodes=3, replicas=3, shards=3), _namespace="recipes", timeout_s=10.0
)


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(scan, "SORTED_AT_ONCE", 8)
    monkeypatch.setattr(multi_shard_scans, "SMALL_SCAN_KEYS", 1)


async def begin(kv):
    await kv.mput(OLD)
    await kv._run((flush := Flush("")).begin(kv))
    return flush


async def delete(kv, batches):
    for batch in batches:
        await kv._run(delete_plan(batch, lambda *_: None))


@on_three_nodes
async def test_flush_keeps_later_writes_and_changed_collections(part):
    kv = part.kv
    for name in ("changed", "unchanged"):
        await kv.deque(name).extend(range(3))
    flush = await begin(kv)
    await kv.mput({"old1": 2, "new": 2})
    await kv.deque("changed").append(3)
    deleted = await kv._run(flush.run(kv))
    assert sorted(await kv.keys()) == ["changed", "new", "old1"]
    assert (deleted, await kv.deque("changed").popleft()) == (len(OLD), 0)


@on_three_nodes
async def test_flush_keeps_a_key_that_is_written_after_it_was_listed(part):
    flush = await begin(kv := part.kv)
    batches = await kv._run(flush.next_batches(kv))
    await kv.put("old1", 2)
    await delete(kv, batches)
    assert await kv.keys() == ["old1"]


@on_three_nodes
async def test_flush_continues_after_a_failover(part, small_pages):
    flush = await begin(kv := part.kv)
    while not (flush.position and all(flush.position.values())):
        await delete(kv, await kv._run(flush.next_batches(kv)))
    later = [*list(OLD)[::10], *"abcdefghijkl"]
    await kv.mput(dict.fromkeys(later[::2], 2))
    part.sim.crash_node("server1")
    await kv.mput(dict.fromkeys(later[1::2], 2))
    await kv._run(flush.run(kv))
    assert sorted(await kv.keys()) == sorted(later)


@on_three_nodes
async def test_flush_finishes_although_the_nodes_lose_its_scan_after_each_page(part, monkeypatch):
    monkeypatch.setattr(scan, "PAGE_KEYS", 8)
    flush = await begin(kv := part.kv)
    flush.position = dict.fromkeys(range(3), 0)
    await kv.mput(OLD)
    for _ in OLD:
        if not flush.done:
            assert not await kv._run(flush.next_batches(kv))
        for node in part.sim.nodes.values():
            node.core.dispatcher.scans._scans.clear()
    assert flush.done


@on_host(GatewayPart)
async def test_flushall_begins_in_all_databases_before_it_deletes_in_one(part, small_pages):
    flusher, reader, writer = (Redis(part.targets[0]) for _ in range(3))
    await writer.pipeline("select 1", "set old 1")
    await flusher("mset " + " ".join(f"{key} 1" for key in OLD))
    flusher.send("flushall")
    while await reader("exists " + " ".join(OLD)) == len(OLD):
        await asyncio.sleep(0.001)
    assert await writer.pipeline("set new 1", "exists old") == ["OK", 1]
    assert [await flusher.read(), await reader("dbsize"), await writer("keys *")] == ["OK", 0, ["new"]]
