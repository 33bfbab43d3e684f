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
from zkv.core.client.batches import Attempt, Batch
from zkv.core.client.calls import REFUSED, Call
from zkv.core.client.links import CLOCK_DRIFT, LATE_LIMIT, Link
from zkv.core.client.retry_policy import BACKOFF_MAX_MS
from zkv.core.client.routing import BATCH_OPS, SMALL_OPS
from zkv.core.client.sending import ATTEMPT_MS, HOLD_MS, WINDOW
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.shardmap import DEAD, DOWN, Delta, Shard
from zkv.core.transport.fragments import Fragments

# --- routing and merging ---------------------------------------------------------------------------------------------


def test_operations_go_to_their_primaries_and_merge_in_the_callers_order() -> None:
    talk = ClientHarness()
    call = talk.put(T, S, T2)
    to_b, to_a = sorted(talk.requests(), key=lambda request: request.to == A)
    assert (to_b.to, to_b.keys, to_b.values) == (B, [T, T2], [f"v{T}", f"v{T2}"])
    assert (to_a.to, to_a.keys, to_a.indices) == (A, [S], None)
    assert to_a.batch != to_b.batch
    talk.reply(to_a, [10])
    assert not call.done
    talk.reply(to_b, [20, 21])
    assert list(call.columns()[0]) == [20, 10, 21]
    assert list(call.columns()[3]) == [B, A, B]


def test_values_and_misses_of_a_read_come_back_in_place() -> None:
    talk = ClientHarness()
    call = talk.call(operations.GET, [S, T, S2])
    for request in talk.requests():
        talk.reply(request, [7] * len(request.keys), values=[f"is {key}" for key in request.keys])
    assert list(call.columns()[1]) == [f"is {S}", f"is {T}", f"is {S2}"]


def test_long_calls_are_cut_and_the_window_bounds_what_is_under_way() -> None:
    talk = ClientHarness()
    talk.call(operations.GET, [S] * (BATCH_OPS * (WINDOW + 2) - 5))
    requests = talk.requests()
    assert len(requests) == WINDOW
    assert {len(request.keys) for request in requests} == {BATCH_OPS}
    talk.reply(requests[0], [1] * BATCH_OPS, values=["v"] * BATCH_OPS)
    assert len(talk.requests()) == 1


@pytest.mark.parametrize("count", [2, SMALL_OPS + 1])
def test_no_other_thread_ever_finds_a_call_done_that_is_being_routed(count: int) -> None:
    """The thread that waits for a call may look at any moment, and takes the results as soon as the call is done. So a
    call must not seem done while only a part of its operations has been routed."""
    found: list[bool] = []

    class Watched(str):
        def encode(self, *how: str) -> bytes:  # called for each key while the call is routed
            found.append(call.done)
            return super().encode(*how)

    talk = ClientHarness()
    call = Call(operations.GET, [Watched(S) for _ in range(count)], None, talk.now_ms, talk.now_ms + 1000.0)
    talk.core.submit(call)
    talk.step()
    assert found
    assert not any(found)


def test_an_empty_call_is_done_at_once() -> None:
    assert ClientHarness().call(operations.GET, []).done


def test_a_refused_part_is_tried_again_and_merged_by_index() -> None:
    talk = ClientHarness()
    call = talk.put(S, S2, S3)
    first = talk.request()
    talk.reply(first, [10, 0, 12], [wire.OK, wire.NOT_READY, wire.OK])
    assert not call.done
    talk.wait(BACKOFF_MAX_MS)
    again = talk.request()
    assert (again.batch, again.indices, again.keys, again.attempt) == (first.batch, [1], [S2], 2)
    talk.reply(again, [31])
    assert list(call.columns()[0]) == [10, 31, 12]


def test_parts_that_end_up_at_two_primaries_keep_their_identity() -> None:
    talk = ClientHarness(s=(A, B), t=(A, C))
    call = talk.put(S, T, S2)
    first = talk.request()
    talk.send_map(map_of((B,), (C,), 2, a=DEAD))
    by_node = {request.to: request for request in talk.requests()}
    assert (by_node[B].batch, by_node[B].indices) == (first.batch, [0, 2])
    assert (by_node[C].batch, by_node[C].indices) == (first.batch, [1])
    assert {request.map_version for request in by_node.values()} == {2}
    talk.reply(by_node[C], [21], map_version=2)
    talk.reply(by_node[B], [10, 12], map_version=2)
    assert list(call.columns()[0]) == [10, 21, 12]


