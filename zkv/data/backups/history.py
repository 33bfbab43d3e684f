"""What a directory has of one schedule, and the name of its next backup. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence

from zkv.data.backups.file_names import Backup, name_of, parse_name, utc_of
from zkv.data.backups.retention import scheduled
from zkv.data.increments.links import Link


class History:
    """One listing of a directory, and the backups that this process has added since."""

    def __init__(self, backups: Sequence[Backup], cluster: int, schedule: str) -> None:
        """`backups` are all those of the directory, sorted. `schedule` is "" for manual backups."""
        self.cluster = cluster
        self.schedule = schedule
        self.own = scheduled(backups, cluster, schedule)
        """The schedule's backups, from the oldest to the newest."""
        self.names = {backup.name for backup in self.own}
        self.protected = [backup for backup in self.own if backup.is_protected]
        self.foreign = sum(backup.cluster != cluster for backup in backups)
        """Number of backups of other clusters."""
        self._last_number = backups[-1].number if backups else 0

    def next_backup(
        self, link: Link, lineage: int, *, is_link: bool, parent: int | None, is_half_restored: bool
    ) -> Backup:
        """Return the backup that a verified file becomes."""
        utc = utc_of(link.date_ms, is_link=is_link)
        number = 1 + max(self._last_number, parent or 0)  # an operator may have just deleted the parent
        name = name_of(
            number,
            utc,
            self.cluster,
            lineage,
            link.keys,
            link.data_bytes,
            self.schedule,
            parent=parent,
            is_half_restored=is_half_restored,
        )
        backup = parse_name(name)
        assert backup is not None
        return backup

    def append(self, backup: Backup) -> None:
        """Record that the result of `next_backup` has got its name."""
        self.own.append(backup)
        self.names.add(backup.name)
        self._last_number = backup.number
