"""Scripts of calls on a cluster without faults agree with the simulator's model. Mutations must make them disagree."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.checkers.serializability import OK
from tests.checkers.violations import Violation
from tests.sim.directed import HOUR_MS, KEY, OTHER, Script, call
from tests.simulator.transactions.functions import GaveUp
from tests.simulator.transactions.history import SeenScan
from tests.simulator.transactions.model import RANGE, VALUE
from tests.simulator.transactions.random_calls import DEQUE, HASH, QUEUE, SET, SORTED_SET
from tests.simulator.transactions.stopped_jobs import stop_every_worker
from zkv.client.plans import One
from zkv.core import operations
from zkv.core.node.serving import collection_executor
from zkv.core.node.serving.handlers import ranges
from zkv.errors import ConditionFailed, WrongType


@pytest.fixture
def script():
    return Script()


def test_collection_keeps_its_ttl_until_it_is_empty(script):
    script.plain(HASH, "put", 1, 1)
    script.plain(VALUE, "touch", HOUR_MS)
    script.plain(HASH, "incr", 1, 1)
    script.plain(VALUE, "ttl")
    script.transact(call(HASH, "popitem"), call(HASH, "put", 2, 1))
    script.check()
    assert script.plain(VALUE, "ttl") == -1


def test_transaction_keeps_a_ttl_when_it_increments_and_replaces_it_when_it_puts(script):
    script.plain(VALUE, "put", 1, HOUR_MS)
    script.transact(call(VALUE, "incr", 1, 0))
    script.transact(call(VALUE, "put", 1, 0), call(VALUE, "put", 2, HOUR_MS), call(VALUE, "incr", 1, 0))
    script.check()
    assert script.plain(VALUE, "get") == 3


def test_hash_counts_a_field_once_that_a_transaction_puts_twice(script):
    script.transact(call(HASH, "put", 1, 1), call(HASH, "put", 1, 2))
    script.check()
    assert script.plain(HASH, "length") == 1


def test_full_deque_discards_the_opposite_end(script):
    script.plain(DEQUE, "extend", [1, 2, 3], maxlen=2)
    script.plain(DEQUE, "appendleft", 4, maxlen=2)
    items = script.plain(DEQUE, "get", slice(None))
    script.check()
    assert items == [4, 2]


def test_rule_52_pop_of_text_leaves_another_item_in_place(script):
    script.plain(DEQUE, "extend", [(1,), 2, b"3"])
    popped = [script.plain(DEQUE, "_pop_text", left=left) for left in (True, False, False, False)]
    items = script.plain(DEQUE, "get", slice(None))
    script.check()
    assert (popped, items) == ([WrongType, [b"3"], [2], WrongType], [(1,)])


def test_cursor_of_a_deque_follows_its_first_item_over_gaps_and_fractions(script):
    script.plain(DEQUE, "extend", [1, 0, 2, 3])
    script.transact(call(DEQUE, "insert", 3, 4), call(DEQUE, "remove", 0), call(DEQUE, "trim", 1, None))
    script.check_derived_state()
    script.plain(DEQUE, "appendleft", 5)
    items = script.plain(DEQUE, "get", slice(None))
    script.check()
    assert items == [5, 2, 4, 3]


def test_write_through_a_handle_sets_its_ttl_even_if_it_changes_no_item(script):
    script.plain(SET, "add", "a")
    results = script.pipeline(
        call(SET, "contains", "a", ttl_ms=HOUR_MS),
        call(VALUE, "expires"),
        call(SET, "remove", "b", ttl_ms=HOUR_MS),
        call(VALUE, "expires"),
    )
    script.check()
    assert results == [True, False, KeyError, True]


@pytest.mark.parametrize("per_request", [1, 2, 10], ids=["one", "some", "all"])
def test_plain_pipeline_applies_each_call_once_and_in_order(script, monkeypatch, per_request):
    monkeypatch.setattr(collection_executor, "SERIES_OP_BYTES", collection_executor.MAX_REPLY_BYTES // per_request)
    results = script.pipeline(
        call(DEQUE, "extend", [1, 2]),
        call(SET, "add", "a", key=OTHER),
        call(HASH, "put", 1, 1),
        call(DEQUE, "popleft"),
        call(DEQUE, "append", 3),
        call(DEQUE, "append", 4),
        call(DEQUE, "get", slice(None)),
    )
    script.check()
    assert results == [2, True, WrongType, 1, 2, 3, [2, 3, 4]]
    assert script.sim.counters["pipelines of several requests"] == (per_request < 10)


def test_atomic_pipeline_with_an_unmet_call_changes_nothing(script):
    script.plain(HASH, "put", 1, 1)
    script.pipeline(call(SET, "add", "a", key=OTHER), call(HASH, "put", 1, 2, if_absent=True), atomic=True)
    script.check()
    assert script.workload.actions.observations[-1].error is ConditionFailed


def test_ordered_reads_of_a_transaction_see_its_writes(script):
    script.plain(SORTED_SET, "update", {"a": 1, "b": 2})
    script.transact(
        call(SORTED_SET, "update", {"c": 3, "d": 4}),
        call(SORTED_SET, "remove", "a"),
        rank := call(SORTED_SET, "rank", "c", reverse=True),
        top := call(SORTED_SET, "top", 2),
    )
    script.check()
    assert (rank.result, top.result) == (1, [("d", 4), ("c", 3)])


def test_job_is_dead_after_its_last_used_attempt(script):
    script.put_job(b"job")
    script.plain(QUEUE, "release", script.take(), 0, True)
    for _ in range(2):
        script.take(hide_ms=0, max_tries=2)
    counts = script.plain(QUEUE, "counts")
    script.check()
    assert counts == [0, 0, 0, 1]


def test_job_whose_workers_are_always_stopped_becomes_a_dead_letter(script):
    script.run(stop_every_worker(script.workload.actions))
    assert script.sim.counters["stopped jobs that became dead letters"] == 1


def test_delayed_job_keeps_its_priority_and_an_extension_keeps_it_hidden(script):
    script.put_job(b"plain")
    script.put_job(b"urgent", priority=1, delay_ms=5)
    script.wait(0.05)
    claims = script.take()
    script.plain(QUEUE, "extend", claims, 0, True)
    claims = claims + script.take()
    script.check()
    assert [name for name, _ in claims] == [b"urgent", b"plain"]


def test_range_of_several_pages_lists_values_and_collections(script, monkeypatch):
    monkeypatch.setattr(ranges, "PAGE_KEYS", 1)
    script.plain(DEQUE, "extend", [1, 2])
    script.plain(VALUE, "put", 7, 0, key=OTHER)
    script.transact(listing := call(RANGE, "range", ("east",), start=0, stop=2, reverse=True, limit=None))
    script.check()
    assert listing.result == [(OTHER, 7), (KEY, ("deque", 2))]


def test_function_that_raises_has_not_sent_the_completion_of_a_lost_job(script):
    def function(tx):
        yield from script.collections._call(tx, call(QUEUE, "done", [(b"job", 1)], True))
        raise GaveUp

    script.run(script.workload.actions.transact(script.client, function, 1.0))
    script.check()
    assert script.sim.counters["functions that raised"] == 1


def interrupted_transactions():
    """Return how far each of some transactions got before its exception, and the counters of the run."""
    script = Script()
    script.workload.actions.supervisor.rate = lambda: 0.15
    for _ in range(25):
        script.transact(call(HASH, "incr", 1, 1), call(HASH, "copy"), call(HASH, "popitem"))
    script.check()
    assert script.sim.counters["exceptions between steps"]
    assert script.sim.counters["exceptions while waiting for a step"]
    return repr(([seen.calls for seen in script.workload.actions.observations], sorted(script.sim.counters.items())))


def test_exceptions_arrive_at_the_same_points_in_a_fresh_and_in_a_warm_process():
    program = "from tests.sim.test_model import interrupted_transactions as run; print(run()); print(run())"
    root = Path(__file__).parents[2]
    child = subprocess.run([sys.executable, "-c", program], cwd=root, capture_output=True, check=True, timeout=300)
    assert child.stdout.decode().splitlines() == 2 * [interrupted_transactions()]


def test_error_after_a_reset_is_not_compared_with_the_history_before_it(script):
    script.sim.counters["shards reset"] += 1
    script.transact(call(HASH, "put", "field", 1))
    script.transact(call(DEQUE, "append", 1))
    assert script.workload.actions.observations[-1].error is WrongType
    script.check()


def test_action_does_not_start_on_a_client_that_was_killed(script):
    script.client.kill()
    script.wait(1)
    assert not script.workload._running


@pytest.mark.parametrize(
    ("keys", "values", "total", "is_right"),
    [
        ([b"cell0", b"cell1"], ["a", "b"], 0, True),
        ([b"cell0", b"cell1", b"cell2"], ["a", "c", "d"], 0, True),
        ([b"cell0"], None, 0, False),
        ([b"cell0", b"cell1", b"cell1"], None, 0, False),
        ([b"cell0", b"cell1", b"cell3"], None, 0, False),
        ([b"cell0", b"cell1"], ["before", "b"], 0, False),
        *((None, None, total, total in (2, 3)) for total in (1, 2, 3, 4)),
    ],
)
def test_scan_must_return_the_lasting_keys_once_and_only_what_existed_meanwhile(script, keys, values, total, is_right):
    def write(*rows):
        script.run(
            One(operations.PUT if value else operations.DELETE, key, lambda *_: None, value=value)
            for key, value in rows
        )

    actions = script.workload.actions
    write((b"cell0", "before"), (b"cell0", "a"), (b"cell1", "b"), (b"cell3", "gone"), (b"cell3", None))
    seen = actions.begin(script.client)
    write((b"cell1", "c"), (b"cell2", "d"))
    seen.scan = SeenScan(b"cell", keys, values, total)
    actions.end(seen, OK)
    with nullcontext() if is_right else pytest.raises(Violation, match="does not match the values"):
        script.check()
