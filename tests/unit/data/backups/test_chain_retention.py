"""What a schedule with increments keeps and protects, and when it begins a new chain."""

import random

import pytest

from zkv.core.backups import BackupSchedule
from zkv.data.backups.file_names import name_of, parse_name, schedule_id, utc_of
from zkv.data.backups.open_chain import MAX_LINKS, is_finished, last_chain
from zkv.data.backups.retention import DAILY_DUMPS, DAY_MS, WEEKLY_DUMPS, removable, to_protect

START_MS = 2974 * 7 * DAY_MS
"""The first moment of a week, in January 2027."""
MINUTE_MS = 60_000
HALF_HOURLY = BackupSchedule("/backups", 1800)


def link(number, date_ms, *, is_full, keys=100):
    utc = utc_of(date_ms, is_link=True)
    parent = None if is_full else number - 1
    return parse_name(name_of(number, utc, 7, 0, keys, 1000, schedule_id("test", None), parent=parent))


def links(kinds, counts=None):
    """Return a backup a minute, from 1. In `kinds`, F is a full dump, i an increment, and _ a missing file."""
    counts = counts or [100] * len(kinds)
    return [
        link(number, START_MS + number * MINUTE_MS, is_full=kind == "F", keys=keys)
        for number, (kind, keys) in enumerate(zip(kinds, counts, strict=True), start=1)
        if kind != "_"
    ]


def numbers(backups):
    return [backup.number for backup in backups]


def without(backups, removed):
    return sorted(set(backups) - set(removed))


def with_marks(backups):
    held = []
    for new in backups:
        marked = to_protect(held, new)
        held = [old._replace(is_protected=True) if old in marked else old for old in held] + [new]
    return held


def protected_numbers(backups):
    return [backup.number for backup in backups if backup.is_protected]


@pytest.mark.parametrize(
    ("kinds", "keep", "removed"),
    [
        ("FiiFii", 3, [3, 2, 1]),
        ("FiiFii", 4, []),
        ("Fiiiii", 1, []),
        ("FiiFi_iiF", 3, [3, 2, 1]),
        ("FiiFi_iiF", 4, []),
        ("_iiF", 1, [3, 2]),
    ],
)
def test_given_number_keeps_the_newest_whole_points_and_what_they_need(kinds, keep, removed):
    assert numbers(removable(links(kinds), BackupSchedule("/backups", 60, keep))) == removed


def test_protected_increment_keeps_the_links_before_it():
    backups = [backup._replace(is_protected=backup.number == 3) for backup in links("FiiiiF")]
    assert numbers(removable(backups, BackupSchedule("/backups", 60, 1))) == [5, 4]


def test_default_keeps_the_last_day_and_then_one_dump_a_day_and_one_a_week():
    held = []
    for number in range(60 * 48 + 1):
        held.append(link(number, START_MS + number * 30 * MINUTE_MS, is_full=number % 2 == 0))
        if number % 16 == 0:
            held = without(held, removable(held, HALF_HOURLY))
    days = [35, 42, 49, *range(52, 59)]
    assert numbers(held) == [48 * day for day in days] + list(range(59 * 48, 60 * 48 + 1))


def test_longer_interval_still_keeps_the_whole_day_of_the_shorter_one():
    assert removable(links("Fi" * 300), HALF_HOURLY) == []


@pytest.mark.parametrize("every_s", [3600, 86400])
def test_schedule_without_increments_keeps_24_dumps(every_s):
    assert numbers(removable(links("F" * 26), BackupSchedule("/backups", every_s))) == [2, 1]


@pytest.mark.parametrize("seed", range(12))
def test_kept_points_stay_whole_through_crashes_and_jumps_of_the_clock(seed):
    rng = random.Random(seed)
    keep = rng.choice([None, None, 1, 7])
    schedule = BackupSchedule("/backups", 1800, keep)
    held, protected, date_ms = [], set(), START_MS
    for number in range(1, 300):
        date_ms += 30 * MINUTE_MS
        if rng.random() < 0.03:
            date_ms += rng.choice([-400, -2, 2, 400]) * DAY_MS
        new = link(number, date_ms, is_full=not held or rng.random() < 0.3)
        if rng.random() < 0.02:
            new = new._replace(is_protected=True)
            protected.add(number)
        held.append(new)
        present = set(numbers(held))
        for old in removable(held, schedule):
            if rng.random() < 0.1:
                break  # the process is killed
            held.remove(old)
            present.remove(old.number)
            assert all(backup.is_full or backup.parent in present for backup in held)
        assert present >= protected | set(range(max(1, number + 1 - (keep or 49)), number + 1))
    assert removable(without(held, removable(held, schedule)), schedule) == []


