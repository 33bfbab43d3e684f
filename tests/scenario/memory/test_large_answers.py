"""A node limits every answer while it builds it. A new operation or verb fails a test until it is classified."""

import tracemalloc

import pytest

from tests.scenario.access.guarded_node import MEMBER, GuardedNode, Order, key_in, single, step
from zkv.core import operations as ops
from zkv.core.keys import END, partition_prefix
from zkv.core.limits import KIB, MIB
from zkv.core.node.execution import parts
from zkv.core.node.serving import collection_executor
from zkv.core.node.transactions import step_executor
from zkv.core.protocol import wire
from zkv.core.protocol.collections import PAGE_BYTES, PREFIX_OF, READS, VERBS
from zkv.core.protocol.steps import SERIES_OPS, Op
from zkv.core.protocol.streams import MAX_ID, ZERO_ID, pack_id
from zkv.core.protocol.waits import KEY, PREFIX
from zkv.core.shardmap import shard_of

CAP_BYTES = 64 * MIB
REPEATS = SERIES_OPS
"""So many answers of `PAGE_BYTES` are four times the cap."""
ITEM, BIG = b"i" * 30 * KIB, b"b" * PAGE_BYTES
NAMES = [b"%03d" % number + ITEM for number in range(128)]
"""Each collection has about four pages."""
SHORT_NAMES = [name[:3] for name in NAMES]
IDS = [pack_id(1, number) for number in range(len(NAMES))]
ALL, HOUR_MS, GROUP = 10_000, 3_600_000, b"g"
VALUE, ROW = key_in(0, name="value"), key_in(0, form="tuple")

STREAM = [["stream.add", [(entry_id, ITEM) for entry_id in IDS], None, 0], ["group.create", GROUP, ZERO_ID, -1, True]]
DELIVERED = [*STREAM, *[["consumer.read", GROUP, b"a", ALL, False]] * 5]
DEAD_ENTRIES = [*STREAM, ["group.put", GROUP, [(IDS[0], IDS[-1], b"a", 1, True, False, 0, 0, b"")], 0]]
JOBS = [["queue.put", [(name, ITEM, 0, 0, 0, False) for name in SHORT_NAMES]]]
DEAD_JOBS = [["queue.put", [(name, ITEM, 0, 0, 1, True) for name in SHORT_NAMES]]]
ONE_JOB = [["queue.put", [(b"a", BIG, 0, 0, 0, False)]]]
HASH = [["hash.update", [(b"a", BIG), *((name, ITEM) for name in SHORT_NAMES)]]]
DEQUE = [["deque.push", [ITEM] * len(NAMES), False, None]]
BIG_ITEMS = [["deque.push", [BIG] * 4, False, None]]
SET = [["set.add", NAMES]]
SCORES = [["sorted.update", [(name, 1) for name in NAMES]]]
WHOLE = b"", END, None, None, False

LARGE_VERBS = {
    "hash.get": (HASH, b"a"),
    "hash.mget": (HASH, [b"a"] * 8),  # with many more, a request of series would itself be large
    "hash.page": (HASH, b"", True),
    "hash.setdefault": (HASH, b"a", 1),
    "hash.pop": (HASH, b"a"),
    "deque.page": (DEQUE, None, None, 1),
    "deque.scan": (DEQUE, None, None, 1, None),
    "deque.pop": (BIG_ITEMS, True),
    "deque.pop_text": (BIG_ITEMS, True),
    "deque.pop_many": (DEQUE, True, ALL),
    "set.page": (SET, b""),
    "set.pop": (SET, ALL),
    "set.pop_at": (SET, [0] * 1000),
    "sorted.page": (SCORES, *WHOLE),
    "sorted.members": (SCORES, *WHOLE),
    "sorted.pop": (SCORES, ALL, False),
    "stream.read": (STREAM, ZERO_ID, MAX_ID, ALL, False),
    "stream.follow": (STREAM, ZERO_ID, ALL, 0),
    "group.take": (STREAM, GROUP, ALL, HOUR_MS, None),
    "group.dead": (DEAD_ENTRIES, GROUP, b"", ALL),
    "consumer.read": (STREAM, GROUP, b"a", ALL, False),
    "consumer.history": (DELIVERED, GROUP, b"a", ZERO_ID, ALL),
    "consumer.claim": (DELIVERED, GROUP, b"b", IDS, 0, [None, None, None, None, False, False]),
    "consumer.sweep": (DELIVERED, GROUP, b"b", ZERO_ID, ALL, ALL, 0, False),
    "queue.get_with_cause": (ONE_JOB, b"a"),
    "queue.take_with_causes": (JOBS, ALL, HOUR_MS, None),
    "queue.page_with_causes": (JOBS, b""),
    "queue.jobs_with_causes": (JOBS, 0, b"", ALL),
    "queue.dead_with_causes": (DEAD_JOBS, 0, ALL),
}
"""The verbs that return items: the calls that fill a collection, and arguments that ask for as much as possible."""
_SMALL_VERBS = """
    hash.contains hash.update hash.add hash.incr hash.incr_integer hash.incr_decimal hash.delete deque.index
    deque.count deque.insert deque.push deque.replace deque.remove deque.trim set.contains set.add set.discard
    sorted.score sorted.mscore sorted.rank sorted.count sorted.count_members sorted.add sorted.update sorted.incr
    sorted.remove sorted.remove_page sorted.remove_members
    stream.has_after stream.add stream.restore stream.trim stream.info
    stream.delete stream.set_last stream.keep group.counts group.create group.put group.set_claims group.seek
    group.delete group.extend group.release group.revive group.done consumer.create consumer.delete consumer.ack
    queue.counts queue.summary queue.put queue.add queue.set_claims queue.cancel queue.extend
    queue.revive queue.done queue.put_with_causes queue.release_with_cause
"""
SMALL_VERBS = {
    *(f"{prefix}.{name}" for prefix in PREFIX_OF.values() for name in ("length", "clear")),
    *_SMALL_VERBS.split(),
}
"""The verbs that return a few numbers, names or flags, or one for each of their arguments."""
LISTING_VERBS = {"group.page", "group.pending", "consumer.page", "consumer.pending"}
"""The verbs that return one page of short records, without the values of entries."""


