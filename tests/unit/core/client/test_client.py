"""The client's part in SAFETY 4, 24 and 26: routing, merging by index, identity of retries, deadlines."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.core.client.harness import (
    CLOCKS,
    CLUSTER,
    S2,
    S3,
    T2,
    A,
    B,
    C,
    ClientHarness,
    S,
    T,
    columns,
    failure_of,
    map_of,
)
from zkv.core import operations
from zkv.core.client.attempts import BatchAttempt
from zkv.core.client.calls import Batch, Call
from zkv.core.client.links import CLOCK_DRIFT, LATE_LIMIT, Link
from zkv.core.client.results import REFUSED
from zkv.core.client.routing import BATCH_OPS, SERIES_BATCH_BYTES, SMALL_OPS
from zkv.core.client.sending import HOLD_MS, WINDOW
from zkv.core.client.timeouts import ATTEMPT_MS
from zkv.core.keys import internal_key
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.shardmap import DEAD, DOWN, Delta, Shard
from zkv.core.transport.fragments import Fragments
from zkv.core.transport.retry_policy import BACKOFF_MAX_MS

# --- routing and merging ---------------------------------------------------------------------------------------------


def test_operations_go_to_primaries_and_results_keep_call_order() -> None:
    harness = ClientHarness()
    call = harness.put(T, S, T2)
    to_b, to_a = sorted(harness.requests(), key=lambda request: request.to == A)
    assert (to_b.to, to_b.keys, to_b.values) == (B, [T, T2], [f"v{T}", f"v{T2}"])
    assert (to_a.to, to_a.keys, to_a.indices) == (A, [S], None)
    assert to_a.batch != to_b.batch
    harness.reply(to_a, [10])
    assert not call.done
    harness.reply(to_b, [20, 21])
    assert list(call.columns()[0]) == [20, 10, 21]
    assert list(call.columns()[3]) == [B, A, B]


def test_read_values_keep_call_order() -> None:
    harness = ClientHarness()
    call = harness.call(operations.GET, [S, T, S2])
    for request in harness.requests():
        harness.reply(request, [7] * len(request.keys), values=[f"is {key}" for key in request.keys])
    assert list(call.columns()[1]) == [f"is {S}", f"is {T}", f"is {S2}"]


def test_large_call_is_split_and_window_limits_requests_in_flight() -> None:
    harness = ClientHarness()
    harness.call(operations.GET, [S] * (BATCH_OPS * (WINDOW + 2) - 5))
    requests = harness.requests()
    assert len(requests) == WINDOW
    assert {len(request.keys) for request in requests} == {BATCH_OPS}
    harness.reply(requests[0], [1] * BATCH_OPS, values=["v"] * BATCH_OPS)
    assert len(harness.requests()) == 1


def test_large_call_is_split_into_even_batches() -> None:
    harness = ClientHarness()
    harness.call(operations.GET, [S] * (BATCH_OPS + 2))
    assert [len(request.keys) for request in harness.requests()] == [BATCH_OPS // 2 + 1] * 2


@pytest.mark.parametrize("count", [SMALL_OPS, SMALL_OPS + 1])
def test_series_are_sent_in_short_batches(count: int) -> None:
    harness = ClientHarness()
    series = wire.pack([(operations.PUT, bytes(SERIES_BATCH_BYTES // 3), 0, 0)])
    harness.call(operations.SERIES, [S] * count, values=[series] * count)
    assert {len(request.keys) for request in harness.requests()} == {2}


def test_steps_of_several_transactions_share_only_short_batches() -> None:
    harness = ClientHarness()
    step = packed(TransactionStep([], [], [Op(operations.PUT, S, bytes(SERIES_BATCH_BYTES // 3))]))
    keys = [internal_key(0, bytes([number])) for number in range(8)]
    harness.call(operations.ATOMIC, keys, values=[step] * len(keys))
    assert {len(request.keys) for request in harness.requests()} == {2}


@pytest.mark.parametrize("count", [2, SMALL_OPS + 1])
def test_call_is_never_done_while_being_routed(count: int) -> None:
    """A waiting thread can check a call at any time, and takes the results as soon as it is done.

    The call must therefore not appear done while only some of its operations have been routed.
    """
    found: list[bool] = []

    class Watched(str):
        def encode(self, *how: str) -> bytes:  # called for each key while the call is routed
            found.append(call.done)
            return super().encode(*how)

    harness = ClientHarness()
    call = Call(operations.GET, [Watched(S) for _ in range(count)], None, harness.now_ms, harness.now_ms + 1000.0)
    harness.core.submit(call)
    harness.step()
    assert found
    assert not any(found)


def test_empty_call_is_done_immediately() -> None:
    assert ClientHarness().call(operations.GET, []).done


def test_refused_operations_are_retried_and_merged_by_index() -> None:
    harness = ClientHarness()
    call = harness.put(S, S2, S3)
    first = harness.request()
    harness.reply(first, [10, 0, 12], [wire.OK, wire.NOT_READY, wire.OK])
    assert not call.done
    harness.wait(BACKOFF_MAX_MS)
    again = harness.request()
    assert (again.batch, again.indices, again.keys, again.attempt) == (first.batch, [1], [S2], 2)
    harness.reply(again, [31])
    assert list(call.columns()[0]) == [10, 31, 12]


def test_batch_split_between_two_primaries_keeps_its_identity() -> None:
    harness = ClientHarness(s=(A, B), t=(A, C))
    call = harness.put(S, T, S2)
    first = harness.request()
    harness.send_map(map_of((B,), (C,), 2, a=DEAD))
    by_node = {request.to: request for request in harness.requests()}
    assert (by_node[B].batch, by_node[B].indices) == (first.batch, [0, 2])
    assert (by_node[C].batch, by_node[C].indices) == (first.batch, [1])
    assert {request.map_version for request in by_node.values()} == {2}
    harness.reply(by_node[C], [21], map_version=2)
    harness.reply(by_node[B], [10, 12], map_version=2)
    assert list(call.columns()[0]) == [10, 21, 12]


def test_newer_map_shown_by_node_is_pulled_from_node_and_manager() -> None:
    harness = ClientHarness()
    harness.put(S)
    harness.reply(harness.request(), [0], [wire.MOVED], map_version=2)
    assert "MAP_PULL" in harness.kinds(A)
    assert "MAP_PULL" in harness.kinds(MANAGER)
    harness.send_map(map_of((B,), (B, C), 2))
    assert harness.request().to == B, "a new map ends the backoff"


def test_map_is_sent_to_node_that_pulls_it() -> None:
    harness = ClientHarness()
    harness.step(A, wire.encode(wire.MAP_PULL, CLUSTER, A, 0, 1, None))
    assert harness.kinds(A) == ["MAP"]


def test_consecutive_delta_is_applied_and_gap_triggers_pull() -> None:
    harness = ClientHarness()
    for base, version in ((1, 2), (4, 5)):
        delta = Delta(CLUSTER, base, version, {0: Shard(version, version, (C,))})
        harness.step(MANAGER, wire.encode(wire.MAP_DELTA, CLUSTER, 1, 0, version, delta.to_wire()))
    assert harness.core.map.version == 2
    assert harness.core.map.shards[0].primary == C
    assert harness.kinds(MANAGER) == ["MAP_PULL"]


def test_call_waiting_for_dead_primary_pulls_map_with_backoff() -> None:
    """The map that names a new primary may have been broadcast while the client could not hear the manager."""
    harness = ClientHarness()
    harness.send_map(map_of((A, B), (B, C), version=2, a=DEAD, b=DOWN))
    harness.put(S)
    harness.sent.clear()
    steps = 0
    while harness.now_ms < 5000:
        harness.wait(harness.core.next_wake_ms - harness.now_ms)
        steps += 1
    assert harness.kinds(MANAGER).count("MAP_PULL") >= 5
    assert steps < 100


# --- rule 24: identity -----------------------------------------------------------------------------------------------


def test_rule_24_retry_has_batch_number_of_first_attempt() -> None:
    harness = ClientHarness()
    call = harness.put(S)
    first = harness.request()
    harness.wait(ATTEMPT_MS)
    second = harness.request()
    assert (second.batch, second.attempt, second.number) == (first.batch, 2, first.number + 1)
    harness.reply(second, [10])
    assert call.done
    harness.put(S)
    assert harness.request().batch == first.batch + 1


def test_rule_24_watermark_is_lowest_unfinished_batch() -> None:
    harness = ClientHarness()
    for _ in range(3):
        harness.put(S)
        harness.wait(HOLD_MS)
    first, second, third = harness.requests()
    assert (first.watermark, second.watermark, third.watermark) == (1, 1, 1)
    harness.reply(second, [1])
    harness.put(S)
    assert harness.request().watermark == 1
    harness.wait(HOLD_MS)
    harness.reply(first, [1])
    harness.put(S)
    assert harness.request().watermark == 3


def test_rule_24_failed_call_is_below_watermark() -> None:
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=100)
    harness.requests()
    harness.wait(100)
    assert call.failure
    harness.put(S)
    assert harness.request().watermark == 2
    harness.wait(HOLD_MS)
    abandoned = harness.put(S)
    harness.core.abandon(abandoned)
    harness.wait(HOLD_MS)
    harness.requests()
    harness.put(S)
    assert harness.request().watermark == 2, "the watermark stays at the lowest open batch"


def test_rule_24_unmet_is_final_only_for_latest_attempt() -> None:
    harness = ClientHarness()
    call = harness.call(operations.DELETE, [S, S2])
    first = harness.request()
    harness.reply(first, [0, 0], [wire.NOT_READY, wire.NOT_READY])
    harness.wait(BACKOFF_MAX_MS)
    second = harness.request()
    # A second reply to the first attempt is ignored, because that request already has its reply.
    harness.reply(first, [9, 9], [wire.UNMET, wire.UNMET])
    assert not call.done
    harness.reply(second, [12, 7], [wire.OK, wire.UNMET])
    assert columns(call)[::2] == ([12, 7], [wire.OK, wire.UNMET])


def test_rule_24_older_attempt_can_deliver_success_but_not_unmet() -> None:
    harness = ClientHarness(s=(A, B), t=(A, B))
    call = harness.call(operations.DELETE, [S, T])
    first = harness.request()
    attempt = harness.core.state.links[A].in_flight[first.number]
    harness.core.router.retry(attempt.batch, [0, 1])  # while the first attempt is still in flight
    harness.step()
    second = harness.request()
    harness.reply(first, [9, 11], [wire.UNMET, wire.OK])
    assert not call.done
    harness.reply(second, [10, 11], [wire.OK, wire.OK])
    assert columns(call)[::2] == ([10, 11], [wire.OK, wire.OK])


def test_rule_24_client_checks_deadlines_first_after_pause() -> None:
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=300)
    request = harness.request()
    harness.now_ms = 301.0
    harness.reply(request, [10])
    assert failure_of(call).unknown
    assert harness.requests() == []


# --- rule 26: deadlines in the node's clock --------------------------------------------------------------------------


def test_rule_26_request_deadline_is_in_node_clock() -> None:
    harness = ClientHarness()
    harness.now_ms = 40.0
    harness.put(S, T, timeout_ms=300)
    for request in harness.requests():
        assert 0 <= request.deadline_ms - (340.0 + CLOCKS[request.to]) <= 1.0


def test_rule_26_late_status_corrects_clock_estimate() -> None:
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=300)
    first = harness.request()
    harness.reply(first, [0], [wire.LATE], node_ms=harness.node_ms(A) + 10_000)
    harness.wait(BACKOFF_MAX_MS)
    again = harness.request()
    assert again.deadline_ms >= first.deadline_ms + 9_999
    harness.reply(again, [3])
    assert list(call.columns()[0]) == [3]


def test_rule_26_delayed_late_status_keeps_good_clock_estimate() -> None:
    """A request that is delayed for four seconds and refused as late does not show that the estimate is wrong.

    Otherwise the next deadline would be four seconds later than the caller's.
    """
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=9000)
    first = harness.request()
    slow_ms = 4000.0
    harness.now_ms += slow_ms
    harness.reply(first, [0], [wire.LATE])
    harness.wait(BACKOFF_MAX_MS)
    again = harness.request()
    assert again.deadline_ms - first.deadline_ms <= slow_ms * CLOCK_DRIFT + 1.0
    harness.reply(again, [3])
    assert list(call.columns()[0]) == [3]


def test_rule_26_late_status_corrects_drifted_clock_estimate() -> None:
    """The estimate is old, the node's clock runs fast, and its replies are too slow to reveal that.

    Without a correction, every request would be refused as late.
    """
    link, drifted_ms = Link(), 2000.0
    link.record_clock(0.0, 0.0, 0.1)
    age_ms = drifted_ms / CLOCK_DRIFT
    link.assume_max_drift(age_ms)
    link.record_clock(age_ms - 400.0, age_ms + drifted_ms - 200.0, age_ms)
    assert link.offset_ms is not None
    assert link.offset_ms >= drifted_ms


def test_clock_estimate_is_upper_bound_that_tightens_and_ages() -> None:
    link = Link()
    link.record_clock(100.0, 1100.0, 180.0)
    assert link.offset_ms == 1001.0, "assumes that the node replied at the send time"
    link.record_clock(200.0, 1260.0, 300.0)
    assert link.offset_ms == 1001.0, "a slower round trip gives a worse bound"
    link.record_clock(300.0, 1290.0, 310.0)
    assert link.offset_ms == 991.0
    age_ms = 50_000.0
    link.record_clock(310.0, 991.0 + 310.0 + age_ms, 310.0 + age_ms)
    assert link.offset_ms == 991.0, "a long-delayed reply is ignored"
    worse_ms = CLOCK_DRIFT * age_ms - 1
    link.record_clock(310.0 + age_ms, 990.0 + worse_ms + 310.0 + age_ms, 310.0 + age_ms)
    assert link.offset_ms == 991.0 + worse_ms, "an old estimate is replaced within the possible drift"


def test_delayed_hello_does_not_change_clock_estimate() -> None:
    """After a partition of ten minutes, all queued HELLOs are delivered and get immediate replies.

    An old one would make the estimate of the node's clock wrong by the time that it was queued.
    """
    harness = ClientHarness()
    harness.put(S)
    harness.reply(harness.request(), [1])
    harness.silent.add(A)
    harness.put(S)
    harness.wait(ATTEMPT_MS)
    (waited,) = [frame for to, frame in harness.sent if to == A and frame[wire.KIND_OFFSET] == wire.HELLO]
    harness.wait(600_000)
    call = harness.put(S)
    harness.requests()
    body = [wire.decode_body(waited), int(harness.node_ms(A)), "name"]
    harness.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    assert 0 <= harness.request().deadline_ms - (call.deadline_ms + CLOCKS[A]) <= 1.0


@pytest.mark.parametrize("wrong_ms", [0.0, 600_000.0])
def test_far_status_is_retried_only_if_clock_estimate_was_wrong(wrong_ms: float) -> None:
    harness = ClientHarness()
    harness.silent.add(A)
    harness.now_ms = wrong_ms
    call = harness.put(S)
    body = [harness.now_ms - wrong_ms, int(harness.node_ms(A)), "name"]  # the first handshake, so there is no estimate
    harness.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    first = harness.request()
    assert first.deadline_ms - (call.deadline_ms + CLOCKS[A]) == pytest.approx(wrong_ms, abs=1.0)
    harness.reply(first, [0], [wire.FAR])
    if not wrong_ms:
        assert failure_of(call).kind == REFUSED
        return
    harness.wait(BACKOFF_MAX_MS)
    again = harness.request()
    assert 0 <= again.deadline_ms - (call.deadline_ms + CLOCKS[A]) <= 1.0
    harness.reply(again, [3])
    assert list(call.columns()[0]) == [3]


# --- distant and slow nodes -------------------------------------------------------------------------------------------


def distant_harness(round_trip_ms: float) -> ClientHarness:
    """Return a client that has measured this round-trip time to node A in the handshake."""
    harness = ClientHarness()
    harness.silent.add(A)
    call = harness.put(S)
    harness.now_ms += round_trip_ms
    body = [harness.now_ms - round_trip_ms, int(harness.node_ms(A)), "name"]
    harness.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    request = harness.request()
    harness.now_ms += round_trip_ms
    harness.reply(request, [1])
    assert call.done
    return harness


def test_attempt_timeout_grows_with_round_trip_time() -> None:
    for round_trip_ms, is_retried in ((0.0, True), (500.0, False)):
        harness = distant_harness(round_trip_ms)
        harness.put(S)
        harness.requests()
        harness.silent.clear()
        harness.wait(ATTEMPT_MS + 400)
        harness.step()
        assert bool(harness.requests()) == is_retried


def test_reply_after_attempt_timeout_is_accepted() -> None:
    """The node's HELLO replies are queued behind the large reply on a slow link, so the request is not resent."""
    harness = distant_harness(0.0)
    call = harness.call(operations.GET, [S], timeout_ms=20_000)
    request = harness.request()
    for _ in range(30):
        harness.wait(500)
    assert harness.requests() == []
    harness.reply(request, [7], values=["late"])
    assert call.single_result().value == "late"


