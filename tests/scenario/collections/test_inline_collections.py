"""A small hash or set is stored in its header, and no client can tell (SAFETY 50)."""

import random

import pytest

from tests.scenario.collection_calls import C, all_members, call, fill, members, op, result, send, send_series
from tests.scenario.harness import S3, Bench, S
from tests.scenario.memory import full_cluster
from tests.scenario.memory.limits import keys_of, used
from tests.scenario.memory.overflow_disk import Disk
from tests.scenario.replication.node_files import Log
from tests.scenario.transaction_calls import PARTITION, Steps, ask_range, cluster, put, read
from tests.scenario.transactions.support import send_draft
from zkv.core import operations
from zkv.core.keys import is_member, pack_element, split_member
from zkv.core.node.execution import parts, staging
from zkv.core.node.memory.memory_limit import WRITE_THRESHOLD
from zkv.core.protocol import inline, wire
from zkv.core.protocol.collections import ALONE, HASH, INLINE_MARK, PACKED_HEADER_START, header_of
from zkv.core.protocol.inline import MAX_ITEMS
from zkv.core.protocol.messages import Page
from zkv.core.protocol.steps import Op

SIZES = pytest.mark.parametrize("count", [2, MAX_ITEMS], ids=["packed entry", "tuple entry"])
ONE_MORE = "hash.update", [(b"more", 1)]


def is_inline(bench, key=C, at="P"):
    return inline.is_inline(bench.held_by(at, key)[1])


def fields(bench, **how):
    return dict(zip(*call(bench, "hash.page", b"", True, **how)[:2], strict=True))


def filled(count):
    return {b"f%d" % number: number for number in range(count)}


def update_all(bench, keys, rows):
    return bench.op(operations.COLLECTION, "P", keys, [wire.pack(("hash.update", rows))] * len(keys))


GROWTHS = {
    "items": {b"%d" % number: True for number in range(MAX_ITEMS - 1)},
    "bytes": {b"%d" % number: "x" * 200 for number in range(5)},
    "value": {b"long": "x" * 256},
}


@pytest.mark.parametrize("limit", GROWTHS)
def test_rule_50_hash_that_exceeds_a_limit_is_converted_whole(limit):
    bench = cluster(s="PBD")
    fill(bench, 2)
    generation = header_of(bench.get("P", C).value).generation
    assert is_inline(bench, at="B")
    assert not all_members(bench)
    call(bench, "hash.update", [*GROWTHS[limit].items()])
    bench.fail_over("P", s="BD")
    bench.advance(1500)
    assert fields(bench) == filled(2) | GROWTHS[limit]
    assert len(members(bench.node("D"))) == 3 + len(GROWTHS[limit])
    assert header_of(bench.get("B", C).value).generation == generation
    bench.delete("B", C)
    bench.advance(1500)
    assert not all_members(bench)


def test_small_hash_that_is_stored_with_members_keeps_that_form(monkeypatch):
    bench = Bench(s="PB", t="PB")
    with monkeypatch.context() as patch:
        patch.setattr(inline, "KINDS", ())
        fill(bench, 2)
    update_all(bench, [C, S3], [(b"more", 1)])
    assert (is_inline(bench), is_inline(bench, S3), len(fields(bench))) == (False, True, 3)


def test_stored_form_never_changes():
    items = {b"a": "x", b"n": 5}
    header = inline.packed(HASH, 7, 2, items)
    head = "01 0700000000000000 0200000000000000 c1696e6c696e651f"
    assert header == (17, bytes.fromhex(head + "92 92 c40161 c4016e 92 a178 cf0000000000000005"))
    assert inline.members_of(header) == items


def random_call(rng, kind):
    names = [b"%d" % rng.randrange(6) for _ in range(rng.randint(1, 3))]
    value = rng.choice((0, -(2**63), 2**64 - 1, 1.5, False, "é", b"", INLINE_MARK))
    calls = {
        "hash": [("update", [(name, value) for name in names]), ("incr", names[0], 1), ("delete", names)],
        "set": [("add", names), ("discard", names), ("pop", 2), ("page", names[0]), ("contains", names)],
    }
    calls["hash"] += [("pop", None), ("page", names[0], True), ("mget", names), ("setdefault", names[0], value)]
    verb, *arguments = rng.choice([*calls[kind] * 2, ("clear",), ("length",)])
    return f"{kind}.{verb}", *arguments


@pytest.mark.parametrize("kind", ["hash", "set"])
def test_rule_50_calls_have_the_same_results_in_both_forms(kind, monkeypatch):
    def results():
        bench, rng = cluster(), random.Random(1)
        for _ in range(100):
            ask = send_series(bench, *(random_call(rng, kind) for _ in range(4)))
            yield [row[::2] for row in wire.unpack(getattr(ask.value, "data", ask.value))[1]]
            yield call(bench, *random_call(rng, kind))

    monkeypatch.setattr(inline, "MAX_ITEMS", 3)
    found = list(results())
    monkeypatch.setattr(inline, "KINDS", ())
    assert repr(found) == repr(list(results()))


