"""The table of users: its merge, its stored form and its limits."""

from contextlib import suppress
from dataclasses import replace
from functools import reduce
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core import users
from zkv.core.protocol import wire
from zkv.core.users import NewerFormat, Removal, User, UserTable

IDENTITIES = [("shop", 10, 1), ("shop", 11, 3), ("shop", 12, 3), ("blog", 13, 2)]
"""(name, id, added). Managers that did not know of each other have added the same name, even at the same time."""
versions = st.integers(1, 5)
grant_tables = st.dictionaries(st.sampled_from(["", "shop", "blog"]), st.booleans())


@st.composite
def tables(draw):
    table = UserTable(shared_secrets=draw(st.booleans()), shared_version=draw(st.integers(0, 2)))
    chosen = draw(st.lists(st.sampled_from(IDENTITIES), unique=True))
    for name, salt, added in sorted(chosen, key=IDENTITIES.index):
        table = table.with_user(User(name, salt, draw(versions), draw(grant_tables), added))
        if draw(st.booleans()):
            table = table.without_user(name, draw(versions))
    return table


def with_shop(salt=10, version=1, added=1, **grants):
    return UserTable().with_user(User("shop", salt, version, grants, added))


@pytest.mark.extended
@given(tables(), tables(), tables())
def test_rule_57_merge_does_not_depend_on_order_grouping_or_repetition(first, second, third):
    merged = first.merged(second).merged(third)
    for left, middle, right in permutations((first, second, third)):
        assert left.merged(middle).merged(right) == left.merged(middle.merged(right)) == merged
        assert merged.merged(left) == left.merged(merged) == merged


@pytest.mark.extended
@given(st.lists(tables(), min_size=1, max_size=4))
def test_rule_57_merge_has_every_removal_and_no_removed_user(copies):
    merged = reduce(UserTable.merged, copies)
    assert merged.removed.keys() == {salt for table in copies for salt in table.removed}
    assert not merged.removed.keys() & {user.id for user in merged.users.values()}


@given(tables(), tables())
def test_stored_form_and_digest_identify_the_content(first, second):
    assert UserTable.unpacked(first.packed) == first
    assert (first == second) == (first.packed == second.packed) == (first.digest == second.digest)
    assert (first.digest == 0) == (first == UserTable())


def test_rule_57_removal_wins_over_a_later_change():
    assert not with_shop().without_user("shop", 2).merged(with_shop(version=9, shop=True)).users


def test_later_change_of_a_user_or_of_the_shared_secrets_wins():
    assert with_shop(version=2, shop=True).merged(with_shop(version=3)).users["shop"].grants == {}
    off, on = UserTable(shared_secrets=False, shared_version=2), UserTable(shared_version=3)
    assert [table.merged(off).shared_secrets for table in (UserTable(), on)] == [False, True]
    assert not replace(on, shared_version=2).merged(off).shared_secrets


def test_rule_57_earlier_user_of_a_removed_name_does_not_return():
    """A manager without its state has added the name again, while the only node that knew the first user was silent."""
    first, second = with_shop(10, version=9, added=1), with_shop(11, version=5, added=5)
    assert first.merged(second).users["shop"].id == 11
    assert not first.merged(second.without_user("shop", 6)).users
    assert first.without_user("shop", 10).merged(second).users["shop"].id == 11


def test_table_keeps_only_the_latest_removals(monkeypatch):
    monkeypatch.setattr(users, "REMEMBERED_REMOVALS", 2)
    copies = [with_shop(salt, added=salt).without_user("shop", salt) for salt in (12, 10, 11)]
    assert sorted(reduce(UserTable.merged, copies).removed) == [11, 12]
    assert sorted(copies[0].merged(copies[1]).with_user(User("x", 20, 20, {})).without_user("x", 21).removed) == [
        12,
        20,
    ]


def test_rule_57_user_does_not_return_from_a_copy_that_has_missed_more_removals_than_are_recorded(monkeypatch):
    monkeypatch.setattr(users, "REMEMBERED_REMOVALS", 2)
    stale = with_shop().with_user(User("blog", 13, 2, {}, 2))
    table = stale.without_user("shop", 3)
    for version in (4, 6):
        table = table.with_user(User("x", 20 + version, version, {}, version)).without_user("x", version + 1)
    assert 10 not in table.removed
    assert table.merged(stale) == stale.merged(table) == table
    assert "new" in table.merged(stale.with_user(User("new", 30, 8, {}, 8))).users


def test_largest_table_can_be_read_and_has_less_than_a_mebibyte():
    last = users.ID_LIMIT
    removed = {last - n: Removal(f"{n:064}", last - n, last, last) for n in range(users.REMEMBERED_REMOVALS)}
    table = replace(with_shop(**{f"n{n}": True for n in range(users.MAX_GRANTS)}), removed=removed)
    assert UserTable.unpacked(table.packed) == table
    assert len(table.packed) - table.users_bytes + users.MAX_TABLE_BYTES < 2**20


@pytest.mark.parametrize(
    "row",
    [
        ["shop", 10, 1, 1],
        ["two words", 10, 1, 1, []],
        ["shop\n", 10, 1, 1, []],
        [b"shop", 10, 1, 1, []],
        ["shop", 0, 1, 1, []],
        ["shop", 1, 1, 1, []],
        ["shop", 2**63, 1, 1, []],
        ["shop", 10, -1, 1, []],
        ["shop", 10, 1, 1.0, []],
        ["shop", 10, 1, 1, [["a:b", True]]],
        ["shop", 10, 1, 1, [["shop", 1]]],
        ["shop", 10, 1, 1, [[[], True]]],
        ["shop", 10, 1, 1, 5],
    ],
    ids=repr,
)
def test_invalid_user_is_rejected(row):
    with pytest.raises(wire.UNPARSABLE):
        UserTable.unpacked(wire.pack([1, [row], [], [True, 0]]))


@pytest.mark.parametrize(
    "body", [None, [], [0, [], [], [True, 0]], ["1"], [1, [], [[10, 1]], [True, 0]], [1, [], [], [None, 0]]], ids=repr
)
def test_invalid_table_is_not_taken_for_a_newer_one(body):
    with pytest.raises(wire.UNPARSABLE) as caught:
        UserTable.unpacked(wire.pack(body))
    assert caught.type is not NewerFormat


def test_newer_format_is_rejected_by_name():
    with pytest.raises(NewerFormat, match="format 2"):
        UserTable.unpacked(wire.pack([3, "another layout"]))


@given(tables(), st.data())
def test_changed_byte_gives_a_valid_table_or_a_parse_error(table, data):
    packed = bytearray(table.packed)
    packed[data.draw(st.integers(0, len(packed) - 1))] = data.draw(st.integers(0, 255))
    found = table
    with suppress(*wire.UNPARSABLE):
        found = UserTable.unpacked(bytes(packed))
    assert UserTable.unpacked(found.packed) == found
