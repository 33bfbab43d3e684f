"""No user takes more than half of a node's bounded pools while there are several users (`zkv.core.shares`)."""

from itertools import count

import pytest

from tests.scenario.access.guarded_node import CLIENT, MEMBER, UNANSWERED, GuardedNode, Order, key_in, single, step
from zkv.core import operations as ops
from zkv.core.namespaces import prefix_of
from zkv.core.node.access import node_users
from zkv.core.node.dumps.dump_barrier import MAX_DUMPS
from zkv.core.node.locks import lock_queue
from zkv.core.node.requests import fair_queue
from zkv.core.node.scans import open_scans, scan
from zkv.core.node.serving import held
from zkv.core.node.serving.reasons import Deferral, Reason
from zkv.core.node.storage import sessions
from zkv.core.node.waits import subscriptions, watch
from zkv.core.node.waits.interests import INTEREST_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.dump_rounds import HOLD, Round
from zkv.core.protocol.steps import Op
from zkv.core.protocol.waits import ITEM
from zkv.core.shares import Shares

POOL = 4
NAMESPACES = {"owner": "shop2", "neighbour": "shop", MEMBER: "shop"}
NUMBERS = count(1)


def key_of(user, name="planted"):
    return key_in(0, NAMESPACES[user], name=name)


def waits(world, user, order):
    return world.send(user, order, client=CLIENT + next(NUMBERS)).status == UNANSWERED


def watch_prefix(world, user):
    return waits(world, user, Order(ops.WATCH, [key_of(user)], None, world.tokens[:1], [0]))


def poll(world, user):
    return waits(world, user, world.poll([ITEM, key_of(user, "p" * 10)]))


def wait_for_lock(world, user):
    name = b"%d" % next(NUMBERS)
    world.send(MEMBER, step(ops.PREPARE, 0, [Op(ops.PUT, key_of(user), 1)], name=name))
    return waits(world, user, Order(ops.GET, [key_of(user)]))


def open_transaction(world, user):
    name = str(next(NUMBERS))
    order = step(ops.PREPARE, 0, [Op(ops.PUT, key_of(user, name), 1)], name=name.encode())
    return world.ask(user, order).status == "OK"


def open_scan(world, user):
    for name in ("a", "b"):
        world.send(MEMBER, single(Op(ops.PUT, key_of(user, name), 1)))
    order = Order(ops.SCAN, [prefix_of(NAMESPACES[user])], [wire.SCAN_KEYS], [0], [0])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scan, "PAGE_KEYS", 1)
        return bool(world.ask(user, order, client=CLIENT + next(NUMBERS)).values[0][0])


POOLS = {
    "open scans": (open_scan, open_scans, "MAX_SCANS", POOL),
    "watches": (watch_prefix, watch, "POLLS_LIMIT", POOL),
    "waiting clients": (poll, subscriptions, "WAITING_CLIENTS", POOL),
    "memory of waits": (poll, subscriptions, "INTEREST_TOTAL_BYTES", POOL * INTEREST_BYTES),
    "lock queue": (wait_for_lock, lock_queue, "MAX_WAITERS", POOL),
    "open transactions": (open_transaction, node_users, "OPEN_TRANSACTIONS", POOL),
}


def leave_one_user(world):
    for name in set(world.users) - {"owner"}:
        world.remove(name)


@pytest.fixture(params=POOLS)
def take(request, monkeypatch):
    """Make one pool small, and return the function that tries to take a place in it."""
    take, *limit = POOLS[request.param]
    monkeypatch.setattr(*limit)
    return take


@pytest.mark.extended
def test_user_gets_half_of_a_pool_and_gets_it_back(take):
    world = GuardedNode()
    for _ in range(2):
        assert [take(world, "owner") for _ in range(POOL)] == [True, True, False, False]
        assert take(world, "neighbour")
        world.advance(subscriptions.EXPIRY_MS + 10_000)


def test_only_user_may_take_the_whole_pool(take):
    leave_one_user(world := GuardedNode())
    assert all(take(world, "owner") for _ in range(POOL))


def test_member_may_take_the_whole_pool(take):
    world = GuardedNode()
    assert all(take(world, MEMBER) for _ in range(POOL))


def test_what_the_only_user_has_taken_counts_when_another_is_added(take):
    leave_one_user(world := GuardedNode())
    assert all(take(world, "owner") for _ in range(POOL - 1))
    world.users["neighbour"] = world.users["neighbour"]._replace(id=999, added=1000)
    world.set_grants("neighbour", {"shop": True})
    assert (take(world, "owner"), take(world, "neighbour")) == (False, True)


def test_user_that_keeps_creating_clients_leaves_sessions_to_the_others(monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_LIMIT", 40)
    world = GuardedNode()

    def write(user, client):
        world.advance(1000)  # a connection gets one new session each second
        return world.ask(user, single(Op(ops.PUT, key_of(user), 1)), client=CLIENT + client)

    answers = [write("owner", client) for client in range(1, 41)]
    assert 0 < sum(answer.status == "OK" for answer in answers) < 20
    assert (answers[-1].status, answers[-1].values) == ("BUSY", [sessions.USERS_SESSIONS])
    assert write("owner", 1).status == write("neighbour", 1).status == "OK"
    world.advance(world.node.state.settings.session_ttl_ms + 10_000)
    assert [write("owner", client).status for client in range(50, 55)] == ["OK"] * 5


def test_user_gets_half_of_the_queue_of_a_busy_node(monkeypatch):
    monkeypatch.setattr(fair_queue, "WAITING_BYTES", fair_queue.SENDER_BYTES + POOL * fair_queue.FRAME_BYTES)
    world = GuardedNode()
    for _ in range(2):
        world.node.work_queue.is_throttled = True
        large = [Order(ops.GET, [key_of(user) + "x" * 4000] * 20) for user in ("owner", "neighbour")]
        assert [waits(world, "owner", large[0]) for _ in range(2)] == [True, False]
        world.node.work_queue.is_throttled = False
        world.advance(10)


def test_user_gets_half_of_the_memory_for_deferred_requests(monkeypatch):
    monkeypatch.setattr(held, "MAX_DEFERRED_BYTES", POOL * 100)
    world = GuardedNode()
    queue = world.node.held
    monkeypatch.setattr(queue, "resume", lambda arrival, **options: None)

    def defer(user):
        arrival = fair_queue.QueuedFrame(world.route(user), None, bytes(100))
        has_room = queue.has_room_to_defer(arrival)
        if has_room:
            queue._defer(arrival, Reason.TAKEOVER, Deferral(lambda: True, 0))
        return has_room

    for _ in range(2):
        assert [defer(user) for user in ("owner", "owner", "owner", "neighbour")] == [True, True, False, True]
        queue.begin_step()


def test_dumps_of_one_user_do_not_displace_that_of_another():
    world = GuardedNode()
    for client, user in enumerate(["neighbour", *["owner"] * 2 * MAX_DUMPS]):
        barrier = Order(ops.BARRIER, [prefix_of(NAMESPACES[user])], [Round(1, HOLD).packed()], [1], [0])
        world.ask(user, barrier, client=CLIENT + client)
    assert world.users["neighbour"].id in {dump.user for dump in world.node.dispatcher.scans.dumps._dumps.values()}


@pytest.mark.parametrize(("capacity", "share"), [(1, 1), (2, 1), (3, 1), (8, 4)])
def test_share_of_a_small_pool_is_at_least_one(capacity, share):
    shares = Shares()
    assert (shares.lacks_room("a", capacity, share), shares.lacks_room("a", capacity, share + 1)) == (False, True)
    assert not shares.lacks_room(None, capacity, capacity)
