"""How long a user can hold up others, and what a change of its grants does to the requests that wait (SAFETY 56)."""

import pytest

from tests.scenario.access.guarded_node import (
    CLIENT,
    DENIED,
    MEMBER,
    UNANSWERED,
    GuardedNode,
    Order,
    key_in,
    outcome,
    single,
    step,
)
from tests.scenario.memory.every_write import verb
from zkv.core import operations as ops
from zkv.core.keys import TUPLE_PREFIX
from zkv.core.namespaces import prefix_of
from zkv.core.node.dumps.dump_barrier import MAX_DUMPS, USER_BLOCK_MS, USER_PERIOD_MS
from zkv.core.protocol import wire
from zkv.core.protocol.dump_rounds import CONFIRM, DRAIN, HOLD, Round
from zkv.core.protocol.steps import Op
from zkv.core.protocol.waits import ITEM, KEY, PREFIX

KEY_S, ROW_S = key_in(0), key_in(0, form="tuple")
PUT = Op(ops.PUT, KEY_S, "planted")


def barrier(number, kind=DRAIN):
    return Order(ops.BARRIER, [prefix_of("shop2")], [Round(number, kind).packed()], [2**40], [0])


def test_rule_56_dumps_of_users_hold_up_transactions_only_briefly():
    world, blocked, pause_ms = GuardedNode(), [], 100
    for turn in range(int(2 * USER_PERIOD_MS / pause_ms)):
        world.send(("reader", "visitor")[turn % 2], barrier(turn), client=CLIENT + turn % 7)
        blocked.append(world.send("owner", step(ops.PREPARE, 0, [PUT])).status != "OK")
        world.send("owner", outcome(ops.ABORT, 0))
        assert world.send("owner", single(PUT)).status == "OK"
        world.advance(pause_ms)
    assert 0 < pause_ms * sum(blocked) <= 2 * USER_BLOCK_MS


@pytest.mark.parametrize(("user", "namespace"), [("reader", "shop2"), ("neighbour", "shop")])
def test_rule_56_dump_of_a_user_holds_only_its_namespace_and_only_briefly(user, namespace):
    world, held_ms = GuardedNode(), 0
    for turn in range(int(USER_PERIOD_MS / 100)):
        order = Order(ops.BARRIER, [prefix_of(namespace)], [Round(turn, HOLD).packed()], [2**40], [0])
        assert world.send(user, order, client=CLIENT + 1).status == "OK"
        held_ms += 100 * (world.send("owner", single(PUT)).status != "OK")
        world.advance(100)
    assert held_ms == (USER_BLOCK_MS if user == "reader" else 0)


def test_rule_56_dumps_of_users_do_not_displace_that_of_an_operator():
    world = GuardedNode()
    world.ask(MEMBER, barrier(1))
    for client in range(2 * MAX_DUMPS):
        world.ask("reader", barrier(1, CONFIRM), client=CLIENT + client)
    world.advance(2 * USER_BLOCK_MS)
    assert world.ask("owner", step(ops.PREPARE, 0, [PUT])).status == "BUSY"


def waits_of(world, user):
    """Start each kind of long poll, and return the answers."""
    tokens = wire.pack_u16([0]), wire.pack_u64(world.tokens[:1])
    orders = [
        *(Order(ops.WATCH, [prefix], None, world.tokens[:1], [0]) for prefix in (KEY_S, TUPLE_PREFIX)),
        *(world.poll(row) for row in ([ITEM, KEY_S], [KEY, KEY_S, 0, None])),
        *(world.poll([PREFIX, prefix, *tokens]) for prefix in (KEY_S, TUPLE_PREFIX)),
    ]
    return [world.send(user, order, client=CLIENT + at) for at, order in enumerate(orders)]


def write_to_all_waits(world):
    world.ask("owner", single(verb("deque.push", [1] * 4, False, None)._replace(key=KEY_S)))
    world.ask("owner", single(PUT._replace(key=ROW_S)))
    world.advance(100)


