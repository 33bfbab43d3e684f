"""Which backups are removed, and which are protected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.dump.backups.retention import name_of, parse_name, protected, removable


def backup(number, keys, *, lineage=0, size=1000):
    return parse_name(name_of(number, "20261229T095200Z", 7, lineage, keys), size)


def rotate(backups, keep):
    """Add the backups one by one to a directory, and return what it holds at the end."""
    held = []
    for new in backups:
        held.append(new)
        held = [old for old in held if old not in removable(held, keep)]
    return held


def keys_after(counts, keep):
    return [kept.keys for kept in rotate([backup(number, keys) for number, keys in enumerate(counts)], keep)]


@pytest.mark.parametrize(
    ("counts", "kept"),
    [
        ([1, 2, 3, 4], [3, 4]),
        ([0, 0, 0], [0, 0]),
        ([100, 90, 80, 70, 60, 50, 40], [50, 40]),
        ([99, 100, 0, 0, 0, 1, 2], [100, 1, 2]),
        ([100, 60, 0, 0, 0], [100, 60, 0, 0]),
        ([1000, 100, 100, 100, 0, 0, 0], [1000, 100, 0, 0]),
        ([100, 0, 0, 0, 100, 101], [100, 101]),
    ],
    ids=["growth", "empty", "slow decline", "flush", "dump during a flush", "two losses", "data is back"],
)
def test_rotation_keeps_the_newest_backups_and_those_before_a_loss(counts, kept):
    assert keys_after(counts, 2) == kept


def test_loss_of_one_large_collection_is_noticed_by_size():
    large = backup(1, 10, size=10**6)
    assert protected([large, backup(2, 9), backup(3, 9)]) == [large]


def test_last_backup_before_a_reset_is_kept_although_few_keys_were_lost():
    backups = [backup(number, 100 + number, lineage=int(number > 2)) for number in range(9)]
    assert [kept.number for kept in rotate(backups, 1)] == [2, 8]


def test_backups_sort_by_number_whatever_the_clock_said():
    names = [name_of(999_999, "20301229T095200Z", 7, 0, 1), name_of(1_000_000, "19700101T000000Z", 7, 0, 1)]
    assert [found.name for found in sorted(parse_name(name, 0) for name in reversed(names))] == names


@pytest.mark.parametrize("pattern", ["{}.gz", "{}.partial", "old-{}", "{}\n", "backup.zkv"])
def test_similar_name_is_not_a_backup(pattern):
    assert parse_name(pattern.format(backup(1, 1).name), 0) is None


@given(st.lists(st.integers(0, 10**6), min_size=1, max_size=60), st.integers(1, 5))
def test_newest_backups_stay_and_the_protected_ones_have_a_bounded_size(counts, keep):
    kept = keys_after(counts, keep)
    assert kept[-keep:] == counts[-keep:]
    assert sum(kept[:-keep]) <= 5 * max(counts)
