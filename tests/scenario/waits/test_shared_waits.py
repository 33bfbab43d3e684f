"""A shared wait misses no change, and shows none that is not committed (SAFETY 55)."""

import pytest

from tests.scenario.collection_calls import C, call
from tests.scenario.harness import S2, S3, S, T
from tests.scenario.shared_waits import (
    DOUBT,
    ENDED,
    WAITING,
    await_change,
    await_item,
    interests,
    outcome,
    position,
    silent_token,
    version_of,
    waiting_cluster,
    watch,
)
from zkv.core.client.liveness import HELLO_MS
from zkv.core.client.timeouts import ATTEMPT_MS
from zkv.core.client.waits.subscription import ANSWER_MS, REPLACED_MS
from zkv.core.client.waits.waits import DOUBT_MS, POLL_TIMEOUT_MS
from zkv.core.node.waits import subscriptions
from zkv.core.node.waits.watch import WAIT_MS
from zkv.core.protocol import wire
from zkv.core.protocol.streams import ZERO_ID, StreamPage
from zkv.core.protocol.waits import HOLD_MS
from zkv.core.shardmap import ShardMap

NOTICED_MS = HOLD_MS + ATTEMPT_MS + 100
PUSH = "deque.push", [1], False, None
MARKS_MS = 3 * WAIT_MS


def wait_in_every_way(bench):
    return [await_change(bench), watch(bench), await_item(bench, C)]


# --- changes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_early", [False, True], ids=["after the registration", "before the registration"])
def test_rule_55_write_after_the_read_ends_every_kind_of_wait(is_early):
    bench = waiting_cluster()
    held = bench.hold("a", "P", "REQUEST")
    waits = wait_in_every_way(bench)
    if not is_early:
        bench.heal(held)
        assert (interests(bench), *map(outcome, waits)) == (3, WAITING, WAITING, WAITING)
    bench.put("P", S, "new")
    call(bench, *PUSH)
    bench.heal()
    assert list(map(outcome, waits)) == [version_of(bench), ["new"], True]
    assert interests(bench) == 0


def test_rule_55_stream_that_comes_and_goes_before_the_registration_ends_the_wait():
    bench = waiting_cluster()
    held = bench.hold("a", "P", "REQUEST")
    behind = await_change(bench, C, call=["stream.read", ZERO_ID, None, 1, False])
    (last,) = call(bench, "stream.add", [(b"", 1)], None, 0)
    call(bench, "stream.clear")
    bench.heal(held)
    assert StreamPage(*wire.unpack(behind.columns()[1][0].packed)).trimmed == last
    caught_up = await_change(bench, C, version=0, call=["stream.read", last, None, 1, False])
    bench.advance(100)
    assert outcome(caught_up) == WAITING


def test_rule_55_results_and_events_wait_for_the_commit():
    bench = waiting_cluster()
    change, events, length = await_change(bench), watch(bench), await_change(bench, C, call=["deque.length"])
    held = bench.hold("P", "B", "BATCH")
    bench.put("P", S, "new")
    call(bench, *PUSH)
    bench.advance(100)
    assert list(map(outcome, (change, length))) == [WAITING, WAITING]
    assert outcome(events) == WAITING
    bench.heal(held)
    assert list(map(outcome, (change, events, length))) == [version_of(bench), ["new"], version_of(bench, C)]
    assert wire.unpack(length.columns()[1][0].packed) == 1


def test_expiry_ends_waits_without_any_request():
    bench = waiting_cluster()
    bench.touch("P", S, 200)
    change, events = await_change(bench), watch(bench)
    bench.advance(1000)
    assert (outcome(change), outcome(events)) == (0, [None])


def test_writes_to_other_keys_end_no_wait():
    bench = waiting_cluster()
    waits = wait_in_every_way(bench)
    bench.put("P", S3, "other")
    bench.advance(3 * POLL_TIMEOUT_MS)
    assert list(map(outcome, waits)) == [WAITING] * 3


def test_wait_ends_without_a_failure_at_its_deadline():
    bench = waiting_cluster()
    change = await_change(bench, wait_ms=100)
    bench.advance(102)
    assert (outcome(change), interests(bench)) == (ENDED, 0)


@pytest.mark.parametrize("link", [("a", "P"), ("P", "a")], ids=["poll", "reply"])
def test_rule_55_wait_whose_node_is_silent_at_its_end_is_in_doubt(link):
    bench = waiting_cluster()
    change = await_change(bench, wait_ms=100)
    bench.drop(*link)
    bench.advance(100 + ANSWER_MS + 2)
    assert outcome(change) == DOUBT


