"""The error of a call that has timed out blames a node only if the node has had the time to answer a ping."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from zkv.core import operations
from zkv.core.protocol import wire

TIMEOUTS_MS = range(200, 1000, 40)


def far_cluster():
    """Return a cluster with round trips of 150 ms, and a client that has measured them."""
    managed = ManagedCluster(nodes=1, replicas=1, shards=1, scatter_width=0)
    managed.form()
    managed.network.latency_ms = (75.0, 75.0)
    client = managed.client()
    managed.put(client, {"key": 0})
    return managed, client


def failure_text(managed, client, timeout_ms):
    return managed.ask(client, operations.GET, ["key"], None, timeout_ms).failures[0].text


@pytest.mark.extended
def test_far_node_that_answers_every_ping_is_not_called_unresponsive():
    for timeout_ms in TIMEOUTS_MS:
        managed, client = far_cluster()
        managed.interceptor = lambda kind, *_: kind == wire.REPLY
        assert failure_text(managed, client, timeout_ms).startswith("no reply after")


def test_far_node_that_answers_no_ping_is_called_unresponsive():
    managed, client = far_cluster()
    managed.interceptor = lambda kind, *_: kind in (wire.REPLY, wire.HELLO_ACK)
    assert failure_text(managed, client, 2000.0) == "server1 is not responding after 2 s"