def packed_call(key, call, operand=1):
    return Op(ops.COLLECTION, key, wire.pack(call), operand)


def repeated(op, key, value=None, operand=None, shard=None, times=REPEATS):
    columns = (None if item is None else [item] * times for item in (value, operand, shard))
    return Order(op, [key] * times, *columns)


def carriers(op):
    """Return, for each operation that can contain `op`, the requests that ask for its result many times."""
    key = op.key
    rows = [(op.op, op.value, 0)]
    series = wire.pack([(op.op, op.value, op.operand, 0)] * REPEATS)
    many = [op] * REPEATS
    return {
        ops.EVALUATE: [repeated(ops.EVALUATE, key, wire.pack(rows))],
        ops.DRAFT: [repeated(ops.DRAFT, key, wire.pack([b"T", 0, rows]))],
        ops.READ_SERIES: [repeated(ops.READ_SERIES, key, series)],
        ops.SERIES: [repeated(ops.SERIES, key, series)],
        ops.ATOMIC: [step(ops.ATOMIC, 0, many)],
        ops.PREPARE: [step(ops.PREPARE, 0, many, home=1)],
        ops.LOCK: [step(ops.LOCK, 0, [op], home=1), step(ops.LOCK, 0, many, home=1, staged=0)],
    }


PAGES = 64
TOKENS = wire.pack_u16([0])
LARGE_OPERATIONS = {
    **{op: lambda world, op=op: repeated(op, VALUE) for op in (ops.GET, *ops.REPLICA_READS)},
    ops.CACHED_GET: lambda world: repeated(ops.CACHED_GET, VALUE, operand=0),
    ops.GETSET: lambda world: Order(ops.GETSET, world.keys, [1] * len(world.keys)),
    ops.RANGE: lambda world: repeated(ops.RANGE, partition_prefix(ROW), END, 2 * ALL),
    ops.SCAN: lambda world: repeated(ops.SCAN, VALUE[:-2], wire.SCAN_ENTRIES, 0, 0, PAGES),
    ops.SURVEY: lambda world: repeated(ops.SURVEY, VALUE, wire.pack_u16([0]), wire.SCAN_ENTRIES, 0, PAGES),
    ops.WATCH: lambda world: repeated(ops.WATCH, VALUE[:-2], None, world.tokens[0], 0, times=1),
    ops.POLL: lambda world: world.poll(
        *[[PREFIX, VALUE, TOKENS, wire.pack_u64(world.tokens[:1])], [KEY, VALUE, 0, None]] * REPEATS
    ),
}
"""The operations that return values, each with a request that asks for as much as possible."""
CARRIERS = {ops.COLLECTION, *carriers(Op(ops.GET, VALUE))}
_SMALL_OPERATIONS = """
    PUT DELETE EXISTS PUT_IF_ABSENT PUT_IF_PRESENT PUT_IF_VERSION DELETE_IF_VERSION INCR APPEND TOUCH TTL
    INCR_WITH_TTL INCR_IF_PRESENT PUT_KEEPING_TTL COMMIT FINISH ABORT BARRIER RELEASE RENEW KIND PUT_VALUE
    PUT_VALUE_IF_PRESENT INCR_INTEGER INCR_DECIMAL CACHED_EXISTS REPLACE SIZE ROOM HOLD WAITERS
"""
SMALL_OPERATIONS = {getattr(ops, name) for name in _SMALL_OPERATIONS.split()}
"""The operations that return a few numbers."""
LISTING_OPERATIONS = {ops.QUEUES, ops.GROUPS, ops.USAGE}
"""The operations that return one page of names and numbers. A request may have only 64 of them."""