def test_rule_55_wait_at_two_nodes_needs_the_answers_of_both():
    bench = waiting_cluster()
    items = await_item(bench, C, T, wait_ms=100)
    held = bench.hold("Q", "a")
    bench.advance(200)
    assert outcome(items) == WAITING
    bench.heal(held)
    assert (items.done, *items.columns()[0], *items.columns()[2]) == (True, 0, 0, wire.OK, wire.OK)


def test_wait_without_time_gets_the_item_that_is_there():
    bench = waiting_cluster()
    call(bench, *PUSH)
    assert outcome(await_item(bench, C, wait_ms=0)) is True


@pytest.mark.parametrize("priority", [0, 5])
def test_rule_55_job_wakes_a_worker_when_its_delay_and_then_its_lease_ends(priority):
    bench = waiting_cluster()
    call(bench, "queue.put", [(b"id", "work", priority, 300, 0, False)])
    for _ in range(2):
        job = await_item(bench, C)
        bench.advance(290)
        assert outcome(job) == WAITING
        bench.advance(20)
        assert outcome(job) is True
        assert call(bench, "queue.take_with_causes", 1, 300, None)


# --- marks ------------------------------------------------------------------------------------------------------------


def test_marks_advance_the_token_of_a_silent_watch():
    bench = waiting_cluster()
    silent = watch(bench)
    bench.put("P", S2, "other")
    bench.advance(MARKS_MS)
    assert silent_token(bench, silent) == position(bench)


def test_rule_55_marks_do_not_pass_an_uncommitted_write():
    bench = waiting_cluster()
    silent, committed = watch(bench), position(bench)
    held = bench.hold("P", "B", "BATCH")
    bench.put("P", S2, "other")
    bench.advance(MARKS_MS)
    assert silent_token(bench, silent) == committed
    bench.heal(held)
    bench.advance(MARKS_MS)
    assert silent_token(bench, silent) == position(bench) > committed


def test_rule_55_marks_of_earlier_watches_do_not_pass_the_events_of_a_new_one():
    bench = waiting_cluster()
    silent, token = watch(bench, S3), position(bench)
    bench.put("P", S, "new")
    bench.advance(MARKS_MS)
    assert silent_token(bench, silent) > token
    held = bench.hold("a", "P", "REQUEST")
    late = watch(bench, token=token)
    assert silent_token(bench, late) == token
    bench.heal(held)
    assert outcome(late) == ["new"]


def test_rule_55_marks_do_not_pass_events_for_which_a_reply_has_no_room(monkeypatch):
    monkeypatch.setattr(subscriptions, "REPLY_BYTES", 1)
    bench = waiting_cluster()
    first, second, token = watch(bench), watch(bench), position(bench)
    held = bench.hold("a", "P", "REQUEST")
    bench.put("P", S, "new")
    assert outcome(first) == ["new"]
    assert silent_token(bench, second) == token
    bench.heal(held)
    assert outcome(second) == ["new"]


@pytest.mark.parametrize("last_write", ["put", "call", "touch", "delete of a collection"])
def test_watch_that_is_behind_without_events_is_examined_only_once(last_write):
    bench = waiting_cluster()
    token = position(bench)
    call(bench, *PUSH)
    if last_write == "put":
        bench.put("P", S3, "other")
    elif last_write == "touch":
        bench.touch("P", C, 60_000)
    elif last_write != "call":
        bench.delete("P", C)
        bench.advance(MARKS_MS)
    silent = watch(bench, token=token)
    bench.advance(MARKS_MS)
    assert silent_token(bench, silent) == position(bench)
    assert not any(known.due for known in bench.node("P").dispatcher.subscriptions._by_client.values())


# --- the network ------------------------------------------------------------------------------------------------------


def test_rule_55_lost_reply_leaves_its_waits_in_doubt():
    bench = waiting_cluster()
    waits = wait_in_every_way(bench)
    lost = bench.drop("P", "a", "REPLY")
    bench.put("P", S, "new")
    bench.heal(lost)
    bench.advance(NOTICED_MS)
    assert list(map(outcome, waits)) == [DOUBT] * 3