def test_page_continues_after_the_conversion():
    bench = cluster()
    fill(bench, MAX_ITEMS)
    before = call(bench, "hash.page", b"f5", False)[0]
    call(bench, *ONE_MORE)
    assert call(bench, "hash.page", b"f5", False)[0] == [*before, b"more"]


def test_draft_takes_back_a_conversion():
    bench = cluster()
    fill(bench, MAX_ITEMS)
    assert result(send_draft(bench, 0, ("hash.incr", b"f0", 5), ONE_MORE)) == 1
    names, values, _ = result(send_draft(bench, 1, ("hash.page", b"", True)))
    assert dict(zip(names, values, strict=True)) == filled(MAX_ITEMS) | {b"f0": 5}


@SIZES
def test_rule_50_write_of_a_field_conflicts_with_a_read_of_the_hash(count):
    bench = cluster()
    fill(bench, count)
    seen = read(bench, C)
    call(bench, *ONE_MORE)
    assert Steps(bench).atomic("s", put(S), reads=[seen]).status == "CONFLICT"


def test_step_that_outgrows_many_hashes_leaves_some_conversions_to_later_writes(monkeypatch):
    bench, keys = cluster(), keys_of(0, 10)
    update_all(bench, keys, [*filled(MAX_ITEMS).items()])
    monkeypatch.setattr(staging, "MAX_ROWS", 2 * len(keys))
    monkeypatch.setattr(staging, "MAX_EXTRA_ROWS", 100)
    assert Steps(bench).atomic("s", *(op(*ONE_MORE, key=key) for key in keys)).status == "OK"
    assert [is_inline(bench, key) for key in keys] == [False] * 2 + [True] * 8
    assert fields(bench, key=keys[-1]) == fields(bench, key=keys[0])
    call(bench, "hash.incr", b"more", 1, key=keys[-1])
    assert is_inline(bench, keys[-1]), "a full node would refuse the conversion"
    call(bench, "hash.incr", b"new", 1, key=keys[-1])
    assert not is_inline(bench, keys[-1])


@pytest.mark.parametrize("added", [{b"long": "x" * 5000}, filled(3 * MAX_ITEMS)], ids=["spillable", "items"])
def test_conversion_of_a_much_larger_hash_is_not_postponed(added, monkeypatch):
    bench = cluster()
    fill(bench, 5)
    monkeypatch.setattr(staging, "MAX_EXTRA_ROWS", -staging.MAX_ROWS)
    call(bench, "hash.update", [*added.items()])
    assert not is_inline(bench)


def test_intent_with_many_calls_on_a_hash_has_its_members_once():
    bench = cluster()
    fill(bench, MAX_ITEMS)
    steps = Steps(bench)
    assert steps.prepare("s", *[op("hash.incr", b"f0", 1)] * 100).status == "OK"
    assert bench.node("P").state.storage.store.locks.size < 10 * inline.MAX_BYTES
    assert steps.commit().status == "OK"
    assert fields(bench) == filled(MAX_ITEMS) | {b"f0": 100}


def test_parts_count_the_members_of_a_hash_once_and_keep_them_after_an_undo(monkeypatch):
    bench = cluster()
    fill(bench, MAX_ITEMS)
    monkeypatch.setattr(parts, "SHARE_BYTES", 20 * inline.MAX_BYTES)
    monkeypatch.setattr(staging, "MAX_ROWS", 200)
    step = parts.Parts(staging.Staging(bench.node("P").primary, bench.node("P").budgets, 0), ())
    assert step.add([Op(operations.COLLECTION, C, ("hash.incr", b"f0", 1))] * 101) == 100
    ((_, header, _),), _ = step.outcome()
    assert inline.members_of(header) == filled(MAX_ITEMS) | {b"f0": 100}


def test_members_take_no_room_in_the_watch_history():
    bench = cluster(history_bytes=20_000)
    fill(bench, MAX_ITEMS)
    token = bench.get("P", C).version
    for _ in range(30):
        call(bench, "hash.incr", b"f0", 1)
    assert all(bench.node(name).state.storage.history.floor(0) <= token for name in "PB")


# --- what clients see -------------------------------------------------------------------------------------------------

READS = {
    "get": lambda bench: bench.get("P", C),
    "mget": lambda bench: bench.get("P", [S, C]),
    "mget with a large value": lambda bench: bench.get("P", [S3, C]),
    "retried get": lambda bench: bench.again(bench.get("P", C), "P"),
    "stale get": lambda bench: bench.op(operations.GET_STALE, "B", [C], None),
    "cached get": lambda bench: bench.op(operations.CACHED_GET, "P", [C], None, operands=[0]),
    "cached mget": lambda bench: bench.op(operations.CACHED_GET, "P", [S, C], None, operands=[0, 0]),
    "pipeline": lambda bench: bench.mixed("P", bytes((operations.EXISTS, operations.GET)), [C, C], [None] * 2),
    "step": lambda bench: Steps(bench).atomic("s", Op(operations.GET, C)),
    "scan": lambda bench: bench.scan("P", mode=wire.SCAN_ENTRIES),
    "frozen scan": lambda bench: bench.scan("P", mode=wire.SCAN_FROZEN, prefix=C),
    "range": ask_range,
    "watch": lambda bench: bench.watch("P", {"s": bench.get("P", S).version}),
}


