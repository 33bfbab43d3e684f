"""A probe that fails at a slow node does not outweigh the client's working connection to that node."""

import threading

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S
from zkv import TimedOut
from zkv.runtime.client import shared_connections
from zkv.runtime.transport import diagnose

pytestmark = pytest.mark.process


def test_client_without_a_manager_keeps_using_a_node_whose_probes_fail(local_cluster, monkeypatch):
    cluster = local_cluster(nodes=1, shards=4, manager_restart=False, **NO_FAILOVER)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.put("key", 1)
        monkeypatch.setattr(diagnose, "_check_protocol", lambda *_: "it closes connections immediately")
        cluster.kill("manager")
        cluster.kill("server1", signal="STOP")
        resume = threading.Timer(2.5, cluster.kill, ["server1"], {"signal": "CONT"})
        resume.start()
        try:
            assert kv.get("key") == 1
        finally:
            resume.join()


def test_probes_of_a_slow_node_that_is_connected_do_not_pile_up(local_cluster, monkeypatch):
    cluster, probed = local_cluster(nodes=1, shards=4, **NO_FAILOVER), []
    monkeypatch.setattr(shared_connections, "start_probe", lambda endpoint, *_: probed.append(endpoint))
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.put("key", 1)
        probed.clear()
        cluster.kill("server1", signal="STOP")
        with pytest.raises(TimedOut):
            kv.get("key", timeout_s=1.5)
        assert len(probed) == len(set(probed))
