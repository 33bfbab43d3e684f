"""Tests of cluster discovery, client lifetime, and errors that new users commonly meet."""

from __future__ import annotations

import asyncio
import gc
import pickle
import sys
from types import ModuleType

import pytest

from tests.process.support import WAIT_S
from zkv import AsyncClient, Client, LocalCluster, ManagerUnreachable, Map, TimedOut, UsageError, ZkvError
from zkv.errors import SettingError

pytestmark = pytest.mark.process
CLUSTER_NODES = 1

LONG_S = 600.0


def test_client_without_manager_discovers_cluster_started_later(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    run_dir = tmp_path_factory.mktemp("run")
    monkeypatch.setenv("ZKV_RUN_DIR", str(run_dir))
    with Client(timeout_s=WAIT_S) as kv:
        for _ in range(2):
            with pytest.raises(ManagerUnreachable, match="ZKV_RUN_DIR") as raised:
                kv.get("key")
            assert str(run_dir) in str(raised.value)
            with LocalCluster(nodes=1, shards=4, run_dir=run_dir) as cluster:  # on a different port each time
                assert kv.incr("count") == 1
                assert kv.manager == cluster.manager


def test_client_does_not_turn_to_the_default_port_when_its_cluster_stops(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("ZKV_MANAGER", "ZKV_RUN_DIR"):
        monkeypatch.delenv(name, raising=False)
    with LocalCluster(nodes=1, shards=4, run_dir=tmp_path / ".zkv" / "default") as cluster, Client() as kv:
        kv.put("key", 1, timeout_s=WAIT_S)
        cluster.close()
        with pytest.raises(ManagerUnreachable):
            kv.get("key", timeout_s=WAIT_S)
        assert kv.manager == cluster.manager


def test_client_that_is_pickled_before_its_first_call_uses_the_discovered_cluster(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    run_dir = tmp_path_factory.mktemp("run")
    monkeypatch.setenv("ZKV_RUN_DIR", str(run_dir))
    with Client(timeout_s=WAIT_S) as kv:
        before_the_start = pickle.dumps(kv)
        with LocalCluster(nodes=1, shards=4, run_dir=run_dir) as cluster:
            for pickled in (before_the_start, pickle.dumps(kv)):
                with pickle.loads(pickled) as copy:
                    copy.incr("count")
                    assert copy.manager == cluster.manager
            assert kv.get("count") == 2


def test_client_keeps_its_local_cluster_alive() -> None:
    kv = LocalCluster(nodes=1, shards=4).client(timeout_s=WAIT_S)
    gc.collect()
    assert kv.incr("count") == 1
    kv.close()


def test_watch_raises_manager_unreachable_after_cluster_stops() -> None:
    with LocalCluster(nodes=1, shards=4) as cluster, cluster.client() as kv, kv.watch("key") as events:
        assert events.poll(0.01) is None
        cluster.close()
        with pytest.raises(ManagerUnreachable):
            next(events)


def test_cas_rejects_version_none(kv: Client) -> None:
    kv.put("cart", ["lamp"])
    with pytest.raises(UsageError, match="None"):
        kv.cas("cart", ["overwritten"], version=None)  # type: ignore[arg-type]
    assert kv.get("cart") == ["lamp"]


def test_getset_error_keeps_undecodable_previous_value(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_async_close_waits_for_lock_releases(cluster: LocalCluster) -> None:
    """After Ctrl-C, `gather` returns when the first task has finished, and `async with` closes the client."""

    async def works(kv: AsyncClient) -> None:
        while True:
            async with kv.lock("shared", ttl_s=LONG_S):
                await kv.incr("count")

    async def program() -> None:
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S) as kv:
            await asyncio.gather(*(works(kv) for _ in range(5)))

    async def interrupted(after_s: float) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(program(), after_s)

    with cluster.client() as kv:
        for number in range(12):
            asyncio.run(interrupted(0.05 + 0.001 * number))
            with kv.lock("shared"):
                pass


def test_local_cluster_rejects_non_numeric_options() -> None:
    for options in ({"nodes": "3"}, {"port": "7651"}, {"start_timeout_s": "5"}):
        with pytest.raises(SettingError, match=repr(*options.values())):
            LocalCluster(**options)  # type: ignore[arg-type]


def test_map_rejects_async_client(cluster: LocalCluster) -> None:
    with pytest.raises(UsageError, match=r"AsyncClient\("):
        Map(AsyncClient(cluster.manager), "user:")  # type: ignore[arg-type]
    with cluster.client() as kv:
        assert Map(kv, "user:").__contains__(1) is False


def test_acquire_on_unresponsive_cluster_reports_request_timeout() -> None:
    with LocalCluster(nodes=1, shards=4) as cluster, cluster.client(timeout_s=0.2) as kv:
        kv.put("key", 1, timeout_s=WAIT_S)
        cluster.pause("server1")
        with pytest.raises(TimedOut) as raised:
            kv.lock("leader").acquire(timeout_s=0)
        assert "'leader'" not in str(raised.value)  # only the timeout for a lock that is held names the lock
