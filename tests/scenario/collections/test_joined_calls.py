"""A backup applies the calls of one request as one part, and ends up like the primary, which applied them singly."""

import random
from types import SimpleNamespace

import pytest

from tests.scenario.harness import S2, S3, Bench, S
from tests.simulator.transactions.derived_state import check_derived_state
from zkv.core import operations
from zkv.core.protocol import wire
from zkv.core.protocol.messages import read_parts

JOBS, SCORES, ITEMS = S, S2, S3
TAKE = "queue.take_with_causes", 1, 60_000, None


def new_job(name):
    return "queue.put", [(name, "value", 0, 0, 0, False)]


def send(bench, calls, **options):
    keys = [key for key, _ in calls]
    return bench.op(operations.COLLECTION, "P", keys, [wire.pack(call) for _, call in calls], **options)


def random_call(rng, claims):
    """Return a key and a call. The collections are often emptied, so that generations end within a request."""
    calls = [
        (JOBS, new_job(rng.randbytes(4))),
        (JOBS, TAKE),
        (SCORES, ("sorted.incr", b"%d" % rng.randrange(3), 1)),
        (SCORES, ("sorted.clear",)),
        (ITEMS, ("deque.push", ["x" * rng.choice((1, 1000))], False, None)),
        (ITEMS, ("deque.pop", True)),
    ]
    if claims and rng.random() < 0.3:
        return JOBS, ("queue.done", [claims.pop()], False)
    return rng.choice(calls)


def test_calls_on_a_queue_reach_the_backup_as_one_part():
    bench = Bench(s="PB", t="PB")
    held = bench.hold(kind="BATCH").held
    send(bench, [(JOBS, new_job(b"%d" % number)) for number in range(50)])
    assert [len(read_parts(batch.data)) for batch in held] == [1]


@pytest.mark.parametrize("seed", range(10))
def test_backup_equals_the_primary_after_joined_calls(seed):
    rng = random.Random(seed)
    bench = Bench(s="PB", t="PB")
    claims = []
    for _ in range(8):
        calls = [random_call(rng, claims) for _ in range(rng.randrange(2, 30))]
        ask = send(bench, calls, ttls=[rng.choice((0, 0, 0, 10**6)) for _ in calls])
        assert set(ask.statuses) <= {"OK", "UNMET"}
        for (_, call), result in zip(calls, ask.results, strict=True):
            if call == TAKE:
                claims += [job[:2] for job in wire.unpack(result)]
        primary, backup = (bench.node(name).state.storage.store for name in "PB")
        assert (backup.tables[0], backup.positions[0]) == (primary.tables[0], primary.positions[0])
        for name in "PB":
            check_derived_state(SimpleNamespace(core=bench.node(name), name=name))


def test_retry_at_the_next_primary_gets_the_results_of_joined_calls():
    bench = Bench(s="PBD", t="PBD")
    calls = [(JOBS, new_job(b"first")), (JOBS, new_job(b"second")), (JOBS, TAKE), (JOBS, TAKE)]
    calls += [(ITEMS, ("deque.push", [1, 2], False, None)), (ITEMS, ("deque.pop", True))]
    ask = send(bench, calls)
    assert set(ask.statuses) == {"OK"}
    replied = [*ask.versions], [*ask.results]
    bench.fail_over("P", s="BD", t="BD")
    bench.advance(1500)
    retry = bench.again(ask, "B")
    assert ([*retry.versions], retry.results) == replied