@pytest.mark.parametrize("path", ["general", "direct"])
@pytest.mark.parametrize("change", ["revoke", "remove"])
def test_rule_56_change_of_a_user_ends_its_waits_and_no_others(path, change):
    world = GuardedNode(path)
    ended, kept = waits_of(world, "visitor"), waits_of(world, "reader")
    assert {answer.status for answer in ended + kept} == {UNANSWERED}
    if change == "revoke":
        world.set_grants("visitor", {"shop": True})
    else:
        world.remove("visitor")
    assert UNANSWERED not in {answer.status for answer in ended}
    assert {answer.status for answer in kept} == {UNANSWERED}
    last_frames = [answer.data for answer in ended]
    write_to_all_waits(world)
    assert [answer.data for answer in ended] == last_frames
    assert {answer.status for answer in kept} == {"OK"}
    assert world.ask("visitor", world.poll([ITEM, KEY_S])).status == DENIED


def test_grant_ends_a_watch_that_would_leave_out_the_new_namespace():
    world = GuardedNode()
    watch = world.send("neighbour", world.poll([PREFIX, TUPLE_PREFIX, bytes(2), wire.pack_u64(world.tokens[:1])]))
    world.set_grants("neighbour", {"shop": True, "shop2": False})
    assert watch.status == "GONE"


@pytest.mark.parametrize("user", ["reader", MEMBER])
def test_rule_45_watch_of_all_tuple_keys_starts_after_a_prepared_write(user):
    world = GuardedNode()
    version = world.ask("owner", step(ops.PREPARE, 0, [PUT._replace(key=ROW_S)])).versions[0]
    watch = world.send(user, Order(ops.WATCH, [TUPLE_PREFIX], None, [wire.NOW], [0]))
    assert watch.status == UNANSWERED
    world.ask("owner", outcome(ops.COMMIT, 0, version))
    assert watch.status == "OK"


@pytest.mark.parametrize("op", [Op(ops.GET, KEY_S), Op(ops.DELETE, KEY_S)], ids=["get", "delete"])
def test_rule_56_request_that_has_waited_for_a_lock_is_checked_again(op):
    world = GuardedNode()
    version = world.ask(MEMBER, step(ops.PREPARE, 0, [PUT])).versions[0]
    waiting = world.send("owner", single(op))
    assert waiting.status == UNANSWERED
    world.set_grants("owner", {})
    world.ask(MEMBER, outcome(ops.COMMIT, 0, version))
    assert waiting.status == DENIED
    assert world.ask(MEMBER, Order(ops.GET, [KEY_S])).values == ["planted"]


@pytest.mark.parametrize("change", ["revoke", "remove"])
def test_rule_25_copy_of_an_executed_write_is_not_reported_as_refused(change):
    world = GuardedNode()
    assert world.ask("owner", single(PUT), batch=50).status == "OK"
    if change == "revoke":
        world.set_grants("owner", {})
    else:
        world.remove("owner")
    assert world.ask("owner", single(PUT), batch=50).status == "MAYBE"


def test_rule_25_copy_of_a_refused_write_is_not_executed_after_a_grant():
    world = GuardedNode()
    assert world.ask("reader", single(PUT), batch=50).status == DENIED
    world.set_grants("reader", {"shop2": True})
    world.ask("reader", single(PUT), batch=50)
    assert world.ask("reader", Order(ops.GET, [KEY_S])).values in (None, [None])
    assert world.ask("reader", single(PUT), batch=51).status == "OK"


def test_rule_25_copy_of_a_refused_write_is_not_executed_after_its_user_is_added():
    world = GuardedNode()
    world.users["new"] = world.users["owner"]._replace(name="new", id=999)
    assert world.ask("new", single(PUT), batch=50).status == DENIED
    world.set_grants("new", {"shop2": True})
    world.ask("new", single(PUT), batch=50)
    assert world.ask("new", Order(ops.GET, [KEY_S])).values in (None, [None])
    assert world.ask("new", single(PUT), batch=51).status == "OK"
