"""The everyday calls do the work that the benchmarks page says, with both kinds of client."""

import asyncio
from contextlib import ExitStack

import pytest

from experiments import benchmarks_page
from experiments.shared.turns import interleave
from experiments.speed.everyday import bare_store, workloads
from experiments.speed.everyday.workloads import ACCOUNTS, SHARDS, VALUE, WORKLOADS, finish, finish_async
from zkv import AsyncClient
from zkv.core.shardmap import shard_of


def test_benchmarks_page_shows_each_call():
    assert tuple(benchmarks_page.COMPARED) == workloads.COMPARED
    assert benchmarks_page.CALLS.keys() == WORKLOADS.keys() - set(workloads.COMPARED)


@pytest.mark.parametrize("same", [("mget-5", "gateway-mget-5"), ("mget-5-mix", "gateway-mget-5-mix")])
def test_benchmarks_page_has_one_figure_for_the_same_call_of_redis(same):
    (_, _, first), (_, _, second) = (benchmarks_page.call_row(call)[:3] for call in same)
    assert first == second


def test_accounts_of_a_transfer_are_in_different_shards():
    assert all(shard_of(source, SHARDS) != shard_of(target, SHARDS) for source, target in ACCOUNTS)


def test_sides_take_turns_in_rotating_order_after_a_warm_up():
    turn = iter(range(6)).__next__
    assert interleave({"a": turn, "b": turn}, 2) == {"a": [3, 4], "b": [2, 5]}


@pytest.mark.process
def test_calls_take_effect_with_a_blocking_and_an_asyncio_client(local_cluster):
    cluster = local_cluster(1, 1)
    native = {name: workload for name, workload in WORKLOADS.items() if not workload.uses_gateway}

    async def call_all():
        async with AsyncClient(cluster.manager, timeout_s=60) as kv:
            return {name: await finish_async(its.zkv(kv, 0)) for name, its in native.items() if its.is_concurrent}

    with cluster.client(timeout_s=60) as kv:
        workloads.fill(kv)
        for results in ({name: finish(its.zkv(kv, 0)) for name, its in native.items()}, asyncio.run(call_all())):
            assert [results["get"], results["hash-get"], *results["mget-1000"]] == [VALUE] * 1002
        assert kv.mget([*ACCOUNTS[0], "total", "visits:0"]) == [-2, 2, 2, 2]
        assert not any(kv.queue("jobs").counts().values())


def test_read_of_several_keys_checks_its_result():
    class Store(dict):
        def mget(self, keys):
            return list(map(self.get, keys))

    finish(WORKLOADS["mget-5-miss"].zkv(Store(workloads.ITEMS), 7))
    with pytest.raises(RuntimeError):
        finish(WORKLOADS["mget-5-miss"].zkv(Store(), 7))


@pytest.mark.process
@pytest.mark.parametrize("transport", [bare_store.TCP, bare_store.ZEROMQ], ids=["TCP", "ZeroMQ"])
def test_bare_store_logs_a_write_on_every_node_before_it_replies(transport, tmp_path):
    with ExitStack() as stack:
        writer, reader = bare_store.start_store(transport, stack, tmp_path, nodes=3, clients=2)
        assert reader.get("key") is None
        writer.put("key", VALUE)
        assert [log.read_bytes().count(VALUE) for log in tmp_path.glob("*.log")] == [1, 1, 1]
        assert reader.get("key") == VALUE