def test_late_reply_to_pipeline_is_not_applied_in_part() -> None:
    """UNMET is final only in the reply to the latest attempt.

    If only the conditional put were retried, it would run after the delete that follows it in the pipeline.
    """
    harness = ClientHarness()
    call = harness.call(bytes((operations.PUT_IF_PRESENT, operations.DELETE)), [S, S], ["v", None], timeout_ms=60_000)
    first = harness.request()
    harness.wait(3 * ATTEMPT_MS)
    again = harness.requests()[-1]
    harness.reply(first, [9, 10], [wire.UNMET, wire.OK])
    assert not call.done
    harness.reply(again, [0, 0], [wire.NOT_READY, wire.NOT_READY])
    harness.wait(BACKOFF_MAX_MS)
    assert harness.requests()[-1].keys == [S, S]
    harness.wait(500)
    assert harness.requests() == []


def test_number_of_remembered_late_attempts_is_bounded() -> None:
    link = Link()
    for number in range(LATE_LIMIT + 3):
        link.in_flight[number] = BatchAttempt(
            Batch(operations.GET, 0, [0], [0], ["k"], None, None), operations.GET, range(1), 1
        )
        link.mark_late(number)
    assert list(link.late) == [*range(3, LATE_LIMIT + 3)]


# --- large values ----------------------------------------------------------------------------------------------------


