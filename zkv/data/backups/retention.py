"""Decides which backups of one schedule are protected, and which may be removed. This module is pure.

A schedule keeps either a given number of restore points, or else those of the last day and a few older full dumps. When
a new backup shows that data may have been lost, the last one before the loss becomes *protected*, so that backups of
the damaged cluster cannot displace it.

Invariants:

- A link that a kept point needs is never removed. An increment is removed before its parent, so a crash between two
  removals leaves only whole chains.
- A date alone never removes a backup. Each rule keeps a number of backups, which a jump of the clock cannot lower.
- Each loss protects a backup, whatever was protected before it, because an earlier loss may have been intended.
- A protected backup is not removed. Later growth does not end the protection, because the new data may be other data.
  Their number has no limit: if they fill the disk, the next backup fails, and removes nothing. The one exception is a
  series of similar losses in a schedule that keeps the last day, as when a queue fills and empties. After that day,
  only the first backup of each hour of the series stays, and its last.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile
from math import ceil
from typing import Final

from zkv.core.backups import FULL_EVERY_S, BackupSchedule
from zkv.data.backups.file_names import Backup

DAY_MS: Final = 86_400_000
DAILY_DUMPS: Final = 7
WEEKLY_DUMPS: Final = 4
"""Before the last day, the first full dump is kept of so many days, and of so many weeks, that have one."""
LOSS_FACTOR: Final = 2
DECLINE_FACTOR: Final = 1.01
"""A smaller difference between two backups is taken for the usual fluctuation."""


def scheduled(backups: Sequence[Backup], cluster: int, schedule: str) -> list[Backup]:
    """Return the backups of one schedule. They include those of unknown schedules, if the cluster has no other."""
    found = [backup for backup in backups if backup.cluster == cluster and not backup.is_manual]
    is_alone = all(backup.schedule in (schedule, "") for backup in found)
    return [backup for backup in found if is_alone or backup.schedule == schedule]


# --- protection -------------------------------------------------------------------------------------------------------


def to_protect(backups: Sequence[Backup], new: Backup) -> list[Backup]:
    """Return those of one schedule's sorted backups that become protected when `new` is added.

    The last one does if shards were reset since, or if it has more than `LOSS_FACTOR` times the data of `new`. A loss
    can also span backups, as when one is made during a flush. So the start of an unbroken decline is compared too.
    """
    if not backups:
        return []
    found = _before_loss(backups, new)
    if new.is_link and new.is_full:
        found |= _before_slow_loss(backups, new)
    if backups[-1].lineage != new.lineage:
        found.add(backups[-1])
    return sorted(backup for backup in found if not backup.is_protected)


def _before_loss(backups: Sequence[Backup], new: Backup) -> set[Backup]:
    candidates = (_start_of_decline(backups, new), *backups[-1:])
    return {backup for backup in candidates if _exceeds(backup, new, LOSS_FACTOR)}


def _before_slow_loss(backups: Sequence[Backup], new: Backup) -> set[Backup]:
    """Compare only the full dumps, which shows a decline that is too slow to be seen between two increments."""
    found = set()
    for dump in _before_loss([backup for backup in backups if backup.is_full], new):
        since = [*backups[backups.index(dump) :], new]
        sudden = [at for at in range(1, len(since)) if _exceeds(since[at - 1], since[at], LOSS_FACTOR)]
        decline = since[max(sudden, default=0) :]  # a sudden loss has been reported, but not what followed it
        if _exceeds(decline[0], new, LOSS_FACTOR) and not any(backup.is_protected for backup in decline):
            found.add(decline[0])
    return found


def _start_of_decline(backups: Sequence[Backup], new: Backup) -> Backup:
    """Return the backup since which each has been smaller than the one before it, or `new` if there is none.

    The search ends at a protected backup or an earlier loss, so that each decline protects only one backup.
    """
    start = new
    for earlier in reversed(backups):
        is_earlier_loss = start is not new and _exceeds(earlier, start, LOSS_FACTOR)
        if start.is_protected or is_earlier_loss or not _exceeds(earlier, start, DECLINE_FACTOR):
            break
        start = earlier
    return start


def _exceeds(backup: Backup, other: Backup, factor: float) -> bool:
    return backup.keys > factor * other.keys or backup.data_bytes > factor * other.data_bytes


# --- removal ----------------------------------------------------------------------------------------------------------


def removable(backups: Sequence[Backup], schedule: BackupSchedule) -> list[Backup]:
    """Return those of one schedule's sorted backups that no kept point needs, in the order in which to remove them.

    A new backup displaces at most one of an unknown schedule, which may be another one that has not run again yet.
    """
    if not backups or schedule.is_manual:
        return []
    protected = [backup for backup in backups if backup.is_protected]
    if schedule.kept_count is None:
        kept = _of_last_day(backups, schedule.every_s or 0)
        older_dumps = [backup for backup in backups if backup.is_full and backup not in kept]
        kept |= _first_of_periods(older_dumps, DAY_MS, DAILY_DUMPS)
        kept |= _first_of_periods(older_dumps, 7 * DAY_MS, WEEKLY_DUMPS)
        kept |= _without_repetitions(protected)
    else:
        kept = _newest(backups, schedule.kept_count) | set(protected)
    needed: set[int | None] = set()
    old = []
    for backup in reversed(backups):
        if backup in kept or (backup.is_link and backup.number in needed):
            needed.add(backup.parent)
        else:
            old.append(backup)
    return [backup for backup in old if not backup.schedule][-1:] + [backup for backup in old if backup.schedule]


def _without_repetitions(protected: Sequence[Backup]) -> set[Backup]:
    """Return the protected backups, except those that have both an earlier peer that stays and a later peer."""
    staying: list[Backup] = []
    for index, backup in enumerate(protected):
        later = (protected[at] for at in range(index + 1, len(protected)))
        if not (_has_peer(backup, reversed(staying)) and _has_peer(backup, later)):
            staying.append(backup)
    return set(staying)


def _has_peer(backup: Backup, nearest_first: Iterable[Backup]) -> bool:
    """Return whether another backup within an hour has the same lineage, and about as much data or more."""
    near = takewhile(lambda other: abs(other.date_ms - backup.date_ms) < 1000 * FULL_EVERY_S, nearest_first)
    return any(other.lineage == backup.lineage and not _exceeds(backup, other, LOSS_FACTOR) for other in near)


def _newest(backups: Sequence[Backup], count: int) -> set[Backup]:
    """Return the newest backups, as many as it takes to have `count` whose chains lack no link."""
    whole = []
    whole_links = set()
    for index, backup in enumerate(backups):
        if backup.is_full or backup.parent in whole_links:
            whole.append(index)
            if backup.is_link:
                whole_links.add(backup.number)
    return set(backups[whole[-count] :] if len(whole) >= count else backups)


def _of_last_day(backups: Sequence[Backup], every_s: float) -> set[Backup]:
    """Return as many of the newest backups as the schedule makes in a day, and any others with a date in that day."""
    start_ms = backups[-1].date_ms - DAY_MS
    by_date = {backup for backup in backups if backup.date_ms >= start_ms}
    return by_date | _newest(backups, 1 + ceil(DAY_MS / 1000 / every_s))


def _first_of_periods(dumps: Sequence[Backup], period_ms: int, count: int) -> set[Backup]:
    """Return the first dump of each of the last `count` periods that have one."""
    firsts: dict[int, Backup] = {}
    for dump in dumps:
        firsts.setdefault(dump.date_ms // period_ms, dump)
    return set(list(firsts.values())[-count:])
