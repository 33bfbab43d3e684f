"""The commands that change users, and the manager's exchange of tables with the nodes."""

import zlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv import __version__
from zkv.core.manager.admin import user_commands
from zkv.core.manager.effects import Persist, Send
from zkv.core.manager.state.pages import DamagedState, StatePages
from zkv.core.protocol import wire
from zkv.core.users import MAX_GRANTS, User, UserTable
from zkv.errors import Unavailable, UsageError
from zkv.runtime.client.admin_users import UserAdmin
from zkv.runtime.deadlines import Deadline
from zkv.runtime.transport.secret import Secret

SHOP = {"name": "shop", "id": 10}


def announcement(digest):
    return [__version__, [], "", [], None, None, digest]


def announce(harness, names="ABC"):
    for name in names:
        harness.request(wire.HELLO, name, announcement(harness.manager.users.table.digest))
    harness.run(200)


@pytest.fixture
def harness():
    harness = ManagerHarness()
    announce(harness)
    assert harness.admin("user-add", **SHOP, grants={"shop": True, "catalog": False})
    return harness


def table_of(harness):
    table = UserTable.unpacked(harness.admin("users")["table"])
    assert table == harness.disk.users
    return table


def test_rule_57_change_is_stored_before_the_reply_which_names_the_nodes_that_lack_it(harness):
    effects = harness.step([harness.frame(wire.ADMIN, "F", ["user-remove", SHOP], cluster=0)])
    assert [type(effect) for effect in effects if isinstance(effect, Persist | Send)] == [Persist, Send]
    announce(harness, "A")
    assert harness.admin("users-progress")["behind"] == ["B", "C"]
    harness.heartbeating.remove("B")
    harness.report_dead("C")
    harness.run(2000)
    progress = harness.admin("users-progress")
    assert (progress["behind"], progress["silent"]) == ([], ["B"])


@pytest.mark.parametrize(
    ("verb", "grants", "expected"),
    [
        ("user-grant", {"catalog": True, "": False}, {"shop": True, "catalog": True, "": False}),
        ("user-grant", {"shop": False}, {"shop": True, "catalog": False}),
        ("user-revoke", {"shop": True, "catalog": True, "other": True}, {"shop": False, "catalog": False}),
        ("user-revoke", {"shop": False}, {"catalog": False}),
    ],
)
def test_grant_only_adds_rights_and_revoke_only_takes_them(harness, verb, grants, expected):
    assert harness.admin(verb, **SHOP, grants=grants)
    assert table_of(harness).users["shop"].grants == expected


@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        ("user-add", {"name": "blog", "id": 11}),
        ("user-grant", SHOP | {"grants": {"blog": True}}),
        ("user-revoke", SHOP | {"grants": {"shop": True}}),
        ("user-remove", SHOP),
        ("shared-secrets", {"on": False}),
    ],
)
def test_repeated_command_is_one_change_with_a_higher_version(harness, verb, arguments):
    version = table_of(harness).version
    assert harness.admin(verb, **arguments) == harness.admin(verb, **arguments)
    assert table_of(harness).version > version
    assert len(harness.events_of("users")) == 2


def test_rule_57_late_command_neither_restores_a_user_nor_affects_its_successor(harness):
    harness.admin("user-remove", **SHOP)
    harness.refusal("user-add", **SHOP)
    harness.admin("user-add", name="shop", id=11)
    table = table_of(harness)
    assert harness.admin("user-remove", **SHOP)
    harness.refusal("user-grant", **SHOP, grants={"shop": True})
    assert table_of(harness) == table