def test_a_newer_map_shown_by_a_node_is_pulled_from_it_and_the_manager() -> None:
    talk = ClientHarness()
    talk.put(S)
    talk.reply(talk.request(), [0], [wire.MOVED], map_version=2)
    assert "MAP_PULL" in talk.kinds(A)
    assert "MAP_PULL" in talk.kinds(MANAGER)
    talk.send_map(map_of((B,), (B, C), 2))
    assert talk.request().to == B, "a new map cuts the pause short"


def test_the_map_is_given_to_a_node_that_asks() -> None:
    talk = ClientHarness()
    talk.step(A, wire.encode(wire.MAP_PULL, CLUSTER, A, 0, 1, None))
    assert talk.kinds(A) == ["MAP"]


def test_deltas_fit_or_the_map_is_pulled() -> None:
    talk = ClientHarness()
    for base, version in ((1, 2), (4, 5)):
        delta = Delta(CLUSTER, base, version, {0: Shard(version, version, (C,))})
        talk.step(MANAGER, wire.encode(wire.MAP_DELTA, CLUSTER, 1, 0, version, delta.to_wire()))
    assert talk.core.map.version == 2
    assert talk.core.map.shards[0].primary == C
    assert talk.kinds(MANAGER) == ["MAP_PULL"]


def test_who_waits_for_a_dead_primary_asks_for_the_map_but_not_all_the_time() -> None:
    """The map that names another may have been sent while the client did not hear the manager."""
    talk = ClientHarness()
    talk.send_map(map_of((A, B), (B, C), version=2, a=DEAD, b=DOWN))
    talk.put(S)
    talk.sent.clear()
    turns = 0
    while talk.now_ms < 5000:
        talk.wait(talk.core.next_wake_ms - talk.now_ms)
        turns += 1
    assert talk.kinds(MANAGER).count("MAP_PULL") >= 5
    assert turns < 100


# --- rule 24: identity -----------------------------------------------------------------------------------------------


def test_rule_24_a_retry_has_the_batch_number_of_its_first_try() -> None:
    talk = ClientHarness()
    call = talk.put(S)
    first = talk.request()
    talk.wait(ATTEMPT_MS)
    second = talk.request()
    assert (second.batch, second.attempt, second.number) == (first.batch, 2, first.number + 1)
    talk.reply(second, [10])
    assert call.done
    talk.put(S)
    assert talk.request().batch == first.batch + 1


def test_rule_24_the_watermark_is_the_lowest_batch_without_all_results() -> None:
    talk = ClientHarness()
    for _ in range(3):
        talk.put(S)
        talk.wait(HOLD_MS)
    one, two, three = talk.requests()
    assert (one.watermark, two.watermark, three.watermark) == (1, 1, 1)
    talk.reply(two, [1])
    talk.put(S)
    assert talk.request().watermark == 1
    talk.wait(HOLD_MS)
    talk.reply(one, [1])
    talk.put(S)
    assert talk.request().watermark == 3


def test_rule_24_a_call_that_was_given_up_is_below_the_watermark() -> None:
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=100)
    talk.requests()
    talk.wait(100)
    assert call.failure
    talk.put(S)
    assert talk.request().watermark == 2
    talk.wait(HOLD_MS)
    abandoned = talk.put(S)
    talk.core.abandon(abandoned)
    talk.wait(HOLD_MS)
    talk.requests()
    talk.put(S)
    assert talk.request().watermark == 2, "only the lowest counts"


def test_rule_24_missing_counts_only_as_the_answer_to_the_latest_try() -> None:
    talk = ClientHarness()
    call = talk.call(operations.DELETE, [S, S2])
    first = talk.request()
    talk.reply(first, [0, 0], [wire.NOT_READY, wire.NOT_READY])
    talk.wait(BACKOFF_MAX_MS)
    second = talk.request()
    # Another reply to the first try is ignored: its request number has been answered.
    talk.reply(first, [9, 9], [wire.UNMET, wire.UNMET])
    assert not call.done
    talk.reply(second, [12, 7], [wire.OK, wire.UNMET])
    assert columns(call)[::2] == ([12, 7], [wire.OK, wire.UNMET])


