"""A transaction that only reads holds its keys after two conflicts, and leaves writers most of the time (SAFETY 58)."""

from itertools import count

import pytest

from tests.scenario.harness import S, T
from tests.scenario.transaction_calls import Runner, Steps, cluster, leftovers, live_nodes, put
from zkv.client.plans import One
from zkv.client.transactions.atomic import execute_atomically, read_atomically
from zkv.core import operations
from zkv.core.limits import HOLD_MS
from zkv.core.node.locks.read_holds import HELD_SHARE
from zkv.core.protocol import wire
from zkv.core.protocol.steps import Op
from zkv.errors import AccessDenied, TimedOut

LOCKING = {operations.LOCK, operations.PREPARE}


def by_function(runner):
    return runner.transact(lambda tx: [tx.get(S), tx.get(T)])


def by_batch(runner):
    plans = [One(operations.GET, key, None) for key in (S, T)]
    return [reply.value for reply in runner._run(execute_atomically(runner, plans, 5000.0)).replies]


def by_mget(runner):
    return runner._run(read_atomically(runner, [S, T], 5000.0))


READS = [by_function, by_batch, by_mget]


def held_keys(bench):
    return [key for node in live_nodes(bench) for key in node.state.storage.store.locks.held]


def hold(bench, duration_ms, reader=1):
    """Send a HOLD for S, and return the delay for which the node asks."""
    return bench.op(operations.HOLD, "P", [S], [reader], operands=[duration_ms], client="r").value


def beside_writer(bench, *, may_lock=True):
    """Return a client before each of whose calls a writer gives S and then T the next number, unless it has to wait."""
    runner = Runner(bench)
    numbers = count()

    def write(op):
        if op in LOCKING and not may_lock:
            raise AccessDenied("no locks")
        if not held_keys(bench) and not leftovers(live_nodes(bench)):
            number = next(numbers)
            assert bench.put("P", S, number).status == bench.put("Q", T, number).status == "OK"

    runner.before = write
    return runner


@pytest.mark.parametrize("may_lock", [True, False])
@pytest.mark.parametrize("read", READS)
def test_reader_of_busy_keys_succeeds_without_locks_and_releases_them(read, may_lock):
    bench = cluster()
    runner = beside_writer(bench, may_lock=may_lock)
    first, second = read(runner)
    assert first == second
    assert operations.HOLD in runner.sent
    assert LOCKING.isdisjoint(runner.sent)
    assert held_keys(bench) == []


@pytest.mark.parametrize("read", READS)
def test_rule_43_reads_are_validated_although_their_keys_were_held(read):
    """Each hold expires before the next call, so only locks can end the conflicts."""
    bench = cluster()
    runner = beside_writer(bench)
    write = runner.before

    def outlast_hold(op):
        while held_keys(bench):
            bench.advance(10)
        write(op)

    runner.before = outlast_hold
    first, second = read(runner)
    assert first == second
    assert operations.HOLD in runner.sent
    assert operations.LOCK in runner.sent


def test_function_that_fails_under_a_hold_releases_it():
    bench = cluster()

    def fail_if_held(tx):
        tx.mget([S, T])
        if held_keys(bench):
            raise LookupError

    with pytest.raises(LookupError):
        beside_writer(bench).transact(fail_if_held)
    assert held_keys(bench) == []


def test_function_that_begins_to_write_does_not_meet_its_own_hold():
    bench = cluster()
    runs_with_hold = []

    def write_if_held(tx):
        tx.mget([S, T])
        runs_with_hold.append(bool(held_keys(bench)))
        if held_keys(bench):
            tx.put(S, "new")

    runner = beside_writer(bench)
    write = runner.before
    runner.before = lambda op: None if any(runs_with_hold) else write(op)
    runner.transact(write_if_held)
    assert (runs_with_hold, bench.get("P", S).value) == ([False, False, True], "new")


WRITES = {
    "put": lambda bench: bench.put("P", S, "new"),
    "batch": lambda bench: bench.put("P", [S, S], ["newer", "new"]),
    "step": lambda bench: Steps(bench).atomic("s", put(S)),
}


@pytest.mark.parametrize("is_released", [True, False])
@pytest.mark.parametrize("write", WRITES)
def test_write_waits_until_the_hold_is_released_or_expires(write, is_released):
    bench = cluster()
    hold(bench, 10)
    ask = WRITES[write](bench)
    assert bench.get("P", S, client="r").value == "old"
    if is_released:
        hold(bench, 0)
    else:
        bench.advance(11)
    assert (ask.status, bench.get("P", S, client="r").value) == ("OK", "new")


def test_hold_fails_a_prepare_but_lets_a_step_read_a_collection():
    bench = cluster()
    bench.delete("P", S)
    hold(bench, 100)
    assert Steps(bench).prepare("s", put(S)).status == "CONFLICT"
    assert Steps(bench).atomic("s", Op(operations.COLLECTION, S, wire.pack(["hash.length"]))).status == "OK"


def test_key_stays_held_until_its_last_reader_releases_it():
    bench = cluster()
    hold(bench, 100, reader=1)
    hold(bench, 100, reader=2)
    hold(bench, 0, reader=1)
    assert held_keys(bench) == [S]
    hold(bench, 0, reader=2)
    assert held_keys(bench) == []


def test_readers_that_hold_together_are_delayed_as_much_as_one():
    bench = cluster()
    for reader in range(5):
        hold(bench, 100, reader)
    bench.advance(100)
    assert hold(bench, 0) == pytest.approx(100 / HELD_SHARE - 100, abs=5)


def test_reader_that_ignores_the_delay_still_leaves_writers_most_of_the_time():
    bench = cluster()
    is_held = []
    for reader in range(200):
        hold(bench, 100 * HOLD_MS, reader)
        is_held.append(bool(held_keys(bench)))
        bench.advance(100)
    assert 0.2 < sum(is_held) / len(is_held) < 0.35


def test_timeout_of_a_last_short_attempt_is_reported_as_conflicts():
    bench = cluster()
    runner = Runner(bench)
    runs = count()

    def read_slowly(tx):
        tx.get(T)
        if next(runs):
            bench.drop(sender="P", receiver="c")
        else:
            bench.put("Q", T, "new")
            bench.advance(4900)
        tx.get(S)

    with pytest.raises(TimedOut, match="1 conflicts with other writes"):
        runner.transact(read_slowly)