def test_every_operation_and_verb_is_classified():
    operations = [*LARGE_OPERATIONS, *CARRIERS, *SMALL_OPERATIONS, *LISTING_OPERATIONS]
    assert sorted(operations) == sorted(ops.TABLE)
    assert sorted([*LARGE_VERBS, *SMALL_VERBS, *LISTING_VERBS]) == sorted(VERBS)


@pytest.fixture(autouse=True)
def _smaller_transactions(monkeypatch):
    for module in (parts, step_executor, collection_executor):
        monkeypatch.setattr(module, "SHARE_BYTES", 4 * MIB)


class World(GuardedNode):
    """A node whose memory is measured. It sends large replies in fragments, which stay "unanswered" here."""

    def __init__(self):
        super().__init__("general")
        self.keys = []

    def fill(self, key, calls):
        for call in calls:
            assert self.ask(MEMBER, single(packed_call(key, call, 0))).status in ("OK", "UNMET", "unanswered"), call[0]

    def peak_bytes(self, *orders):
        """Send requests, and return the most memory that the node has allocated for them."""
        tracemalloc.start()
        try:
            for order in orders:
                answer = self.ask(MEMBER, order)
                assert answer.status not in ("invalid", "denied"), answer.text
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        return peak


@pytest.mark.parametrize("op", LARGE_OPERATIONS, ids=ops.label_of)
def test_operation_that_returns_values_stays_below_the_cap(op):
    world = World()
    world.keys = [key for key in (f"{VALUE[:-2]}{number}" for number in range(160)) if shard_of(key, 2) == 0]
    stored = [*world.keys, VALUE] if op in (ops.GETSET, ops.SCAN) else [VALUE] * 4
    for key in [*stored, ROW]:
        assert world.ask(MEMBER, single(Op(ops.PUT, key, BIG))).status == "OK"
    least_bytes = 0 if op == ops.SURVEY else len(BIG)  # a survey leaves large values to a scan
    assert least_bytes < world.peak_bytes(LARGE_OPERATIONS[op](world)) < CAP_BYTES


@pytest.mark.parametrize("carrier", sorted(CARRIERS - {ops.COLLECTION}), ids=ops.label_of)
def test_repeated_get_inside_another_operation_stays_below_the_cap(carrier):
    world = World()
    world.ask(MEMBER, single(Op(ops.PUT, VALUE, BIG)))
    assert world.peak_bytes(*carriers(Op(ops.GET, VALUE))[carrier]) < CAP_BYTES


@pytest.mark.parametrize(("reads", "status"), [(3, "OK"), (5, "TOO_LARGE")])
def test_step_in_parts_may_return_no_more_than_a_single_step(reads, status):
    world = World()
    get = Op(ops.GET, VALUE)
    world.ask(MEMBER, single(Op(ops.PUT, VALUE, bytes(MIB))))
    world.ask(MEMBER, step(ops.LOCK, 0, [get], home=1))
    assert world.ask(MEMBER, step(ops.LOCK, 0, [get] * reads, home=1, staged=0)).status == status


def filled(verb):
    """Return a node with the collection of a verb's example, and the example's operation."""
    setup, *arguments = LARGE_VERBS[verb]
    world = World()
    world.fill(VALUE, setup)
    return world, packed_call(VALUE, [verb, *arguments])


@pytest.mark.parametrize("verb", LARGE_VERBS)
def test_verb_returns_about_one_page(verb):
    world, op = filled(verb)
    steps = world.node.dispatcher.steps
    staging = step_executor.Staging(steps.primary, steps.budgets, 0, is_dry=True)
    _, _, result = staging.evaluate(op._replace(value=wire.unpack(op.value), operand=0))
    assert PAGE_BYTES / 2 < len(wire.pack(result)) < 2 * PAGE_BYTES


REPEATABLE = [verb for verb in LARGE_VERBS if VERBS[verb].effect == READS or verb == "hash.setdefault"]
"""The others return each item only once."""


@pytest.mark.parametrize("carrier", sorted(CARRIERS), ids=ops.label_of)
@pytest.mark.parametrize(
    "verb", [pytest.param(verb, marks=[] if verb == "hash.get" else pytest.mark.extended) for verb in REPEATABLE]
)
def test_repeated_verb_stays_below_the_cap(verb, carrier):
    world, op = filled(verb)
    alone = [repeated(ops.COLLECTION, VALUE, op.value)]
    assert world.peak_bytes(*carriers(op).get(carrier, alone)) < CAP_BYTES