@pytest.mark.parametrize("limit_ms", [4000, 60_000], ids=["refused poll", "accepted poll"])
@pytest.mark.parametrize("link", [("a", "P", "REQUEST"), ("P", "a", "REPLY")], ids=["poll", "reply"])
@pytest.mark.parametrize("is_broken", [False, True], ids=["silently", "with its connection"])
def test_loss_of_a_first_poll_is_noticed_by_its_timeout_or_at_once_if_the_connection_breaks(limit_ms, link, is_broken):
    bench = waiting_cluster(timeout_limit_ms=limit_ms)
    lost = bench.drop(*link)
    change = await_change(bench)
    bench.put("P", S, "new", timeout_ms=100)
    bench.heal(lost)
    bench.advance(1000)
    assert outcome(change) == WAITING
    if is_broken:
        bench.processes["a"].core.disconnected(bench.boot("P"))
        bench.resume("a")
    bench.advance(200 if is_broken else NOTICED_MS - 1000)
    assert outcome(change) in (DOUBT, version_of(bench))


def test_wait_takes_a_newer_map_from_its_call_and_needs_no_manager():
    bench = waiting_cluster()
    earlier = await_change(bench)
    bench.drop("a", "M")
    bench.crash("P")
    bench.decide(s="B", dead="P")
    bench.tell("B", "Q", "C")
    item = await_item(bench, C, known_map=bench.map)
    bench.advance(DOUBT_MS + HELLO_MS)
    assert (outcome(earlier), outcome(item), interests(bench, "B")) == (DOUBT, WAITING, 1)


@pytest.mark.parametrize("kind", ["older", "other cluster", "other shards"])
def test_wait_ignores_an_unsuitable_map_of_its_call(kind):
    bench = waiting_cluster()
    own = bench.processes["a"].core.map
    cluster = own.cluster + 1 if kind == "other cluster" else own.cluster
    version = own.version - 1 if kind == "older" else own.version + 1
    shards = own.shards[:1] if kind == "other shards" else own.shards
    item = await_item(bench, C, known_map=ShardMap(cluster, version, own.members, shards))
    assert bench.processes["a"].core.map is own
    assert (outcome(item), interests(bench)) == (WAITING, 1)


def test_rule_55_marks_after_a_lost_reply_do_not_pass_its_events():
    bench = waiting_cluster()
    events, token = watch(bench), position(bench)
    lost = bench.drop("P", "a", "REPLY")
    bench.put("P", S, "new")
    bench.heal(lost)
    bench.advance(WAIT_MS)
    bench.put("P", S3, "other")
    watch(bench, S2, token=token)
    bench.advance(REPLACED_MS + 10)
    assert (outcome(events), list(events.columns()[0])) == (DOUBT, [token])


def test_rule_55_lost_poll_is_sent_again():
    bench = waiting_cluster()
    first = await_change(bench)
    lost = bench.drop("a", "P", "REQUEST")
    second = await_change(bench, S2)
    bench.heal(lost)
    bench.put("P", S2, "new")
    bench.advance(NOTICED_MS)
    assert (outcome(first), outcome(second)) == (WAITING, version_of(bench, S2))


def test_rule_55_poll_that_overtakes_a_lost_one_leaves_its_waits_in_doubt():
    bench = waiting_cluster()
    lost = bench.drop("a", "P", "REQUEST")
    first = await_change(bench)
    bench.heal(lost)
    second = await_change(bench, S2)
    bench.advance(REPLACED_MS + 10)
    assert (outcome(first), outcome(second)) == (DOUBT, DOUBT)
    again = await_change(bench)
    assert (outcome(again), interests(bench)) == (WAITING, 1)


@pytest.mark.parametrize("limit_ms", [4000, 60_000], ids=["refused polls", "accepted polls"])
@pytest.mark.parametrize("is_replaced", [False, True], ids=["first wait goes on", "first wait is cancelled"])
def test_failure_of_the_poll_after_a_lost_one_ends_the_waits_at_once(limit_ms, is_replaced):
    bench = waiting_cluster(timeout_limit_ms=limit_ms)
    lost = bench.drop("a", "P", "REQUEST")
    first = await_change(bench)
    bench.heal(lost)
    bench.put("P", S2, "new", timeout_ms=100)
    if is_replaced:
        bench.processes["a"].core.abandon(first)
        bench.resume("a")
    second = await_change(bench, S2, version=0)
    bench.advance(DOUBT_MS + 10)
    assert first.done
    assert outcome(second) in (DOUBT, version_of(bench, S2))


def test_rule_55_waits_end_as_soon_as_a_partition_heals():
    bench = waiting_cluster()
    waits = wait_in_every_way(bench)
    bench.drop("a", "P"), bench.drop("P", "a")
    bench.put("P", S, "new")
    bench.advance(NOTICED_MS)
    bench.heal()
    bench.advance(HELLO_MS + 10)
    assert list(map(outcome, waits)) == [DOUBT] * 3


