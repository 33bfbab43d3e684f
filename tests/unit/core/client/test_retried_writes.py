"""A write keeps its arguments when it is retried or queued again, and stays in doubt once it was sent (SAFETY 25)."""

from tests.unit.core.client.harness import S2, S3, A, B, C, ClientHarness, S, T, failure_of, map_of
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD


def submit_swaps(harness, keys, versions, ttls):
    """Submit conditional writes whose values are their keys."""
    call = Call(operations.PUT_IF_VERSION, keys, keys, 0.0, 5000.0, wire.ACK_ALL, versions, ttls)
    return harness.core.submit(call)


def test_retry_of_part_of_a_batch_has_the_versions_and_ttls_of_that_part():
    harness = ClientHarness()
    submit_swaps(harness, [S, S2, S3], [1, 2, 3], [1000, 0, 3000])
    harness.step()
    harness.reply(harness.request(), [10, 0, 0], [wire.OK, wire.BUSY, wire.BUSY])
    harness.wait(300)
    retry = harness.request()
    assert (retry.values, retry.operands, retry.ttls, retry.ack) == ([S2, S3], [2, 3], [0, 3000], wire.ACK_ALL)


def test_queued_writes_keep_their_versions_and_ttls_at_a_new_primary():
    harness = ClientHarness(welcome=False)
    harness.silent.add(A)
    harness.welcome()
    harness.send_map(map_of((A, B), (B, C)))
    submit_swaps(harness, [S, S2], [1, 2], [1000, 0])
    harness.step()
    assert not harness.requests()
    harness.send_map(map_of((B,), (B, C), 2, a=DEAD))
    request = harness.request()
    assert (request.to, request.values, request.operands, request.ttls) == (B, [S, S2], [1, 2], [1000, 0])


def test_batch_in_flight_to_two_primaries_is_in_doubt_at_both():
    harness = ClientHarness(t=(A, C))
    call = harness.put(S, T, timeout_ms=300)
    harness.reply(harness.request(), [0, 0], [wire.MOVED, wire.MOVED])
    harness.send_map(map_of((B,), (C,), 2))
    assert {request.to for request in harness.requests()} == {B, C}
    harness.wait(300)
    assert [failure.unknown for failure in call.failures.values()] == [True, True]


def test_write_stays_in_doubt_if_its_retry_is_forbidden():
    harness = ClientHarness()
    call = harness.put(S)
    harness.request()
    harness.send_map(map_of((B,), (B, C), 2, a=DEAD))
    harness.refuse(harness.request(), wire.FORBIDDEN)
    assert failure_of(call).unknown


def test_expired_write_is_in_doubt_behind_a_read_of_the_same_shard():
    harness = ClientHarness()
    call = harness.call(bytes((operations.GET, operations.PUT)), [S, S2], [None, "value"], timeout_ms=300)
    harness.wait(300)
    assert [call.failures[position].unknown for position in range(2)] == [False, True]