@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        *(("user-add", {"name": name, "id": 11}) for name in ("shop", "", "a b", "x" * 65, "\x1b[2J", None, 5)),
        *(("user-add", {"name": "blog", "id": salt}) for salt in (0, 1, 10, -1, 2**63, "11", None)),
        *(("user-grant", SHOP | {"grants": bad}) for bad in ({"a:b": True}, {"a": 1}, ["a"], None)),
        ("user-revoke", {"name": "blog", "id": 10}),
        ("user-remove", {"name": "shop", "id": 11}),
        ("user-remove", {}),
        ("shared-secrets", {"on": "off"}),
    ],
    ids=repr,
)
def test_invalid_command_is_refused_and_changes_nothing(harness, verb, arguments):
    table = table_of(harness)
    ((kind, body),) = harness.request(wire.ADMIN, "F", [verb, arguments], cluster=0)
    assert kind == wire.REFUSED or body[0] is False
    assert table_of(harness) == table


def test_user_cannot_get_more_grants_than_a_stored_table_may_have(harness):
    assert harness.admin("user-grant", **SHOP, grants={f"n{n}": True for n in range(MAX_GRANTS - 2)})
    harness.refusal("user-grant", **SHOP, grants={"more": True})
    assert len(table_of(harness).users["shop"].grants) == MAX_GRANTS


@pytest.mark.parametrize("limit", ["MAX_USERS", "MAX_TABLE_BYTES"])
def test_full_table_has_room_again_after_a_removal(harness, monkeypatch, limit):
    monkeypatch.setattr(user_commands, limit, 1 if limit == "MAX_USERS" else table_of(harness).users_bytes)
    blog = {"name": "blog", "id": 11, "grants": {"blog": True, "catalog": False}}
    harness.refusal("user-add", **blog)
    assert harness.admin("user-revoke", **SHOP, grants={"shop": True})
    assert harness.admin("user-remove", **SHOP)
    assert harness.admin("user-add", **blog)


def test_rule_57_announcement_to_an_earlier_manager_does_not_count(harness):
    """The nodes may have got a later change from that manager, which the state has lost."""
    delayed = [harness.frame(wire.HELLO, name, announcement(table_of(harness).digest)) for name in "ABC"]
    harness.start_manager(2)
    harness.run(200)
    harness.step(delayed)
    assert harness.manager.recovery.is_done
    harness.refusal("user-remove", **SHOP)
    announce(harness)
    assert harness.admin("user-remove", **SHOP)


def test_table_is_exchanged_only_with_members(harness):
    table, other = table_of(harness), UserTable().with_user(User("blog", 11, 1, {}))
    assert wire.USERS not in dict(harness.request(wire.HELLO, "D", announcement(0)))
    assert dict(harness.request(wire.HELLO, "A", announcement(0)))[wire.USERS] == table.packed
    harness.step([(b"D", wire.encode(wire.USERS, CLUSTER, boot_of("D"), 0, 0, other.packed))])
    harness.request(wire.USERS, "A", b"damaged")
    assert table_of(harness) == table


def test_stored_table_of_a_newer_format_is_refused_and_not_taken_for_damage(harness):
    pages = StatePages({}).write([Persist(None, replace(harness.disk, events=()))])
    assert StatePages(pages).stored.users == table_of(harness)
    with pytest.raises(UsageError, match="format 3") as caught:
        StatePages(pages | {"users": zlib.compress(wire.pack(wire.pack([3])))})
    assert caught.type is not DamagedState
    del pages["users"]
    with pytest.raises(DamagedState):
        StatePages(pages)


def test_rule_57_change_that_a_restart_has_lost_is_not_reported_as_done(harness):
    """The manager loses its last change before any node has it, so all nodes agree with the restarted manager."""
    before = harness.disk

    def ask(verb, **arguments):
        result = harness.admin(verb, **arguments)
        if verb == "user-remove":
            harness.disk = before
            harness.start_manager(2)
            harness.run(200)
            announce(harness)
        return result

    link = SimpleNamespace(ask=ask, secrets=[Secret.new()], deadline=lambda limit_s: Deadline(limit_s, list))
    with pytest.raises(Unavailable):
        UserAdmin(link).remove("shop")