def test_transfer_that_makes_progress_is_not_retried() -> None:
    """Each window of fragments takes 400 ms, so 4 MiB take 2 s each way, which exceeds the usual attempt timeout."""
    harness, node, value = ClientHarness(), Fragments(), bytes(2**22)

    def transfer(frames: list[tuple[Address, bytes]]) -> bytes:
        """Exchange fragments and acknowledgements until the node has a request or the call is done."""
        while True:
            harness.now_ms += 400
            harness.step(A, *(frame for _, frame in frames))
            sent, harness.sent = harness.sent, []
            whole = [got for _, frame in sent if (got := node.receive(b"c", frame, harness.now_ms)) is not None]
            frames = node.outgoing([], harness.now_ms)
            for header, frame in whole:
                if header.kind == wire.REQUEST:
                    return frame
            if call.done:
                return b""

    call = harness.call(operations.PUT, [S], [value], 60_000)
    number = wire.decode_body(transfer([]))[0]
    harness.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, [number, 1, 0, None, wire.pack_u64([9]), None]))
    assert call.done
    call = harness.call(operations.GET, [S], None, 60_000)
    reply = wire.encode(
        wire.REPLY, CLUSTER, A, 0, 1, [harness.request().number, 1, 0, None, wire.pack_u64([9]), [value]]
    )
    transfer(node.outgoing([(b"c", reply)], harness.now_ms))
    assert call.single_result().value == value
    assert harness.core.counts["requests"] == 2


