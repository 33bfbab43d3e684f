"""Regression tests for behaviour that surprised people who used zkv for the first time."""

from __future__ import annotations

import asyncio
import gc
import sys
from types import ModuleType

import pytest

from tests.process.support import WAIT_S
from zkv import AsyncClient, Client, LocalCluster, ManagerUnreachable, Map, TimedOut, UsageError, ZkvError
from zkv.errors import SettingError

pytestmark = pytest.mark.process

FOR_EVER_S = 600.0


def test_a_client_that_names_no_cluster_finds_the_one_that_is_started_later(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    run_dir = tmp_path_factory.mktemp("run")
    monkeypatch.setenv("ZKV_RUN_DIR", str(run_dir))
    with Client(timeout_s=WAIT_S) as kv:
        for _ in range(2):
            with pytest.raises(ManagerUnreachable, match=r"no cluster runs in .*, which ZKV_RUN_DIR names"):
                kv.get("key")
            with LocalCluster(nodes=1, run_dir=run_dir) as cluster:  # each time at another port
                assert kv.incr("count") == 1
                assert kv.manager == cluster.manager


def test_a_cluster_lives_as_long_as_a_client_that_it_made() -> None:
    kv = LocalCluster(nodes=1).client(timeout_s=WAIT_S)
    gc.collect()
    assert kv.incr("count") == 1
    kv.close()


def test_a_watch_of_a_cluster_that_is_gone_says_so() -> None:
    with LocalCluster(nodes=1) as cluster, cluster.client() as kv, kv.watch("key") as events:
        assert events.poll(0.01) is None
        cluster.close()
        with pytest.raises(ManagerUnreachable):
            next(events)


def test_no_version_is_no_condition_to_compare_with(kv: Client) -> None:
    kv.put("cart", ["lamp"])
    with pytest.raises(UsageError, match="not None"):
        kv.cas("cart", ["overwritten"], version=None)  # type: ignore[arg-type]
    assert kv.get("cart") == ["lamp"]


def test_a_former_value_that_cannot_be_read_is_not_lost(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("jobs")
    monkeypatch.setitem(sys.modules, "jobs", module)
    exec("from typing import NamedTuple\nclass Job(NamedTuple):\n    number: int", vars(module))
    kv.put("job", module.Job(9))
    monkeypatch.delitem(sys.modules, "jobs")
    with pytest.raises(ZkvError, match="import jobs") as raised:
        kv.getset("job", "new")
    assert raised.value.outcome_unknown
    assert raised.value.former is not None
    monkeypatch.setitem(sys.modules, "jobs", module)
    assert raised.value.former() == module.Job(9)


def test_tasks_release_their_locks_before_the_client_closes(cluster: LocalCluster) -> None:
    """After Ctrl-C `gather` returns when the first task has ended, and `async with` closes the client."""

    async def works(kv: AsyncClient) -> None:
        while True:
            async with kv.lock("shared", ttl_s=FOR_EVER_S):
                await kv.incr("count")

    async def program() -> None:
        async with AsyncClient(cluster.manager) as kv:
            await asyncio.gather(*(works(kv) for _ in range(5)))

    async def interrupted(after_s: float) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(program(), after_s)

    with cluster.client() as kv:
        for number in range(12):
            asyncio.run(interrupted(0.05 + 0.001 * number))
            with kv.lock("shared"):
                pass


def test_a_cluster_of_no_number_of_nodes_is_refused() -> None:
    for options in ({"nodes": "3"}, {"port": "7651"}, {"start_timeout_s": "5"}):
        with pytest.raises(SettingError, match="must be a number"):
            LocalCluster(**options)  # type: ignore[arg-type]


def test_a_map_needs_a_client_that_blocks(cluster: LocalCluster) -> None:
    with pytest.raises(UsageError, match="whose calls block"):
        Map(AsyncClient(cluster.manager), "user:")  # type: ignore[arg-type]
    with cluster.client() as kv:
        assert Map(kv, "user:").__contains__(1) is False


def test_a_lock_that_nobody_can_tell_of_is_not_said_to_be_taken() -> None:
    with LocalCluster(nodes=1) as cluster, cluster.client(timeout_s=1.0) as kv:
        kv.put("key", 1)
        cluster.pause("server1")
        with pytest.raises(TimedOut) as raised:
            kv.lock("leader").acquire(timeout_s=0)
        assert "was not free" not in str(raised.value)
