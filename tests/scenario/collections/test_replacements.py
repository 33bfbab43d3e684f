"""A load builds a collection aside, and its key changes only with the last instalment (SAFETY 51)."""

from itertools import count

import pytest

from tests.scenario.collection_calls import C, all_members, call
from tests.scenario.memory.limits import keys_of
from tests.scenario.transaction_calls import Runner, cluster, primary
from tests.scenario.transactions.support import take_over
from tests.simulator.variants.load_run import copy_of
from zkv.core import operations
from zkv.core.protocol import replacements, wire
from zkv.core.protocol.collections import HASH, KIND_NAMES, PREFIX_OF, QUEUE, SET, STREAM
from zkv.core.protocol.replacements import Instalment, read_instalment
from zkv.data.loading import rebuilding
from zkv.data.loading.replacing import Replacer, instalments_of
from zkv.data.loading.sizes import least_size_of
from zkv.data.tally import LoadTally
from zkv.errors import OutOfMemory, TimedOut, ZkvError

OLD, NEW = 2, 9
"""The lengths of the collection before and after the load."""
COLLECTED_MS = 100
each_kind = pytest.mark.parametrize("kind", KIND_NAMES, ids=KIND_NAMES.values())


@pytest.fixture(autouse=True)
def _small_instalments(monkeypatch):
    monkeypatch.setattr(rebuilding, "CALL_ITEMS", 3)
    monkeypatch.setattr(replacements, "IDLE_MS", 1000)


def write(runner, copy, *, if_absent=False):
    tally = LoadTally()
    runner._run(Replacer("m", int, tally, if_absent=if_absent, timeout_s=5).write([copy]))
    return tally.counts


def load(runner, kind, length=NEW, **options):
    return write(runner, copy_of(C, kind, length, length), **options)


def with_old(kind, **settings):
    load(runner := Runner(cluster(**settings)), kind, OLD)
    return runner


def length_of(runner, kind):
    return call(runner.bench, f"{PREFIX_OF[kind]}.length", client="r")


def before_instalment(runner, number, action):
    numbers = count()
    runner.before = lambda _: next(numbers) == number and action()


def die():
    raise TimedOut("the loader is gone")


@each_kind
def test_rule_51_key_keeps_its_value_until_the_last_instalment(kind):
    runner, lengths = with_old(kind), []
    runner.before = lambda _: (runner.bench.advance(COLLECTED_MS), lengths.append(length_of(runner, kind)))
    counts = load(runner, kind)
    runner.bench.advance(COLLECTED_MS)
    assert (set(lengths), length_of(runner, kind), counts) == ({OLD}, NEW, (1, 0, 0))
    assert len(all_members(runner.bench)) > 2 * NEW  # two replicas


@pytest.mark.extended
@each_kind
def test_members_of_a_dead_loader_are_collected(kind):
    runner = with_old(kind)
    members = all_members(runner.bench)
    before_instalment(runner, 2, die)
    with pytest.raises(TimedOut):
        load(runner, kind)
    runner.bench.advance(replacements.IDLE_MS + COLLECTED_MS)
    assert (all_members(runner.bench), length_of(runner, kind)) == (members, OLD)


@pytest.mark.extended
@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("fault", ["takeover", "pause", "lost reply", "other load"])
def test_load_finishes_after_a_fault_at_any_instalment(fault, number):
    bench = (runner := with_old(HASH)).bench
    actions = {
        "takeover": lambda: take_over(bench),
        "pause": lambda: bench.advance(2 * replacements.IDLE_MS),
        "lost reply": lambda: runner.lose_reply_to(len(runner.sent)),
        "other load": lambda: load(runner, HASH, 5),
    }
    before_instalment(runner, number, actions[fault])
    assert load(runner, HASH) == (1, 0, 0)
    assert len(call(bench, "hash.page", b"", False, client="r")[0]) == length_of(runner, HASH) == NEW


def test_small_collections_that_share_a_request_keep_their_own_ttls():
    copies = [copy_of(b"lasting", HASH, 1, 1), copy_of(b"expiring", HASH, 1, 1, expires_ms=5000)]
    replacer = Replacer("m", lambda: 2000, LoadTally(), if_absent=False, timeout_s=5)
    assert next(replacer.write(copies)).ttls == [0, 3000]


def test_full_node_refuses_the_copy_and_frees_its_members():
    runner = with_old(HASH, memory_limit_bytes=10_000)
    members = all_members(runner.bench)
    with pytest.raises(OutOfMemory):
        load(runner, HASH, 100)
    runner.bench.advance(COLLECTED_MS)
    assert all_members(runner.bench) == members


def test_if_absent_keeps_a_key_that_is_created_between_two_instalments():
    runner = Runner(cluster())
    before_instalment(runner, 2, lambda: call(runner.bench, "hash.update", [(b"f", 1)], client="r"))
    assert (load(runner, HASH, if_absent=True), length_of(runner, HASH)) == ((0, 0, 1), 1)


def test_claim_that_is_given_during_a_load_fits_no_loaded_job():
    bench, claims = (runner := Runner(cluster())).bench, []
    load(runner, QUEUE)
    runner.before = lambda _: claims.extend(
        row[1] for row in call(bench, "queue.take_with_causes", 3, 9000, None, client="r")
    )
    load(runner, QUEUE, 60)
    named = [(job[0], claim) for job in copy_of(C, QUEUE, 60, 60).items() for claim in claims]
    call(bench, "queue.done", named, False, client="r")
    assert length_of(runner, QUEUE) == 60


