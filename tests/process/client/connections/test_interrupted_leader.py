"""What the calls of other threads see when the leader of a connection is interrupted during a step."""

import pytest

from zkv import Unavailable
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
        waiter = _Waiter(connection, kv._user, call_of(One(op, "key", None), now_ms(), 1000), now_ms() + 1000)
        waiter.submitted = connection.failed = True
        with pytest.raises(Unavailable) as raised:
            connection._check_usable(waiter)
        assert (isinstance(raised.value, ConnectionRetired), raised.value.outcome_unknown) == (
            is_retried,
            not is_retried,
        )
