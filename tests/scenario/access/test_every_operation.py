"""Every operation and every verb needs its right, on every path (SAFETY 56).

The cases are generated from the tables of operations and verbs. A new row fails the first test until it has one.
"""

from dataclasses import replace
from itertools import count
from typing import NamedTuple

import pytest

from tests.scenario.access.examples import EXAMPLES, plant
from tests.scenario.access.guarded_node import (
    DENIED,
    MEMBER,
    PATHS,
    SHARED,
    TOO_LONG,
    UNANSWERED,
    GuardedNode,
    Order,
    key_in,
    outcome,
    single,
    step,
    stored,
)
from tests.scenario.memory.every_write import SIZES, plain
from tests.scenario.requests.equivalence import difference
from zkv.core import operations as ops
from zkv.core.keys import END, EPHEMERAL_LIST, TUPLE_PREFIX, partition_prefix
from zkv.core.namespaces import prefix_of
from zkv.core.node.access import needs
from zkv.core.protocol import wire
from zkv.core.protocol.collections import READS, VERBS
from zkv.core.protocol.dump_rounds import DRAIN, Round
from zkv.core.protocol.steps import Op, RangeRead, Read, range_digest
from zkv.core.protocol.usage import NodeUsage
from zkv.core.protocol.waits import ITEM, KEY, PREFIX
from zkv.core.shardmap import shard_of

VALUE = b"o" * SIZES["small"].item_bytes
MARKERS = b"planted", VALUE
"""What the names of all keys, and their values, contain."""
OUTCOMES = ops.COMMIT, ops.FINISH, ops.ABORT
"""They name no key, so each user may send them, but only for its own transactions."""
LISTS = (ops.QUEUES, ops.GROUPS, ops.USAGE)
"""They span all namespaces, and are filtered instead of refused."""


class Case(NamedTuple):
    name: str
    order: Order
    needs_write: bool


def carriers(op, writes, own):
    """Yield (request, whether it needs the right to write) for each way in which an `Op` can reach a node."""
    key, shard, rows = op.key, shard_of(op.key, 2), [(op.op, op.value, op.ttl_ms)]
    series = [wire.pack([(op.op, op.value, op.operand, op.ttl_ms)])]
    yield Order(ops.EVALUATE, [key], [wire.pack(rows)]), False
    yield Order(ops.DRAFT, [key], [wire.pack([b"T", 0, rows])]), False
    yield Order(ops.READ_SERIES, [key], series), False
    yield Order(ops.SERIES, [key], series), True
    yield single(op), op.op in ops.WRITES
    if op.op != ops.COLLECTION:
        yield Order(bytes((ops.GET, op.op)), [own, key], [None, op.value], [0, op.operand]), writes
    yield step(ops.ATOMIC, shard, [op]), writes
    yield step(ops.LOCK, shard, [op]), True
    yield step(ops.PREPARE, shard, [op]), True


def key_cases(world, namespace, form):
    """Yield the cases of all operations on one key and all verbs, alone and inside other operations."""
    keys = (stored(f"planted{number}", namespace, form) for number in count())
    own = stored("readable", namespace, form)
    for name, write in EXAMPLES.items():
        op = plant(world, write, next(keys))
        writes = VERBS[name].effect != READS if name in VERBS else op.op in ops.WRITES
        for at, (order, needs_write) in enumerate(carriers(op, writes, own)):
            if writes and needs_write and order.op not in (ops.LOCK, ops.PREPARE):  # it changes its key
                order = list(carriers(plant(world, write, next(keys)), writes, own))[at][0]
            yield Case(f"{name} in {ops.label_of(order.op)}", order, needs_write)
        if name in VERBS and not writes:
            yield Case(f"{name} in a poll", world.poll([KEY, op.key, 0, op.value]), False)


