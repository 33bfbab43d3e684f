"""Decides which backups are protected or may be removed. This module is pure.

When a new backup shows that data may have been lost, the last one before the loss becomes *protected*, so that backups
of the damaged cluster cannot displace it.

Invariant: a protected backup is never removed. Later growth does not end the protection, because the new data may be
other data. Their number has no limit: if they fill the disk, the next backup fails, and removes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from zkv.data.backups.file_names import Backup

LOSS_FACTOR: Final = 2
DECLINE_FACTOR: Final = 1.01
"""A smaller difference between two backups is taken for the usual fluctuation."""


def scheduled(backups: Sequence[Backup], cluster: int, schedule: str) -> list[Backup]:
    """Return the backups of one schedule. They include those of unknown schedules, if the cluster has no other."""
    found = [backup for backup in backups if backup.cluster == cluster and not backup.is_manual]
    is_alone = all(backup.schedule in (schedule, "") for backup in found)
    return [backup for backup in found if is_alone or backup.schedule == schedule]


def to_protect(backups: Sequence[Backup], new: Backup) -> list[Backup]:
    """Return those of one schedule's sorted backups that become protected when `new` is added.

    The last one does if shards were reset since, or if it has more than `LOSS_FACTOR` times the data of `new`. A loss
    can also span backups, as when one is made during a flush. So the start of an unbroken decline is compared too.
    """
    if not backups:
        return []
    start = _start_of_decline(backups, new)
    last = backups[-1]
    found = {backup for backup in (start, last) if _exceeds(backup, new, LOSS_FACTOR)}
    if last.lineage != new.lineage:
        found.add(last)
    return sorted(backup for backup in found if not backup.is_protected)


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


def removable(backups: Sequence[Backup], keep: int) -> list[Backup]:
    """Return those of one schedule's sorted backups that are neither among the newest `keep` nor protected.

    A new backup displaces at most one of an unknown schedule, which may be another one that has not run again yet.
    """
    assert keep >= 1
    old = [backup for backup in backups[:-keep] if not backup.is_protected]
    return [backup for backup in old if not backup.schedule][:1] + [backup for backup in old if backup.schedule]