def test_client_asks_for_the_map_if_a_node_falls_silent_in_the_middle_of_a_reply() -> None:
    harness = ClientHarness()
    harness.call(operations.GET, [S], None, 60_000)
    body = [harness.request().number, 1, 0, None, wire.pack_u64([9]), [bytes(2**22)]]
    fragments = Fragments().outgoing([(b"c", wire.encode(wire.REPLY, CLUSTER, A, 0, 1, body))], harness.now_ms)
    harness.step(A, fragments[0][1])
    harness.sent.clear()
    harness.wait(2 * ATTEMPT_MS)
    assert (MANAGER, wire.MAP_PULL) in [(to, frame[wire.KIND_OFFSET]) for to, frame in harness.sent]
    assert harness.requests() == []


# --- malformed input --------------------------------------------------------------------------------------------------


def test_malformed_foreign_and_duplicate_replies_are_ignored() -> None:
    harness = ClientHarness()
    call = harness.put(S)
    request = harness.request()
    harness.step(A, b"", b"zk", wire.encode(wire.REPLY, CLUSTER, A, 0, 1, None))
    harness.step(
        A, wire.encode(wire.REPLY, CLUSTER + 1, A, 0, 1, [request.number, 1, 0, None, wire.pack_u64([9]), None])
    )
    harness.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, [[], 1, 0, None, wire.pack_u64([9]), None]))
    harness.step(A, wire.encode(wire.REPLY, CLUSTER, C, 0, 1, [request.number, 1, 0, None, wire.pack_u64([9]), None]))
    harness.step(MANAGER, wire.encode(wire.MAP, CLUSTER, 1, 0, 9, [1, float("inf"), [], b"", b"", b"", [], []]))
    assert not call.done
    harness.reply(request, [4])
    assert list(call.columns()[0]) == [4]
    harness.reply(request, [5])
    assert list(call.columns()[0]) == [4], "a duplicate reply is ignored"


@pytest.mark.parametrize("node_ms", [float("inf"), float("-inf"), float("nan"), 2**64 - 1, -1, "noon", None, True])
def test_reply_with_invalid_node_clock_is_ignored(node_ms: Any) -> None:
    """If the client accepted this clock, it would crash when it computes the deadline of its next request."""
    harness = ClientHarness()
    call = harness.put(S)
    request = harness.request()
    for body in ([request.number, 1, node_ms, None, wire.pack_u64([9]), None], [harness.now_ms, node_ms, "a"]):
        harness.step(A, wire.encode(wire.REPLY if len(body) == 6 else wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    assert not call.done
    again = harness.put(S2)
    harness.reply(request, [4])
    harness.reply(harness.request(), [5])
    assert [*call.columns()[0], *again.columns()[0]] == [4, 5]


def test_reply_with_invalid_statuses_leaves_attempt_in_flight() -> None:
    harness = ClientHarness()
    call = harness.put(S)
    request = harness.request()
    for statuses in (b"", b"\1\1", [0], "x"):
        body = [request.number, 1, 0, statuses, wire.pack_u64([9]), None]
        harness.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, body))
    harness.reply(request, [4])
    assert list(call.columns()[0]) == [4]
