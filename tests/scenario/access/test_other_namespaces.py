"""What a node replies to a user does not depend on the other namespaces in its shard, except for versions."""

import pytest

from tests.scenario.access.examples import EXAMPLES, plant
from tests.scenario.access.guarded_node import CLIENT, UNANSWERED, GuardedNode, Order, key_in, single, step
from tests.scenario.memory.every_write import verb
from zkv.core import operations as ops
from zkv.core.keys import END, EPHEMERAL_LIST, TUPLE_PREFIX, partition_prefix
from zkv.core.namespaces import prefix_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page, WatchEvents
from zkv.core.protocol.steps import Op, RangeRead, Read, range_digest
from zkv.core.protocol.streams import ZERO_ID
from zkv.core.protocol.usage import NodeUsage
from zkv.core.protocol.waits import PREFIX, Fired

OWN = prefix_of("shop")
KEY, ROW, MISSING = key_in(0, "shop", name="own"), key_in(0, "shop", "tuple", "own"), key_in(0, "shop", name="missing")
QUESTIONS = {
    **{f"scan in mode {mode}": Order(ops.SCAN, [OWN], [mode], [0], [0]) for mode in range(1 << wire.SCAN_MODE_BITS)},
    "dump": Order(ops.SCAN, [OWN], [wire.FOR_DUMP | wire.SCAN_FROZEN], [0], [0]),
    "increment": Order(
        ops.SCAN, [OWN], [wire.pack_u64([wire.ANY_ORDER | wire.FOR_DUMP | wire.SCAN_FROZEN, 2**63])], [0], [0]
    ),
    "ephemeral keys": Order(ops.SCAN, [EPHEMERAL_LIST], [wire.SCAN_FROZEN], [0], [0]),
    "survey": Order(ops.SURVEY, [OWN], [wire.pack_u16([0, 1])], [wire.SCAN_ENTRIES], [0]),
    "range": Order(ops.RANGE, [partition_prefix(ROW)], [END], [20]),
    "queues": Order(ops.QUEUES, [""], None, [0], [0]),
    "groups": Order(ops.GROUPS, [""], None, [0], [0]),
    "size": Order(ops.SIZE, [KEY], None, [0], [0]),
    "waiters": Order(ops.WAITERS, [KEY], None, [0], [0]),
}


def fill_own_namespace(world):
    return [world.ask("neighbour", single(Op(ops.PUT, key, "own"))).versions[0] for key in (KEY, ROW)]


def fill_other_namespace(world):
    """Store every kind of value and collection in the namespace that the user "neighbour" may not read."""
    for number, write in enumerate(EXAMPLES.values()):
        plant(world, write, key_in(0, form=("str", "tuple")[number % 2], name=f"planted {number} "))


@pytest.fixture(scope="module")
def worlds():
    alone, beside = GuardedNode(), GuardedNode()
    fill_other_namespace(beside)
    for world in (alone, beside):
        fill_own_namespace(world)
    return alone, beside


def without_versions(order, value):
    if order.op in (ops.SCAN, ops.SURVEY, ops.RANGE):
        return Page(*value)._replace(versions=len(Page(*value).versions or b""))
    return value


@pytest.mark.parametrize("name", QUESTIONS)
def test_reply_is_the_same_beside_another_namespace(worlds, name):
    alone, beside = (world.ask("neighbour", QUESTIONS[name]) for world in worlds)
    assert alone.status == beside.status == "OK"
    assert without_versions(QUESTIONS[name], alone.values[0]) == without_versions(QUESTIONS[name], beside.values[0])


def test_usage_has_no_figure_that_includes_another_namespace(worlds):
    order, found = Order(ops.USAGE, [""], ["shop,shop2,"], [0], [0]), []
    for world in worlds:
        world.ask("neighbour", order)
        world.advance(1000)  # for the census
        found.append(NodeUsage(*world.ask("neighbour", order).values[0]))
    assert [(usage.totals, usage.keyspaces[1:]) for usage in found] == [(None, [None, None])] * 2
    assert None not in [usage.keyspaces[0] for usage in found]


def test_out_of_memory_does_not_say_how_much_the_others_use():
    world = GuardedNode()
    world.ask("owner", single(Op(ops.PUT, key_in(0), bytes(300_000))))
    world.node.state.storage.own_limit_bytes = 1_000_000
    world.node.memory.apply_settings()
    refused = world.ask("neighbour", single(Op(ops.PUT, KEY, bytes(800_000))))
    assert (refused.status, refused.values) == ("NO_ROOM", [[900_000, 1_000_000]])


def test_writes_and_locks_of_another_namespace_cause_no_conflict():
    world = GuardedNode()
    version, row_version = fill_own_namespace(world)
    fill_other_namespace(world)
    assert world.ask("owner", step(ops.PREPARE, 0, [Op(ops.PUT, key_in(0, form="tuple"), 1)])).status == "OK"
    span = RangeRead(partition_prefix(ROW), partition_prefix(ROW) + END, 1, range_digest([ROW], [row_version]))
    order = step(ops.PREPARE, 0, [Op(ops.PUT, KEY, 1)], reads=[Read(KEY, version), Read(MISSING, 0)], ranges=[span])
    assert world.send("neighbour", order).status == "OK"


@pytest.mark.parametrize(("prefix", "key"), [(OWN, KEY), (TUPLE_PREFIX, ROW)])
def test_watch_is_neither_woken_nor_lost_when_others_overwrite_the_history(prefix, key):
    world = GuardedNode()
    history = world.node.state.storage.history
    history._segment_bytes = 1
    watch = world.send("neighbour", world.poll([PREFIX, prefix, bytes(2), wire.pack_u64(world.tokens[:1])]))
    for form in ("str", "tuple") * 20:
        world.ask("owner", single(Op(ops.PUT, key_in(0, form=form), 1)))
    assert (watch.status, history.floor(0) > world.tokens[0]) == (UNANSWERED, True)
    world.ask("neighbour", single(Op(ops.PUT, key, "own")), client=CLIENT)
    ((_, ((_, _, events),)),) = Fired(*watch.values[0])[0]
    assert WatchEvents(*events).keys == [key]


def test_stream_that_another_namespace_has_deleted_does_not_show_in_a_missing_one():
    world, read = GuardedNode(), single(verb("stream.read", ZERO_ID, None, 1, False)._replace(key=MISSING))
    before = wire.unpack(world.ask("neighbour", read).values[0])
    key = key_in(0)
    assert world.ask("owner", single(verb("stream.add", [[b"", 1]], None, 0)._replace(key=key))).status == "OK"
    world.ask("owner", single(Op(ops.DELETE, key)))
    world.advance(2000)
    assert wire.unpack(world.ask("neighbour", read).values[0])[:-1] == before[:-1]
