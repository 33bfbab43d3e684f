"""An outage moves no date, and an undone pop leaves its key as it was."""

import asyncio
from itertools import permutations
from types import SimpleNamespace

import pytest

from tests.sim.gateway_connections import connect, holding_all
from tests.simulator.gateway.redis import CLOSED
from tests.simulator.hosts.substitutes import MANAGER_ADDRESS
from tests.support.hosts import outage
from zkv import AsyncClient
from zkv.client.internal import transactions
from zkv.client.internal.collections import put_back_items
from zkv.gateway.execution import expiry

DATE_MS = 10**12
"""The gateway's date when the simulation begins, which is far from cluster time."""
DATED = {
    "set": ["set a new pxat @"],
    "get": ["set a new get pxat @"],
    "getex": ["getex a pxat @"],
    "expire": ["pexpireat a @"],
    "condition": ["pexpireat a @ nx"],
    "pipeline": ["set b 1", "set a new pxat @", "set c 1"],
    "batch": ["multi", "set a new", "pexpireat a @", "exec"],
    "transaction": ["multi", "set a new pxat @", "append b er", "pttl a", "exec"],
    "list": ["multi", "del a", "rpush a 1", "pexpireat a @", "exec"],
}


def set_date(part, monkeypatch):
    monkeypatch.setattr(expiry, "time", SimpleNamespace(time_ns=lambda: int(DATE_MS + part.now_ms) * 10**6))


@pytest.mark.extended
@pytest.mark.parametrize("name", DATED)
@holding_all
async def test_rule_28_outage_does_not_move_a_date(part, monkeypatch, name):
    set_date(part, monkeypatch)
    for knows_time, left_ms in ((False, 60_000), (True, 60_000), (True, 100)):
        (client,) = await connect(part, 1)
        if knows_time:
            await client(f"set other 1 pxat {2 * DATE_MS}")
        date_ms = int(DATE_MS + part.now_ms) + left_ms
        async with outage(part):
            client.send(*(text.replace("@", str(date_ms)) for text in DATED[name]))
        for _ in DATED[name]:
            await client.read()
        assert await client("pexpiretime a") == (-2 if left_ms == 100 else date_ms)


@holding_all
async def test_transaction_reads_and_copies_the_date_that_it_has_set(part, monkeypatch):
    set_date(part, monkeypatch)
    (client,) = await connect(part, 1)
    replies = await client("multi", f"set a 1 pxat {2 * DATE_MS}", "pexpiretime a", "rename a b", "exec")
    assert [replies[1], await client("pexpiretime b")] == [2 * DATE_MS] * 2


@pytest.mark.parametrize("ahead_ms", [-5000, -300, -50, 0, 5, 50, 300])
@holding_all
async def test_rule_28_date_reads_back_and_is_kept_whatever_the_clocks_differ_by(part, monkeypatch, ahead_ms):
    def date_ms():
        return next(iter(part.sim.nodes.values())).core.state.cluster_ms - ahead_ms

    (client,) = await connect(part, 1)
    origin_ms = date_ms() - part.now_ms
    monkeypatch.setattr(expiry, "time", SimpleNamespace(time_ns=lambda: int(origin_ms + part.now_ms) * 10**6))
    monkeypatch.setattr("zkv.client.operations.expiries.TRUSTED_S", 0.3)
    until_ms = date_ms() + 30_000
    await client(f"set a 1 pxat {until_ms}")
    await asyncio.sleep(0.4)  # the gateway measures the time again
    assert await client("pexpiretime a") == until_ms
    assert -30 < await client("pttl a") - (until_ms - date_ms()) < 120


@pytest.mark.parametrize("items", ["a b c", "a b a c d e"], ids=["emptied", "longer"])
@holding_all
async def test_rule_52_abandoned_pops_keep_order_and_expiry(part, items):
    client, *workers = await connect(part, 6)
    await client(f"rpush q {items}", "expire q 600", "zadd z 1 m", "expire z 600")
    async with outage(part):
        for worker, pop in zip(workers, ["blpop q", "blpop q", "blpop q", "brpop q", "bzpopmin z"], strict=True):
            worker.send(f"{pop} 0")
            worker.leave_after(0.01)
    assert [await worker.read() for worker in workers] == [CLOSED] * 5
    await asyncio.sleep(0.1)
    assert await client("lrange q 0 -1") == items.split()
    assert min(await client.pipeline("ttl q", "ttl z")) > 500


async def filled(kv, items, ttl_s=600):
    await kv.delete("q")
    await kv.deque("q", ttl_s=ttl_s).extend(items)
    return kv.deque("q")


@pytest.mark.extended
@pytest.mark.parametrize("items", ["abacde", "abacxyde"])
@holding_all
async def test_pops_and_moves_can_be_undone_in_any_order(part, items):
    (client,) = await connect(part, 1)
    async with AsyncClient(MANAGER_ADDRESS, namespace="redis", secret="") as kv:
        undos = (
            lambda: put_back_items(kv.deque("q"), list("aba"), left=True),
            lambda: put_back_items(kv.deque("q"), ["e"], left=False),
            lambda: kv.transact(move_back, "c", True),
            lambda: kv.transact(move_back, "d", False),
        )
        for order in permutations(undos):
            deque = await filled(kv, items)
            await client("lmpop 1 q left count 3", "rpop q", "lmove q taken left left", "rpoplpush q taken")
            for undo in order:
                await undo()
            assert await deque.get(slice(None)) == list(items)
            assert await kv.ttl("q") < 600
            assert not await kv.exists("taken")


async def move_back(tx, item, left):
    await transactions.move_back("q", "taken", left, True, item, tx)


@holding_all
async def test_cancelled_pops_of_a_python_client_keep_order_and_expiry(part):
    async with AsyncClient(MANAGER_ADDRESS, namespace="redis", secret="") as kv:
        deque = await filled(kv, "abc")
        await kv.set("s", ttl_s=600).add("m")
        part.sim.nodes["server1"].pause()
        pops = [asyncio.ensure_future(pop()) for pop in [deque.popleft] * 3 + [kv.set("s").pop]]
        await asyncio.sleep(0.01)
        for pop in pops:
            pop.cancel()
        part.sim.nodes["server1"].resume()
        await asyncio.wait(pops)
        assert await deque.get(slice(None)) == list("abc")
        assert max(await kv.ttl("q"), await kv.ttl("s")) < 600


@holding_all
async def test_undone_pop_after_a_push_or_an_expiry(part):
    async with AsyncClient(MANAGER_ADDRESS, namespace="redis", secret="") as kv:
        for items, left, pushes_left, expected in (
            ("ab", True, True, "xab"),
            ("ab", False, False, "abx"),
            ("a", True, False, "ax"),
            ("a", False, True, "xa"),
        ):
            deque = await filled(kv, items)
            item = await (deque.popleft() if left else deque.pop())
            await (deque.appendleft("x") if pushes_left else deque.append("x"))
            await put_back_items(deque, [item], left=left)
            await deque.appendleft("<")
            await deque.append(">")
            assert await deque.get(slice(None)) == list(f"<{expected}>")
        await (await filled(kv, "a", ttl_s=0.1)).pop()
        await asyncio.sleep(0.2)
        await put_back_items(deque, ["a"], left=False)
        assert not await kv.exists("q")