def test_clock_that_jumps_forward_removes_no_more_than_a_steady_one():
    held = [link(number, START_MS + number * 30 * MINUTE_MS, is_full=True) for number in range(40 * 48 + 5)]
    held = without(held, removable(held, HALF_HOURLY))
    assert len(held) <= 49 + DAILY_DUMPS + WEEKLY_DUMPS
    last = held[-1]
    steady, jumped = (link(last.number + 1, last.date_ms + ms, is_full=True) for ms in (30 * MINUTE_MS, 999 * DAY_MS))
    assert removable([*held, jumped], HALF_HOURLY) == removable([*held, steady], HALF_HOURLY)


@pytest.mark.parametrize(
    ("kinds", "counts", "expected"),
    [
        ("FiiiF", [100, 100, 100, 0, 0], [3]),
        ("Fiiiii", [100, 0, 100, 0, 100, 0], [1, 3, 5]),
        ("Fiii", [10, 0, 1000, 0], [1, 3]),
        ("FiiiiiF", [100, 80, 80, 60, 60, 40, 40], [1]),
        ("Fiii", [900, 425, 425, 24], [1, 3]),
        ("FiiiiiiF", [900, 100, 80, 80, 60, 60, 40, 40], [1, 2]),
    ],
    ids=["flush", "queue", "larger loss", "slow loss", "flush after a restore", "slow loss after a restore"],
)
def test_last_point_before_a_loss_is_protected(kinds, counts, expected):
    assert protected_numbers(with_marks(links(kinds, counts))) == expected


def after_a_day(backups, schedule=HALF_HOURLY):
    """Return the backups that stay when a day of newer ones has followed."""
    held = backups + [link(1000 + at, START_MS + 2 * DAY_MS + at * 30 * MINUTE_MS, is_full=True) for at in range(49)]
    return without(held, removable(held, schedule))


def test_oscillating_size_keeps_one_chain_an_hour_and_the_last_after_a_day():
    held = with_marks(links("Fi" * 90, [100, 0] * 90))
    assert removable(held, HALF_HOURLY) == []
    staying = after_a_day(held)
    assert protected_numbers(staying) == [1, 61, 121, 179]
    assert removable(staying, HALF_HOURLY) == []
    assert protected_numbers(after_a_day(held, BackupSchedule("/backups", 60, 1))) == list(range(1, 180, 2))


def test_larger_loss_and_reset_of_shards_outlast_the_series_around_them():
    backups = links("Fi" * 6, [100, 0, 100, 0, 900, 0, 100, 0, 100, 0, 100, 0])
    held = with_marks([backup._replace(lineage=int(backup.number > 7)) for backup in backups])
    assert protected_numbers(after_a_day(held)) == [1, 5, 7, 9, 11]


def test_loss_whose_mark_was_deleted_is_not_protected_again_by_the_next_dump():
    *earlier, new = links("FiiiF", [100, 100, 0, 0, 0])
    assert to_protect(earlier, new) == []


@pytest.mark.parametrize(("kinds", "chain"), [("FiFii", [3, 4, 5]), ("FiF", [3]), ("Fi_i", []), ("_i", []), ("", [])])
def test_only_a_whole_chain_is_continued(kinds, chain):
    assert numbers(last_chain(links(kinds))) == chain


@pytest.mark.parametrize(("minutes", "finished"), [(2, False), (59, False), (59.99, True), (-5, True)])
def test_chain_ends_after_an_hour_or_when_the_clock_is_set_back(minutes, finished):
    chain = links("Fi")
    assert is_finished(chain, 60, chain[0].date_ms + minutes * MINUTE_MS) is finished


def test_chain_has_a_limited_number_of_links():
    chain = [link(number, START_MS + number, is_full=number == 0) for number in range(MAX_LINKS)]
    assert [is_finished(part, 0.1, START_MS + MAX_LINKS) for part in (chain[:-1], chain)] == [False, True]
