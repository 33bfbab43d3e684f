"""`ping` succeeds if the cluster can serve the client, and raises the error of an ordinary call otherwise."""

import pytest

from tests.process.support import STEADY
from zkv import AccessDenied, Client, LocalCluster, TimedOut, Unavailable, UsageError


def test_ping_returns_true_and_stores_nothing(kv):
    assert kv.ping() is True
    assert kv.count() == 0
    with pytest.raises(UsageError):
        kv.ping(timeout_s=0)


@pytest.mark.parametrize(("namespace", "operations"), [(None, 2), ("shop", 2), ("{shop}", 1)])
def test_ping_reads_one_key_for_each_combination_of_replicas(cluster, namespace, operations):
    reports = []
    with cluster.client(namespace=namespace, timeout_s=30, on_call=reports.append) as kv:
        kv.ping()
    assert [report.keys for report in reports] == [operations]


def test_ping_fails_while_any_node_is_silent_but_needs_no_manager():
    with LocalCluster(2, replicas=1, shards=1024, **STEADY) as cluster, cluster.client(timeout_s=30) as kv:
        assert kv.ping()
        for node in ("server1", "server2"):
            cluster.pause(node)
            with pytest.raises((TimedOut, Unavailable)):
                kv.ping(timeout_s=0.3)
            cluster.resume(node)
            assert kv.ping()
        cluster.pause("manager")
        assert kv.ping()
        cluster.resume("manager")


def test_ping_fails_if_shards_have_too_few_replicas_for_a_write():
    with LocalCluster(2, replicas=2, min_in_sync=2, shards=16, secure=True, **STEADY) as cluster:
        secret = cluster.add_user("auditor", read="shop")
        with cluster.client(timeout_s=30) as kv, cluster.client(namespace="shop", secret=secret) as auditor:
            assert kv.ping()
            cluster.kill("server1")
            kv.mget([f"key{number}" for number in range(200)])
            with pytest.raises(Unavailable) as raised:
                kv.ping(timeout_s=3)
            assert not raised.value.outcome_unknown
            assert auditor.ping(timeout_s=30)


def test_ping_needs_the_secret_of_a_user_of_the_namespace():
    with LocalCluster(1, shards=16, secure=True) as cluster:
        secret = cluster.add_user("auditor", read="shop")
        with Client(cluster.manager, 30, namespace="shop", secret=secret) as kv:
            assert kv.ping()
        for options in ({"namespace": "bank", "secret": secret}, {"secret": ""}):
            with Client(cluster.manager, 30, **options) as kv, pytest.raises(AccessDenied):
                kv.ping()
