"""A node refuses the requests of an old client that is still running, and names the step to take."""

import pytest

from tests.scenario.collection_calls import C
from tests.scenario.harness import Bench, S
from tests.scenario.transaction_calls import Steps, cluster
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.results import REFUSED
from zkv.core.keys import mark_key
from zkv.core.node.transactions.step_writer import RESOLVER
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page
from zkv.core.protocol.waits import KEY, Poll


def evaluation(*call):
    return [wire.pack([(operations.COLLECTION, wire.pack(call), 0)])]


RETIRED = {
    **{f"operation {op}": (op, S, None) for op in sorted(operations.RESERVED)},
    "queue.page": (operations.EVALUATE, C, evaluation("queue.page", b"")),
    "queue.jobs": (operations.EVALUATE, C, evaluation("queue.jobs", 0, b"", 1)),
    "queue.get": (operations.EVALUATE, C, evaluation("queue.get", b"id")),
    "queue.dead": (operations.EVALUATE, C, evaluation("queue.dead", 0, 1)),
    "queue.take": (operations.COLLECTION, C, [wire.pack(["queue.take", 1, 100, None])]),
    "queue.release": (operations.COLLECTION, C, [wire.pack(["queue.release", [(b"id", 1, 0)], False])]),
}


def refusal_of(op, key, values):
    bench = Bench(s="PB", t="PB")
    bench.client("a")
    now_ms = bench.clock_ms("a")
    call = bench.submit("a", Call(op, [key], values, now_ms, now_ms + 5000, operands=[0], shards=[0]))
    bench.advance(100)
    assert call.failure.kind == REFUSED
    return call.failure.text


@pytest.mark.parametrize("name", RETIRED)
def test_retired_request_fails_with_the_step_to_take(name):
    assert "an old client needs an upgrade" in refusal_of(*RETIRED[name])


def test_wait_for_a_negative_version_is_refused():
    poll = Poll(0, 1, 1, 0, [[1, KEY, S, ~5, None]], [])
    assert "invalid interest" in refusal_of(operations.POLL, "", [wire.pack(poll)])


def test_transaction_writes_no_mark():
    bench = cluster()
    Steps(bench).run()
    assert not any(bench.node(pid).state.storage.store.locks.marks for pid in "PQ")


def test_stored_mark_is_neither_a_key_nor_a_transaction():
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "v")
    bench.node("P").dispatcher.writes.apply(RESOLVER, 0, [(mark_key(0), 0, 0)])
    bench.advance(50)
    bench.fail_over("P", s="B", t="B")
    store = bench.node("B").state.storage.store
    assert (list(store.locks.marks), store.count_keys(), store.locks.by_shard) == ([0], 1, {})
    assert Page(*bench.scan("B", mode=wire.SCAN_FROZEN | wire.FOR_DUMP).value).keys == [S]
