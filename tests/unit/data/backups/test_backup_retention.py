"""Which backups are removed, and which are protected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core.backups import BackupSchedule
from zkv.data.backups.directory import BackupDirectory, Written
from zkv.data.backups.file_names import name_of, parse_name, schedule_id
from zkv.data.backups.retention import removable, scheduled, to_protect
from zkv.data.format import DumpWriter, Entries, Head

HOURLY, DAILY = schedule_id(None, 3600), schedule_id(None, 86400)


def backup(number, keys, *, lineage=0, size=1000):
    return parse_name(name_of(number, "20261229T095200Z", 7, lineage, keys, size, HOURLY))


def keeping(count):
    return BackupSchedule("/backups", 3600, count)


def rotate(backups, keep):
    """Add the backups one by one to a directory, and return what it holds at the end."""
    held = []
    for new in backups:
        marked = to_protect(held, new)
        held = [old._replace(is_protected=old.is_protected or old in marked) for old in held] + [new]
        assert not any(old.is_protected for old in removable(held, keeping(keep)))
        held = [old for old in held if old not in removable(held, keeping(keep))]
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
        ([100, 0, 0, 0, 100, 101], [100, 100, 101]),
    ],
    ids=["growth", "empty", "slow decline", "flush", "dump during a flush", "two losses", "other data has grown"],
)
def test_rotation_keeps_the_newest_backups_and_those_before_a_loss(counts, kept):
    assert keys_after(counts, 2) == kept


def test_loss_of_one_large_collection_is_noticed_by_size():
    large = backup(1, 10, size=10**6)
    assert to_protect([large], backup(2, 9)) == [large]


def test_long_decline_protects_only_its_start():
    held = rotate([backup(number, keys) for number, keys in enumerate([100, *range(100, 10, -10)])], 24)
    assert [kept.number for kept in held if kept.is_protected] == [1]


def test_deleting_a_protected_backup_does_not_protect_the_one_before():
    assert to_protect([backup(1, 100), backup(3, 10)], backup(4, 9)) == []


def test_last_backup_before_each_of_many_losses_is_kept():
    held = rotate([backup(number, 0 if number % 2 else 100) for number in range(50)], 1)
    assert [kept.number for kept in held] == [*range(0, 50, 2), 49]


def test_abandoned_attempts_of_a_dump_do_not_count_as_data(tmp_path):
    def write(sink, attempts):
        writer = DumpWriter(sink)
        writer.head(Head(7, 1, 0, "test"))
        for attempt in range(1, attempts + 1):
            writer.entries(Entries(0, attempt, ["key"], bytes(8), ["x" * 1000], bytes(8)))
        writer.end(0, attempts, 0)
        writer.foot()
        return Written(0, 1)

    directory = BackupDirectory(str(tmp_path))
    with directory.locked():
        _, inflated = directory.add(lambda sink: write(sink, 4), HOURLY)
        _, plain = directory.add(lambda sink: write(sink, 1), HOURLY)
    assert inflated.bytes > 3 * plain.bytes
    assert [(each.data_bytes, each.is_protected) for each in directory.backups()] == [(plain.bytes, False)] * 2


def test_last_backup_before_a_reset_is_kept_although_few_keys_were_lost():
    backups = [backup(number, 100 + number, lineage=int(number > 2)) for number in range(9)]
    assert [kept.number for kept in rotate(backups, 1)] == [2, 8]


def test_backups_sort_by_number_whatever_the_clock_said():
    names = [name_of(999_999, "20301229T095200Z", 7, 0, 1, 1), name_of(1_000_000, "19700101T000000Z", 7, 0, 1, 1)]
    assert [found.name for found in sorted(parse_name(name) for name in reversed(names))] == names


@pytest.mark.parametrize("pattern", ["{}.gz", "{}.partial", "old-{}", "{}\n", "backup.zkv"])
def test_similar_name_is_not_a_backup(pattern):
    assert parse_name(pattern.format(backup(1, 1).name)) is None


@given(st.lists(st.integers(0, 10**6), min_size=1, max_size=60), st.integers(1, 5))
def test_newest_backups_stay_and_older_ones_only_if_they_are_protected(counts, keep):
    held = rotate([backup(number, keys) for number, keys in enumerate(counts)], keep)
    assert [kept.keys for kept in held[-keep:]] == counts[-keep:]
    assert all(kept.is_protected for kept in held[:-keep])


def test_backups_of_release_0_4_are_displaced_one_by_one_and_only_by_a_sole_schedule():
    old = [parse_name(backup(number, 5).name.replace(f"-{HOURLY}", "")) for number in range(3)]
    hourly, daily = backup(3, 5), backup(4, 5)._replace(schedule=DAILY)
    assert [removable(scheduled([*old, hourly], 7, HOURLY), keeping(keep)) for keep in (1, 3, 4)] == [
        old[:1],
        old[:1],
        [],
    ]
    assert scheduled([*old, hourly, daily], 7, HOURLY) == [hourly]
