"""Decides whether the next backup of a schedule continues its chain, or is a full dump that begins a new one.

A chain ends for one of these reasons:

- The files of its increments outweigh its full dump. The next dump has at most that dump and the changes since, so
  such dumps add at most twice the changed bytes to those of the increments.
- It is an hour old, or has `MAX_LINKS`. That bounds the points which one damaged file can cost, the time of a restore,
  and the work of each backup. A script that copies the newest `*.zkv` also stays as current as with hourly dumps.
- It is doubtful: a link is missing, has been changed or fails verification, or shards were reset.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from zkv.core.backups import FULL_EVERY_S
from zkv.data.backups.directory import BackupDirectory
from zkv.data.backups.file_names import Backup
from zkv.data.increments.baseline import Baseline, baseline_of
from zkv.errors import ZkvError

MAX_LINKS: Final = 1000


class _Tip(NamedTuple):
    """The last link that this process has written."""

    name: str
    modified_ns: int
    baseline: Baseline


class OpenChain:
    """The newest chain of a schedule. The caller must hold the directory's lock."""

    def __init__(self, directory: BackupDirectory, every_s: float, warn: Callable[[str], object]) -> None:
        self._directory = directory
        self._every_s = every_s
        self._warn = warn
        self._tip: _Tip | None = None

    def baseline(self, backups: Sequence[Backup], lineage: int, date_ms: int) -> Baseline | None:
        """Return the baseline for an increment after the last of a schedule's backups, or None for a full dump.

        Files are read only if another process has written the last link, or if that link has changed.
        """
        links = last_chain(backups)
        if not links or links[-1].lineage != lineage or is_finished(links, self._every_s, date_ms):
            return None
        try:
            files = [self._directory.stat(link) for link in links]
            if sum(file.st_size for file in files[1:]) >= files[0].st_size:
                return None
            if any(parent.st_mtime_ns > child.st_mtime_ns for parent, child in pairwise(files)):
                return None  # a link has been written to since it was made
            if self._tip and self._tip[:2] == (links[-1].name, files[-1].st_mtime_ns):
                return self._tip.baseline
            return baseline_of([self._directory.path / link.name for link in links])
        except (ZkvError, OSError) as error:
            self._warn(f"the last backup cannot be continued, so a full dump is made: {error}")
            return None

    def extend(self, backup: Backup, baseline: Baseline) -> None:
        """Remember a link that this process has added. Raises OSError."""
        self._tip = _Tip(backup.name, self._directory.stat(backup).st_mtime_ns, baseline)


def last_chain(backups: Sequence[Backup]) -> list[Backup]:
    """Return the links up to the last of a schedule's backups, or none if that is no link or lacks one."""
    links: list[Backup] = []
    for backup in reversed(backups):
        if not backup.is_link or (links and backup.number != links[-1].parent):
            break
        links.append(backup)
        if backup.is_full:
            return links[::-1]
    return []


def is_finished(links: Sequence[Backup], every_s: float, date_ms: int) -> bool:
    """Return whether a chain is too long or too old for a further link. A clock that was set back ends it too."""
    age_s = (date_ms - links[0].date_ms) / 1000
    return len(links) >= MAX_LINKS or date_ms < links[-1].date_ms or age_s + every_s / 2 >= FULL_EVERY_S