@SIZES
@pytest.mark.parametrize("how", READS)
def test_rule_50_client_gets_the_header_without_its_members(how, count):
    bench = cluster()
    bench.put("P", S3, "x" * 20_000)
    for key in (C, PARTITION + pack_element(1)):
        fill(bench, count, key=key)
    bench.advance(100)
    ask = READS[how](bench)
    bench.advance(100)
    assert PACKED_HEADER_START in wire.pack(ask.results)
    assert INLINE_MARK not in wire.pack(ask.results)


def test_value_with_the_mark_is_returned_unchanged():
    bench = cluster()
    fill(bench, 2)
    bench.put("P", S, value := wire.pack(bench.held_by("P", C)[1]))
    assert bench.get("P", S).value == bench.get("P", [S, C]).value == value


@SIZES
def test_dump_lists_the_members_of_an_inline_hash(count):
    bench = cluster()
    fill(bench, count)
    page = Page(*bench.scan("P", mode=wire.SCAN_FROZEN | wire.FOR_DUMP).value)
    rows = dict(zip(page.keys, page.values, strict=True))
    generation = header_of(rows[C]).generation
    found = {split_member(key): value for key, value in rows.items() if is_member(key)}
    assert found == {(generation, name): value for name, value in filled(count).items()}
    assert not inline.is_inline(rows[C])


# --- copies and memory ------------------------------------------------------------------------------------------------


@SIZES
def test_hash_with_a_ttl_survives_replay_and_backfill_and_then_expires(count):
    bench = cluster(others="L")
    log = Log(bench, "B")
    series = [(operations.COLLECTION, wire.pack(("hash.update", [*filled(count).items()])), ALONE, 0)]
    bench.op(operations.SERIES, "P", [C, S3], [wire.pack([*series, (operations.TOUCH, None, 0, 3000)])] * 2)
    log.write()
    assert log.restart().state.storage.store.unpacked(0)[C] == bench.held_by("P", C)
    bench.change(s="PB+L")
    bench.advance(300)
    bench.change(s="PBL")
    bench.fail_over("P", s="LB")
    bench.advance(1500)
    assert fields(bench) == filled(count)
    bench.advance(1500)
    assert fields(bench) == {}


def test_header_is_not_spilled():
    bench = cluster(overflow="disk", memory_limit_bytes=20_000)
    disk = Disk(bench)
    fill(bench, MAX_ITEMS)
    for key in keys_of(0, 30):
        bench.put("P", key, "x" * 1000)
        disk.write()
    assert disk.node.state.storage.store.spilled_bytes
    assert fields(bench) == filled(MAX_ITEMS)


@SIZES
def test_full_node_refuses_only_the_calls_that_add_data(count):
    bench = full_cluster.limited()
    fill(bench, count)
    full_cluster.fill(bench)
    calls = ONE_MORE, ("hash.incr", b"f0", 2**40), ("hash.delete", [b"f1"]), ("hash.pop", None)
    assert [send(bench, *each).status for each in calls] == ["NO_ROOM", "OK", "OK", "OK"]


# --- calls on many keys -----------------------------------------------------------------------------------------------


def test_rule_50_joined_calls_keep_their_order_and_their_results():
    bench, (first, second, third) = cluster(s="PBD"), keys_of(0, 3)
    incr, push = wire.pack(("hash.incr", b"n", 1)), wire.pack(("deque.push", [1], False, None))
    ask = bench.op(operations.COLLECTION, "P", [first, second, first, third, second], [incr, incr, incr, push, incr])
    assert [wire.unpack(ask.results[at]) for at in (0, 1, 2, 4)] == [1, 1, 2, 2]
    replied = [*ask.versions], [*ask.results]
    bench.fail_over("P", s="BD")
    bench.advance(1500)
    retry = bench.again(ask, "B")
    assert ([*retry.versions], retry.results) == replied
    assert fields(bench, key=second) == {b"n": 2}


def test_calls_on_many_hashes_are_one_part_while_they_have_room():
    bench, keys, written = full_cluster.limited(), keys_of(0, 300), []
    bench.node("P").primary.before_dumped_write = written.append
    ask = update_all(bench, keys, [(b"%d" % number, "x" * 200) for number in range(4)])
    assert len(written[0].keys) > 100
    assert set(ask.statuses) == {"OK", "NO_ROOM"}
    assert used(bench) <= WRITE_THRESHOLD * full_cluster.LIMIT