def test_duplicate_of_a_held_poll_changes_nothing():
    bench = waiting_cluster()
    held = bench.hold("a", "P", "REQUEST")
    events = watch(bench)
    (frame,) = held.held
    bench.heal(held)
    bench.replay(frame)
    assert (outcome(events), interests(bench)) == (WAITING, 1)
    bench.put("P", S, "new")
    assert outcome(events) == ["new"]
    bench.replay(frame)
    assert interests(bench) == 0


def test_reordered_and_duplicated_replies_are_read_once_in_the_order_of_their_polls():
    bench = waiting_cluster()
    events = watch(bench)
    held = bench.hold("P", "a", "REPLY")
    bench.put("P", S, "new")
    change = await_change(bench, S2)
    bench.put("P", S2, "other")
    first, second = held.held
    bench.replay(second)
    assert (outcome(events), outcome(change)) == (WAITING, WAITING)
    for frame in (first, second, first):
        bench.replay(frame)
    assert (outcome(events), outcome(change)) == (["new"], version_of(bench, S2))


def test_poll_that_overtakes_the_first_leaves_the_waits_in_doubt():
    bench = waiting_cluster()
    held = bench.hold("a", "P", "REQUEST")
    waits = [await_change(bench), watch(bench)]
    held.held.reverse()
    bench.heal(held)
    bench.advance(POLL_TIMEOUT_MS)
    assert list(map(outcome, waits)) == [DOUBT, DOUBT]


# --- map changes ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("told", ["a", "P"])
def test_rule_55_waits_at_a_deposed_primary_end_in_doubt(told):
    bench = waiting_cluster()
    waits = wait_in_every_way(bench)
    bench.drop("a", "M")
    bench.drop("a", "P", "MAP_PULL")
    bench.drop("P", "a" if told == "a" else "M")
    bench.decide(s="B")
    bench.tell(told)
    bench.advance(DOUBT_MS + 10)
    assert list(map(outcome, waits)) == [DOUBT] * 3


def test_rule_55_waits_end_in_doubt_at_a_primary_that_only_the_client_can_reach():
    bench = waiting_cluster()
    waits = wait_in_every_way(bench)
    for other in "MBQC":
        bench.drop("P", other)
        bench.drop(other, "P")
    bench.decide(s="B")
    bench.tell("B", "Q", "C")
    bench.advance(POLL_TIMEOUT_MS)
    assert bench.put("B", S, "new").status == "OK"
    assert list(map(outcome, waits)) == [DOUBT] * 3


def test_rule_55_write_that_is_lost_with_its_primary_is_never_shown():
    bench = waiting_cluster()
    change, events, token = await_change(bench), watch(bench), position(bench)
    bench.drop("P", "B")
    bench.put("P", S, "lost")
    bench.advance(MARKS_MS)
    bench.change(s="B")
    assert (outcome(change), outcome(events), list(events.columns()[0])) == (DOUBT, DOUBT, [token])


def test_rule_55_version_of_a_later_epoch_is_not_answered_with_older_data():
    bench = waiting_cluster()
    change = await_change(bench, version=version_of(bench) + wire.COUNTER_MASK + 1)
    bench.advance(DOUBT_MS + 10)
    assert outcome(change) == DOUBT


def test_no_change_is_missed_across_a_new_epoch_of_the_same_primary():
    bench = waiting_cluster()
    change, events = await_change(bench), watch(bench)
    bench.change(s="P")
    bench.advance(2000)
    assert bench.put("P", S, "new").status == "OK"
    assert outcome(change) in (DOUBT, version_of(bench))
    assert outcome(events) in (DOUBT, ["new"])


def test_move_of_one_shard_leaves_no_wait_for_another_without_its_change():
    bench = waiting_cluster(s="PB", t="PB")
    staying, moving = await_change(bench), await_change(bench, T)
    bench.change(t="BP")
    bench.advance(2000)
    assert (outcome(staying), outcome(moving), interests(bench)) == (WAITING, DOUBT, 1)
    bench.put("P", S, "new")
    assert outcome(staying) == version_of(bench)


# --- lines ------------------------------------------------------------------------------------------------------------


def test_cancelled_wait_leaves_the_line():
    bench = waiting_cluster("b", "c")
    cancelled, second, third = (await_item(bench, C, pid=pid) for pid in "abc")
    bench.processes["a"].core.abandon(cancelled)
    bench.resume("a")
    assert interests(bench) == 2
    call(bench, *PUSH)
    assert (outcome(second), outcome(third)) == (True, WAITING)
