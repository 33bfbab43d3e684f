"""Clients and tools start from the addresses of nodes, with and without a manager (SAFETY 75)."""

import asyncio
import socket
import subprocess
import sys

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, cluster_of_module, command, eventually, succeed
from tests.support.processes import Children
from zkv import AccessDenied, AsyncClient, Client, ManagerUnreachable
from zkv.launcher.services import with_password
from zkv.runtime.client.admin_link import AdminLink

pytestmark = [pytest.mark.process, pytest.mark.every_commit]

KEYS = {f"key{number}": number for number in range(20)}


def nodes_of(cluster):
    return [node["endpoint"] for node in cluster.status()["nodes"]]


@pytest.fixture(scope="module")
def orphaned(tmp_path_factory):
    """A cluster with a secret, a user and some keys, whose manager is dead."""
    with cluster_of_module(tmp_path_factory, nodes=2, shards=4, secure=True, manager_restart=False) as cluster:
        cluster.addresses = nodes_of(cluster)
        cluster.user_secret = cluster.add_user("shop", write="shop")
        with cluster.client(timeout_s=WAIT_S) as kv:
            kv.mput(KEYS)
        cluster.kill("manager")
        yield cluster


@pytest.mark.parametrize("listed", ["{manager},{first}", "{first}", "{second},{first},{manager}", "{silent},{first}"])
def test_rule_75_client_starts_from_any_list_that_names_a_node(orphaned, listed):
    first, second = orphaned.addresses
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        addresses = listed.format(manager=orphaned.manager, first=first, second=second, silent=silent)
        with Client(addresses, WAIT_S, secret=orphaned.secret) as kv:
            assert kv.mget(KEYS) == list(KEYS.values())
            kv.transact(lambda tx: tx.put("key0", 0))
            assert kv.queue("jobs").take(timeout_s=0.01) is None


def test_programs_and_commands_find_the_nodes_of_a_local_cluster(orphaned, monkeypatch):
    async def read():
        async with AsyncClient(timeout_s=WAIT_S) as kv:
            return await kv.get("key3")

    with orphaned.client(timeout_s=WAIT_S) as kv:
        assert kv.get("key1") == 1
    monkeypatch.setenv("ZKV_RUN_DIR", str(orphaned.run_dir))
    assert asyncio.run(read()) == 3
    assert "7" in succeed("client", "get", "key7", ZKV_RUN_DIR=str(orphaned.run_dir))


def test_worker_and_gateway_start_without_a_manager(orphaned):
    redis = pytest.importorskip("redis")
    addresses = f"--manager={orphaned.manager},{orphaned.addresses[0]}"
    with orphaned.client(timeout_s=WAIT_S) as kv, Children() as children:
        kv.queue("numbers").put(-1)
        worker = [sys.executable, "-m", "zkv", "worker", "builtins:repr", "--queue=numbers", "--burst", addresses]
        subprocess.run([*worker, f"--secret={orphaned.secret}"], check=True, capture_output=True, timeout=WAIT_S)
        assert not any(kv.queue("numbers").counts().values())
        _, address = children.start_ready("gateway", command("gateway", "--bind=127.0.0.1:0", addresses))
        with redis.Redis.from_url(with_password(address, orphaned.secret), socket_timeout=WAIT_S) as connection:
            assert connection.incr("count") == 1


def test_user_starts_from_a_node_and_keeps_its_limits(orphaned):
    with Client(orphaned.addresses[0], WAIT_S, secret=orphaned.user_secret, namespace="shop") as kv:
        kv.put("own", 1)
    with Client(orphaned.addresses[0], WAIT_S, secret=orphaned.user_secret) as kv, pytest.raises(AccessDenied):
        kv.get("key1")


def test_node_hands_out_nothing_without_the_right_secret(orphaned, tmp_path):
    other = str(tmp_path / "other.secret")
    succeed("admin", "secret", "new", other)
    for secret in ("", other):
        addresses = f"{orphaned.manager},{orphaned.addresses[0]}"
        with Client(addresses, WAIT_S, secret=secret) as kv, pytest.raises(AccessDenied):
            kv.get("key1")


def test_tool_that_is_given_a_node_names_the_manager_that_it_lacks(orphaned):
    node = orphaned.addresses[1]
    for addresses, secret in (
        (orphaned.manager, orphaned.secret),
        (node, orphaned.secret),
        (node, orphaned.user_secret),
    ):
        link = AdminLink(addresses, WAIT_S, absent_s=0.1, secret=secret)
        with link, pytest.raises(ManagerUnreachable, match=f"at {orphaned.manager}: nothing listens"):
            link.status()


def test_tools_and_clients_find_the_manager_through_a_node(local_cluster):
    cluster = local_cluster(2, shards=4, secure=False, manager_restart=False, **NO_FAILOVER)
    first, second = nodes_of(cluster)
    for addresses in (first, f"{second},{first}"):
        for request in (AdminLink.status, AdminLink.events, AdminLink.map, AdminLink.settings):
            with AdminLink(addresses, WAIT_S) as link:
                assert request(link)

    cluster.kill("manager")
    with Client(first, WAIT_S) as kv:
        kv.mput(KEYS)
        cluster.restart_manager()
        cluster.kill(cluster.names[0])
        assert kv.mget(KEYS) == list(KEYS.values())
        core = kv._connection.core
        eventually(lambda: kv.mget(KEYS) and core.map_endpoint, "the client has subscribed to the manager's maps")


def test_client_that_has_missed_a_failover_gets_the_map_from_another_node(local_cluster):
    cluster = local_cluster(2, shards=1, secure=False, manager_restart=False, **NO_FAILOVER)
    with Client(cluster.manager, WAIT_S, subscribe=False) as kv, cluster.client(timeout_s=WAIT_S) as witness:
        kv.put("key", 1)
        shard_map = kv._connection.map
        cluster.kill(shard_map.name_of(shard_map.shards[0].primary))
        assert witness.get("key") == 1
        cluster.kill("manager")
        assert kv.get("key") == 1
