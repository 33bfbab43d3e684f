"""What later calls and those of other threads see when the leader of a connection is interrupted during a step."""

import pytest

from tests.process.support import STEADY, WAIT_S
from zkv import LocalCluster, Unavailable
from zkv.client.plans import One
from zkv.client.translate import call_of
from zkv.core import operations
from zkv.runtime.client.shared_connections import ConnectionRetired
from zkv.runtime.client.sync_connection import _Waiter
from zkv.runtime.clock import now_ms

CLUSTER_NODES = 1


@pytest.mark.process
@pytest.mark.parametrize(("op", "is_retried"), [(operations.GET, True), (operations.DELETE, False)])
def test_call_in_flight_is_retried_only_if_it_is_a_read(cluster, op, is_retried):
    with cluster.client(sticky=True) as kv:
        kv.get("key")
        connection = kv._get_connection()
        waiter = _Waiter(connection, kv._handle, call_of(One(op, "key", None), now_ms(), 1000), now_ms() + 1000)
        waiter.submitted = connection.failed = True
        with pytest.raises(Unavailable) as raised:
            connection._check_usable(waiter)
        assert (isinstance(raised.value, ConnectionRetired), raised.value.outcome_unknown) == (
            is_retried,
            not is_retried,
        )


@pytest.mark.process
def test_write_that_waits_at_its_node_does_not_follow_a_read_of_the_next_connection(monkeypatch):
    def step_and_interrupt(frames):
        time_ms = step(frames)
        if any(link.in_flight for link in former.core.state.links.values()):
            raise KeyboardInterrupt
        return time_ms

    with LocalCluster(1, shards=1, round_trip_ms=100, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        until_ms = now_ms() + 1000 * WAIT_S
        while not kv.stats()["cache hits"]:  # a write to either key then waits for a long lease
            assert now_ms() < until_ms
            kv.mget(["key", "later"], read="cached")
        former = kv._get_connection()
        step = former.step
        monkeypatch.setattr(former, "step", step_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            kv.mput({"key": 1})
        seen = kv.get("key")
        kv.put("later", 1)
        assert kv._get_connection() is not former
        assert kv.get("key") == seen