def test_rule_24_an_older_trys_missing_is_no_answer_but_its_success_is() -> None:
    talk = ClientHarness(s=(A, B), t=(A, B))
    call = talk.call(operations.DELETE, [S, T])
    first = talk.request()
    attempt = talk.core.state.links[A].in_flight[first.number]
    talk.core.router.retry(attempt.batch, [0, 1])  # while the first is still under way
    talk.step()
    second = talk.request()
    talk.reply(first, [9, 11], [wire.UNMET, wire.OK])
    assert not call.done
    talk.reply(second, [10, 11], [wire.OK, wire.OK])
    assert columns(call)[::2] == ([10, 11], [wire.OK, wire.OK])


def test_rule_24_a_client_that_wakes_from_a_pause_looks_at_its_deadlines_first() -> None:
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=300)
    request = talk.request()
    talk.now_ms = 301.0
    talk.reply(request, [10])
    assert failure_of(call).unknown
    assert talk.requests() == []


# --- rule 26: deadlines in the node's clock --------------------------------------------------------------------------


def test_rule_26_a_request_names_its_deadline_in_the_nodes_clock() -> None:
    talk = ClientHarness()
    talk.now_ms = 40.0
    talk.put(S, T, timeout_ms=300)
    for request in talk.requests():
        assert 0 <= request.deadline_ms - (340.0 + CLOCKS[request.to]) <= 1.0


def test_rule_26_a_late_refusal_corrects_the_estimate() -> None:
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=300)
    first = talk.request()
    talk.reply(first, [0], [wire.LATE], node_ms=talk.node_ms(A) + 10_000)
    talk.wait(BACKOFF_MAX_MS)
    again = talk.request()
    assert again.deadline_ms >= first.deadline_ms + 9_999
    talk.reply(again, [3])
    assert list(call.columns()[0]) == [3]


def test_rule_26_a_refusal_that_was_long_under_way_spoils_no_good_estimate() -> None:
    """A request waits for four seconds in a link, so it comes late and is refused: that says nothing against the clock.
    Else the next deadline would be four seconds beyond what the caller gave."""
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=9000)
    first = talk.request()
    slow_ms = 4000.0
    talk.now_ms += slow_ms
    talk.reply(first, [0], [wire.LATE])
    talk.wait(BACKOFF_MAX_MS)
    again = talk.request()
    assert again.deadline_ms - first.deadline_ms <= slow_ms * CLOCK_DRIFT + 1.0
    talk.reply(again, [3])
    assert list(call.columns()[0]) == [3]


def test_rule_26_a_refusal_corrects_an_estimate_from_which_the_clock_has_drifted_away() -> None:
    """An exact estimate is old, the node's clock is quick, and its answers take too long to show that. Without a
    correction all requests come late, for ever. (Found by the simulator.)"""
    link, drifted_ms = Link(), 2000.0
    link.record_clock(0.0, 0.0, 0.1)
    age_ms = drifted_ms / CLOCK_DRIFT
    link.assume_max_drift(age_ms)
    link.record_clock(age_ms - 400.0, age_ms + drifted_ms - 200.0, age_ms)
    assert link.offset_ms is not None
    assert link.offset_ms >= drifted_ms


def test_the_clock_estimate_is_an_upper_bound_that_tightens_and_ages() -> None:
    link = Link()
    link.record_clock(100.0, 1100.0, 180.0)
    assert link.offset_ms == 1001.0, "as if the node had answered the moment we asked"
    link.record_clock(200.0, 1260.0, 300.0)
    assert link.offset_ms == 1001.0, "a slower round trip says less"
    link.record_clock(300.0, 1290.0, 310.0)
    assert link.offset_ms == 991.0
    age_ms = 50_000.0
    link.record_clock(310.0, 991.0 + 310.0 + age_ms, 310.0 + age_ms)
    assert link.offset_ms == 991.0, "an answer that was under way for all this time says nothing"
    worse_ms = CLOCK_DRIFT * age_ms - 1
    link.record_clock(310.0 + age_ms, 990.0 + worse_ms + 310.0 + age_ms, 310.0 + age_ms)
    assert link.offset_ms == 991.0 + worse_ms, "clocks drift: an old estimate gives way to what may be so by now"