def test_ids_increase_across_a_swap_within_one_millisecond():
    runner, ids = with_old(STREAM), []
    runner.after = lambda _: ids.extend(call(runner.bench, "stream.add", [(b"", 1)], None, 0, client="r"))
    load(runner, STREAM)
    assert ids == sorted(set(ids))


def test_copy_whose_items_contradict_each_other_changes_nothing():
    runner, copy = with_old(STREAM), copy_of(C, STREAM, 1, NEW)
    items = list(copy.items())
    with pytest.raises(ZkvError):
        write(runner, copy._replace(items=[*items, items[1]].__iter__))
    assert length_of(runner, STREAM) == OLD


@pytest.mark.parametrize(("kind", "length"), [*((kind, 100) for kind in KIND_NAMES), (HASH, 2), (SET, 2)])
def test_estimated_size_is_slightly_below_the_real_one(kind, length):
    write(runner := Runner(cluster()), copy := copy_of(C, kind, 1, length))
    size = runner.bench.op(operations.SIZE, primary(runner.bench, "s"), [C], None, operands=[0], client="r").value
    assert 0.9 * size < least_size_of(copy) <= size


@pytest.mark.parametrize("calls", [[], [b"junk"], [wire.pack(["hash.clear"])], None])
def test_malformed_instalment_is_rejected(calls):
    with pytest.raises(wire.UNPARSABLE):
        read_instalment(wire.pack(Instalment(0, 0, calls, True, False)))


def test_if_absent_also_holds_in_the_attempt_after_a_takeover():
    bench = (runner := Runner(cluster())).bench
    actions = {1: lambda: take_over(bench), 3: lambda: call(bench, "hash.update", [(b"f", 1)], client="r")}
    numbers = count()
    runner.before = lambda _: actions.get(next(numbers), lambda: None)()
    assert (load(runner, HASH, if_absent=True), length_of(runner, HASH)) == ((0, 0, 1), 1)


@each_kind
def test_conditional_copy_replaces_only_the_version_that_it_names(kind):
    runner = with_old(kind)
    version = runner.bench.op(operations.EXISTS, primary(runner.bench, "s"), [C], None, client="r").version
    copy = copy_of(C, kind, NEW, NEW)
    assert write(runner, copy._replace(replaces=version + 1), if_absent=True) == (0, 0, 1)
    assert length_of(runner, kind) == OLD
    assert write(runner, copy._replace(replaces=version), if_absent=True) == (1, 0, 0)
    assert length_of(runner, kind) == NEW


def test_write_before_the_last_instalment_stops_a_conditional_copy():
    runner = with_old(HASH)
    version = runner.bench.op(operations.EXISTS, primary(runner.bench, "s"), [C], None, client="r").version
    before_instalment(runner, 2, lambda: call(runner.bench, "hash.update", [(b"f", 1)], client="r"))
    assert write(runner, copy_of(C, HASH, NEW, NEW)._replace(replaces=version), if_absent=True) == (0, 0, 1)
    assert length_of(runner, HASH) == OLD + 1


def test_instalment_without_a_condition_has_the_five_fields_that_every_node_accepts():
    assert wire.unpack(Instalment(0, 0, [], True, False).packed()) == [0, 0, [], True, False]


def replace_all(bench, copies, *, if_absent=False):
    """Send the only instalment of each copy in one request."""
    values = [wire.pack(next(instalments_of(copy, if_absent=if_absent))[0]) for copy in copies]
    return bench.op(operations.REPLACE, "P", [copy.key for copy in copies], values)


def test_small_hashes_and_sets_of_a_request_are_replaced_in_one_part():
    bench, keys, written = cluster(), keys_of(0, 6), []
    bench.node("P").primary.before_dumped_write = written.append
    kinds = HASH, SET, HASH, QUEUE, SET, HASH
    replace_all(bench, [copy_of(key, kind, 1, 2) for key, kind in zip(keys, kinds, strict=True)])
    assert [[key for key in part.keys if key in keys] for part in written] == [keys[:3], keys[3:4], keys[4:]]
    versions = [version for part in written for version in part.versions]
    assert versions == sorted(versions)


def test_joined_replacements_see_each_other_and_keep_their_results_after_a_failover():
    bench, (first, second) = cluster(s="PBD"), keys_of(0, 2)
    copies = [copy_of(first, HASH, 1, 2), copy_of(second, SET, 1, 2), copy_of(first, HASH, 2, 3)]
    ask = replace_all(bench, copies, if_absent=True)
    results = [wire.unpack(result) for result in ask.results]
    assert results[0] != results[1]
    assert results[2] == replacements.KEPT
    bench.fail_over("P", s="BD")
    bench.advance(1500)
    assert bench.again(ask, "B").results == ask.results
    assert call(bench, "hash.length", key=first, client="r") == 2


def test_small_hashes_of_one_request_do_not_overfill_a_node():
    bench = cluster(memory_limit_bytes=10_000)
    ask = replace_all(bench, [copy_of(key, HASH, 1, 3) for key in keys_of(0, 100)])
    assert set(ask.statuses) == {"OK", "NO_ROOM"}
    assert bench.node("P").state.storage.store.bytes <= 10_000
