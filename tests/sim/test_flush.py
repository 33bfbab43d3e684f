"""A flush deletes the keys that were stored before it began, and no others. These tests run in virtual time."""

import asyncio

import pytest

from tests.sim.test_call_costs import QuietPrograms
from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import Redis
from tests.support.hosts import on_host
from zkv import Unavailable
from zkv.client.flush import Flush, check_complete
from zkv.core.node.serving import scan
from zkv.core.node.serving.handlers import multi_shard_scans
from zkv.core.settings import ClusterSettings

OLD = dict.fromkeys((f"old{number}" for number in range(120)), 1)
on_three_nodes = on_host(
    QuietPrograms, ClusterSettings(nodes=3, replicas=3, shards=3), _namespace="recipes", timeout_s=10.0
)


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(scan, "SORTED_AT_ONCE", 8)
    monkeypatch.setattr(multi_shard_scans, "SMALL_SCAN_KEYS", 1)


async def begin(kv, items=OLD):
    await kv.mput(items)
    flush = Flush("")
    await kv._run(flush.begin(kv))
    return flush


async def delete(kv, flush, batches):
    for batch in batches:
        await kv._run(flush.delete_plan(batch, lambda *_: None))


async def finish(kv, flush):
    deleted = await kv._run(flush.run(kv))
    check_complete([flush])
    return deleted


@on_three_nodes
async def test_flush_keeps_later_puts_and_deletes_updated_keys(part):
    kv = part.kv
    await kv.deque("changed").extend(range(3))
    flush = await begin(kv)
    await kv.mput({"old1": 2, "new": 2})
    await kv.incr("old2")
    await kv.deque("changed").append(3)
    deleted = await finish(kv, flush)
    assert sorted(await kv.keys()) == ["new", "old1"]
    assert deleted == len(OLD)


@on_three_nodes
async def test_flush_keeps_a_key_that_is_written_after_it_was_listed(part):
    flush = await begin(kv := part.kv)
    batches = await kv._run(flush.next_batches(kv))
    await kv.put("old1", 2)
    await delete(kv, flush, batches)
    assert await kv.keys() == ["old1"]


@on_three_nodes
async def test_flush_continues_after_a_failover_and_reports_the_values_that_it_cannot_judge(part, small_pages):
    flush = await begin(kv := part.kv)
    while not (flush.position and all(flush.position.values())):
        await delete(kv, flush, await kv._run(flush.next_batches(kv)))
    later = [*list(OLD)[::10], *"abcdefghijkl"]
    await kv.mput(dict.fromkeys(later[::2], 2))
    part.sim.crash_node("server1")
    await kv.mput(dict.fromkeys(later[1::2], 2))
    await kv._run(flush.run(kv))
    assert sorted(await kv.keys()) == sorted(later)
    assert flush.undecided
    with pytest.raises(Unavailable, match="flush again"):
        check_complete([flush])


@on_three_nodes
async def test_flush_succeeds_after_a_failover_if_the_shards_of_the_failed_node_were_not_written(part):
    kv = part.kv
    flush = await begin(kv)
    updated, put, *_ = [key for key in OLD if await kv.locate(key) != "server1"]
    await kv.incr(updated)
    part.sim.crash_node("server1")
    await kv.put(put, 2)
    await finish(kv, flush)
    assert await kv.keys() == [put]


@on_three_nodes
async def test_flush_finishes_although_the_nodes_lose_its_scan_after_each_page(part, monkeypatch):
    monkeypatch.setattr(scan, "PAGE_KEYS", 8)
    flush = await begin(kv := part.kv)
    flush.position = dict.fromkeys(range(3), 0)
    await kv.mput(OLD)
    for _ in OLD:
        if not flush.done:
            await delete(kv, flush, await kv._run(flush.next_batches(kv)))
        for node in part.sim.nodes.values():
            node.core.dispatcher.scans._scans.clear()
    assert flush.done
    assert sorted(await kv.keys()) == sorted(OLD)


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