def test_greetings_that_waited_for_a_connection_say_nothing_of_a_clock() -> None:
    """After ten minutes without a network all HELLOs that waited are sent, and answered at once. An old one would make
    the estimate of the node's clock wrong by the time that it waited."""
    talk = ClientHarness()
    talk.put(S)
    talk.reply(talk.request(), [1])
    talk.silent.add(A)
    talk.put(S)
    talk.wait(ATTEMPT_MS)
    (waited,) = [frame for to, frame in talk.sent if to == A and frame[3] == wire.HELLO]
    talk.wait(600_000)
    call = talk.put(S)
    talk.requests()
    body = [wire.decode_body(waited), int(talk.node_ms(A)), "name"]
    talk.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    assert 0 <= talk.request().deadline_ms - (call.deadline_ms + CLOCKS[A]) <= 1.0


@pytest.mark.parametrize("wrong_ms", [0.0, 600_000.0])
def test_a_deadline_that_is_too_far_away_is_the_clocks_fault_or_the_callers(wrong_ms: float) -> None:
    talk = ClientHarness()
    talk.silent.add(A)
    talk.now_ms = wrong_ms
    call = talk.put(S)
    body = [talk.now_ms - wrong_ms, int(talk.node_ms(A)), "name"]  # the very first greeting: nothing else is known
    talk.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    first = talk.request()
    assert first.deadline_ms - (call.deadline_ms + CLOCKS[A]) == pytest.approx(wrong_ms, abs=1.0)
    talk.reply(first, [0], [wire.FAR])
    if not wrong_ms:
        assert failure_of(call).kind == REFUSED
        return
    talk.wait(BACKOFF_MAX_MS)
    again = talk.request()
    assert 0 <= again.deadline_ms - (call.deadline_ms + CLOCKS[A]) <= 1.0
    talk.reply(again, [3])
    assert list(call.columns()[0]) == [3]


# --- far away, or slow ------------------------------------------------------------------------------------------------


def far(round_trip_ms: float) -> ClientHarness:
    """A client that has learned from a greeting how long an answer of node A takes."""
    talk = ClientHarness()
    talk.silent.add(A)
    call = talk.put(S)
    talk.now_ms += round_trip_ms
    body = [talk.now_ms - round_trip_ms, int(talk.node_ms(A)), "name"]
    talk.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    request = talk.request()
    talk.now_ms += round_trip_ms
    talk.reply(request, [1])
    assert call.done
    return talk


def test_patience_with_a_node_follows_how_far_it_is() -> None:
    for round_trip_ms, asked_twice in ((0.0, True), (500.0, False)):
        talk = far(round_trip_ms)
        talk.put(S)
        talk.requests()
        talk.silent.clear()
        talk.wait(ATTEMPT_MS + 400)
        talk.step()
        assert bool(talk.requests()) == asked_twice


def test_a_late_answer_counts() -> None:
    """The node's answers to HELLOs are missing, too: they are behind the long reply on a slow link. So the request is
    not sent again."""
    talk = far(0.0)
    call = talk.call(operations.GET, [S], timeout_ms=20_000)
    request = talk.request()
    for _ in range(30):
        talk.wait(500)
    assert talk.requests() == []
    talk.reply(request, [7], values=["late"])
    assert call.single_result().value == "late"


def test_a_late_answer_to_a_pipeline_does_not_tear_it_apart() -> None:
    """An UNMET only counts in the answer to the latest try. If the conditional put alone were tried again, it would run
    after the delete that follows it in the pipeline. (Found by the simulator.)"""
    talk = ClientHarness()
    call = talk.call(bytes((operations.PUT_IF_PRESENT, operations.DELETE)), [S, S], ["v", None], timeout_ms=60_000)
    first = talk.request()
    talk.wait(3 * ATTEMPT_MS)
    again = talk.requests()[-1]
    talk.reply(first, [9, 10], [wire.UNMET, wire.OK])
    assert not call.done
    talk.reply(again, [0, 0], [wire.NOT_READY, wire.NOT_READY])
    talk.wait(BACKOFF_MAX_MS)
    assert talk.requests()[-1].keys == [S, S]
    talk.wait(500)
    assert talk.requests() == []