def other_cases(world, namespace, form):
    """Yield the cases of the operations that cannot be inside others."""
    key, row = key_in(0, namespace, form, "planted deque"), key_in(0, namespace, "tuple", "planted row")
    plant(world, EXAMPLES["deque.pop"], key)
    version = world.ask("owner", single(Op(ops.PUT, row, VALUE))).versions[0]
    prefix, partition = key[:-1], partition_prefix(row)
    whole, tokens = prefix_of(namespace), (wire.pack_u16([0]), wire.pack_u64(world.tokens[:1]))
    reads = [
        *(Order(op, [key]) for op in sorted(ops.REPLICA_READS)),
        *(Order(op, [key], None, [0]) for op in ops.CACHED_READS),
        Order(ops.GET, [key, row]),
        Order(ops.HOLD, [key], [1], [0]),
        *(Order(op, [key], None, [0], [0]) for op in (ops.SIZE, ops.WAITERS, ops.ROOM)),
        Order(ops.RANGE, [partition], [END], [20]),
        *(Order(ops.SCAN, [prefix], [mode], [0], [0]) for mode in range(1 << wire.SCAN_MODE_BITS)),
        Order(ops.SCAN, [whole], [wire.FOR_DUMP | wire.SCAN_FROZEN], [0], [0]),
        Order(ops.SCAN, [whole], [wire.pack_u64([wire.ANY_ORDER | wire.FOR_DUMP | wire.SCAN_FROZEN, 1])], [0], [0]),
        Order(ops.SURVEY, [prefix], [wire.pack_u16([0, 1])], [wire.SCAN_ENTRIES], [0]),
        Order(ops.WATCH, [prefix], None, world.tokens[:1], [0]),
        *(world.poll(interest) for interest in ([ITEM, key], [KEY, key, 0, None], [PREFIX, prefix, *tokens])),
        Order(ops.BARRIER, [whole], [Round(1, DRAIN).packed()], [1], [0]),
        Order(ops.RELEASE, [whole], None, [1], [0]),
    ]
    yield from (Case(ops.label_of(order.op), order, False) for order in reads)
    instalment = wire.pack([0, 0, [wire.pack(["deque.push", [VALUE], False, None])], True, False])
    yield Case("replace", Order(ops.REPLACE, [key], [instalment]), True)
    span = RangeRead(partition, partition + END, 1, range_digest([row], [version]))
    for op in (ops.ATOMIC, ops.LOCK, ops.PREPARE):
        yield Case(f"a read in {ops.label_of(op)}", step(op, 0, reads=[Read(row, version)]), op != ops.ATOMIC)
        yield Case(f"a range in {ops.label_of(op)}", step(op, 0, ranges=[span]), op != ops.ATOMIC)


def all_cases(world, namespace="shop2", form="str"):
    return [*key_cases(world, namespace, form), *other_cases(world, namespace, form)]


def reveals(answer):
    return any(marker in answer.data for marker in MARKERS)


def test_rule_56_every_operation_and_verb_has_a_case_and_a_declaration():
    assert EXAMPLES.keys() == VERBS.keys() | {ops.TABLE[op].name for op in ops.EVALUATIONS}
    sent = {case.order.op for case in all_cases(GuardedNode()) if isinstance(case.order.op, int)}
    assert sent | {*OUTCOMES, *LISTS} == ops.TABLE.keys() == needs.DECLARATIONS.keys()
    assert ops.EVALUATIONS.keys() <= needs.ON_ONE_KEY, "a mixed request, a series and a step check only the key"


SETTINGS = [
    *((path, "shop2", "str") for path in PATHS),
    *(
        pytest.param("fast", namespace, form, marks=[] if form == "tuple" else pytest.mark.slow)
        for namespace, form in [("shop2", "bytes"), ("shop2", "tuple"), ("shop2", "bytes tuple"), ("", "str")]
    ),
    pytest.param("fast", "", "tuple", marks=pytest.mark.slow),
]


@pytest.mark.extended
@pytest.mark.parametrize(("path", "namespace", "form"), SETTINGS)
def test_rule_56_request_without_the_right_reads_changes_locks_and_reveals_nothing(path, namespace, form):
    world = GuardedNode(path)
    cases = all_cases(world, namespace, form)
    world.advance(2000)
    before = world.whole_state()
    for case in cases:
        for user in ("nobody", "neighbour", *("visitor", "reader") * case.needs_write):
            answer = world.send(user, case.order)
            assert answer.status == DENIED, f"{user}: {case.name}"
            assert f"the user {user} " in answer.text
            assert (repr(namespace) if namespace else "without a namespace") in answer.text
            assert not reveals(answer)
    assert difference(before, world.whole_state()) is None
    assert not world.others

    entries = world.entries()
    answers = [world.ask("reader", case.order) for case in cases if not case.needs_write]
    assert {answer.status for answer in answers} <= {"OK", "UNMET", TOO_LONG}
    assert all(any(marker in answer.data for answer in answers) for marker in MARKERS)
    assert world.entries() == entries

    fast = set()
    for case in filter(lambda case: case.needs_write, cases):
        fast_frames = world.fast_frames
        assert world.ask("owner", case.order).status in ("OK", "UNMET"), case.name
        fast |= {case.order.op} if world.fast_frames > fast_frames else set()
        if case.order.op in (ops.LOCK, ops.PREPARE):
            assert world.node.state.storage.store.locks.by_shard, case.name
            world.ask("owner", outcome(ops.ABORT, shard_of(case.order.keys[0], 2)))
    assert fast == (set() if path == "general" else ops.FAST_WRITES | {ops.ATOMIC, ops.LOCK, ops.PREPARE})


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("user", ["nobody", "reader", "neighbour", "visitor"])
def test_rule_56_transaction_of_another_user_cannot_be_ended(path, user):
    world, keys = GuardedNode(path), [key_in(0), key_in(1)]
    version = world.ask("owner", step(ops.PREPARE, 0, [Op(ops.PUT, keys[0], VALUE)], participants=[1])).versions[0]
    assert world.ask("owner", step(ops.PREPARE, 1, [Op(ops.PUT, keys[1], VALUE)], home=0)).status == "OK"
    entries = world.entries()
    for name in (b"T", world.node.users.rights[world.users["owner"].id].tag + b"T"):
        for shard in (0, 1):
            for op in OUTCOMES:
                world.ask(user, outcome(op, shard, version, name))
            world.ask(user, step(ops.ATOMIC, shard, name=b"U", decided=name))
            assert world.entries() == entries
    assert world.ask("owner", outcome(ops.COMMIT, 0, version)).status == "OK"
    assert world.ask("owner", outcome(ops.FINISH, 1)).status == "OK"
    assert world.ask("owner", Order(ops.GET, keys)).values == [VALUE, VALUE]
    assert world.ask("owner", step(ops.LOCK, 0, [Op(ops.PUT, keys[0], 1)], name=b"V")).status == "OK"
    assert world.ask("owner", outcome(ops.ABORT, 0, name=b"V")).status == "OK"
    assert world.ask("owner", single(Op(ops.PUT, keys[0], 2))).status == "OK"


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("kind", ["queues", "ephemeral keys", "watch", "poll"])
def test_rule_56_list_of_all_namespaces_shows_only_the_readable_ones(path, kind):
    world = GuardedNode(path)
    for user, namespace, name in (
        ("owner", "shop2", "planted"),
        ("owner", "", "planted"),
        ("neighbour", "shop", "own"),
    ):
        world.ask(user, single(EXAMPLES["queue.clear"].setup[0]._replace(key=key_in(0, namespace, name=name))))
        for op in (ops.PUT, ops.RENEW):
            world.ask(user, single(plain(op, 1)._replace(key=key_in(0, namespace, "tuple", name))))

    def listed(user):
        orders = {
            "queues": Order(ops.QUEUES, [""], None, [0], [0]),
            "ephemeral keys": Order(ops.SCAN, [EPHEMERAL_LIST], [wire.SCAN_FROZEN], [0], [0]),
            "watch": Order(ops.WATCH, [TUPLE_PREFIX], None, world.tokens[:1], [0]),
            "poll": world.poll([PREFIX, TUPLE_PREFIX, wire.pack_u16([0]), wire.pack_u64(world.tokens[:1])]),
        }
        data = world.ask(user, orders[kind]).data
        return data.count(b"planted"), data.count(b"own")

    entries = world.entries()
    assert [listed(user) for user in ("nobody", "neighbour", "reader", MEMBER)] == [(0, 0), (0, 1), (2, 0), (2, 1)]
    assert world.entries() == entries


def test_rule_56_usage_shows_only_the_readable_namespaces():
    world = GuardedNode()
    for user, namespace in (("owner", "shop2"), ("neighbour", "shop")):
        world.ask(user, single(Op(ops.PUT, key_in(0, namespace), VALUE)))

    def shown(user):
        usage = NodeUsage(*world.ask(user, Order(ops.USAGE, [""], ["shop,shop2"], [0], [0])).values[0])
        return [keyspace and keyspace[0] for keyspace in usage.keyspaces], usage.totals is not None

    assert shown("nobody") == ([None, None], False)
    assert shown("neighbour") == ([1, None], False)
    assert shown(MEMBER) == ([1, 1], True)


@pytest.mark.parametrize("path", PATHS)
def test_rule_56_operation_without_a_declaration_is_refused_for_users(path, monkeypatch):
    world, key = GuardedNode(path), key_in(0)
    world.ask("owner", single(Op(ops.PUT, key, VALUE)))
    monkeypatch.delitem(needs.DECLARATIONS, ops.GETSET)
    monkeypatch.setattr(needs, "ON_ONE_KEY", needs.ON_ONE_KEY - {ops.GETSET})
    for order, _ in carriers(Op(ops.GETSET, key, VALUE), True, key):
        assert world.ask("owner", order).status == DENIED
        assert world.ask(MEMBER, order).status == "OK"
        world.ask(MEMBER, outcome(ops.ABORT, 0))


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("reason", ["user removed", "shared secrets off", "table not current"])
def test_rule_56_connection_whose_secret_is_not_accepted_gets_nothing(path, reason):
    world, key = GuardedNode(path), key_in(0)
    name = SHARED if reason == "shared secrets off" else "owner"
    orders = [single(Op(ops.PUT, key, VALUE)), single(Op(ops.GET, key)), step(ops.ATOMIC, 0, [Op(ops.GET, key)])]
    assert {world.ask(name, order).status for order in orders} == {"OK"}
    if reason == "user removed":
        world.remove(name)
    elif reason == "shared secrets off":
        world.install(replace(world.node.users.table, shared_secrets=False, shared_version=2))
    else:
        world.node.users.is_current = False
    entries = world.entries()
    assert {world.ask(name, order).status for order in orders} == {UNANSWERED if "current" in reason else DENIED}
    assert world.entries() == entries
    assert reveals(world.ask(MEMBER, orders[1]))