def test_late_answers_that_are_waited_for_are_bounded() -> None:
    link = Link()
    for number in range(LATE_LIMIT + 3):
        link.in_flight[number] = Attempt(
            Batch(operations.GET, 0, [0], [0], ["k"], None, None), operations.GET, range(1), 1
        )
        link.mark_late(number)
    assert list(link.late) == [*range(3, LATE_LIMIT + 3)]


# --- large values ----------------------------------------------------------------------------------------------------


def test_what_is_on_its_way_is_not_sent_again_however_long_it_takes() -> None:
    """Each window of pieces takes 400 ms, so a value of 4 MiB takes 2 s each way: longer than the client usually waits
    before it tries again."""
    talk, node, value = ClientHarness(), Fragments(), bytes(2**22)

    def transfer(frames: list[tuple[Address, bytes]]) -> bytes:
        """Exchange pieces and acknowledgements until the node has a request, or the call is done."""
        while True:
            talk.now_ms += 400
            talk.step(A, *(frame for _, frame in frames))
            sent, talk.sent = talk.sent, []
            whole = [got for _, frame in sent if (got := node.receive(b"c", frame, talk.now_ms)) is not None]
            frames = node.outgoing([], talk.now_ms)
            for header, frame in whole:
                if header.kind == wire.REQUEST:
                    return frame
            if call.done:
                return b""

    call = talk.call(operations.PUT, [S], [value], 60_000)
    number = wire.decode_body(transfer([]))[0]
    talk.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, [number, 1, 0, None, wire.pack_u64([9]), None]))
    assert call.done
    call = talk.call(operations.GET, [S], None, 60_000)
    reply = wire.encode(wire.REPLY, CLUSTER, A, 0, 1, [talk.request().number, 1, 0, None, wire.pack_u64([9]), [value]])
    transfer(node.outgoing([(b"c", reply)], talk.now_ms))
    assert call.single_result().value == value
    assert talk.core.counts["requests"] == 2


# --- whatever arrives ------------------------------------------------------------------------------------------------


def test_strange_answers_are_ignored() -> None:
    talk = ClientHarness()
    call = talk.put(S)
    request = talk.request()
    talk.step(A, b"", b"zk", wire.encode(wire.REPLY, CLUSTER, A, 0, 1, None))
    talk.step(A, wire.encode(wire.REPLY, CLUSTER + 1, A, 0, 1, [request.number, 1, 0, None, wire.pack_u64([9]), None]))
    talk.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, [[], 1, 0, None, wire.pack_u64([9]), None]))
    talk.step(A, wire.encode(wire.REPLY, CLUSTER, C, 0, 1, [request.number, 1, 0, None, wire.pack_u64([9]), None]))
    talk.step(MANAGER, wire.encode(wire.MAP, CLUSTER, 1, 0, 9, [1, float("inf"), [], b"", b"", b"", [], []]))
    assert not call.done
    talk.reply(request, [4])
    assert list(call.columns()[0]) == [4]
    talk.reply(request, [5])
    assert list(call.columns()[0]) == [4], "a duplicate"


@pytest.mark.parametrize("node_ms", [float("inf"), float("-inf"), float("nan"), 2**64 - 1, -1, "noon", None, True])
def test_a_clock_that_cannot_be_is_not_believed(node_ms: Any) -> None:
    """If the client took it for the node's clock, it would crash when it computes the deadline of its next request."""
    talk = ClientHarness()
    call = talk.put(S)
    request = talk.request()
    for body in ([request.number, 1, node_ms, None, wire.pack_u64([9]), None], [talk.now_ms, node_ms, "a"]):
        talk.step(A, wire.encode(wire.REPLY if len(body) == 6 else wire.HELLO_ACK, CLUSTER, A, 0, 1, body))
    assert not call.done
    again = talk.put(S2)
    talk.reply(request, [4])
    talk.reply(talk.request(), [5])
    assert [*call.columns()[0], *again.columns()[0]] == [4, 5]


def test_a_reply_whose_statuses_do_not_fit_leaves_its_try_open() -> None:
    talk = ClientHarness()
    call = talk.put(S)
    request = talk.request()
    for statuses in (b"", b"\1\1", [0], "x"):
        body = [request.number, 1, 0, statuses, wire.pack_u64([9]), None]
        talk.step(A, wire.encode(wire.REPLY, CLUSTER, A, 0, 1, body))
    talk.reply(request, [4])
    assert list(call.columns()[0]) == [4]
