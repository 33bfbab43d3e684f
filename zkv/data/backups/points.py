"""Lists the restore points of a directory, and turns one of them into an ordinary dump.

Every backup is a *restore point*. A full dump needs no other file. An increment needs its *chain*: the full dump, and
each increment between that and itself.

Invariant: a point's date is later than its cut, so it has no write that began at or after that date. A point whose
chain lacks a file is still listed, so that a restore fails with the reason instead of choosing an older point.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from zkv.data.backups.directory import BackupDirectory
from zkv.data.backups.file_names import Backup, parse_name
from zkv.data.format import BadDump, Sink
from zkv.data.increments.chains import flatten


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A state of the cluster that the files of a directory can restore."""

    directory: Path
    backup: Backup
    date_ms: int
    """The date just after its cut, on the machine that made the backup."""
    parent: RestorePoint | None = field(default=None, repr=False, compare=False)
    missing: int | None = None
    """The number of a backup that this point needs, and that is not in the directory."""

    @property
    def number(self) -> int:
        """The serial number in the name of its file."""
        return self.backup.number

    @property
    def cluster(self) -> int:
        """The id of its cluster."""
        return self.backup.cluster

    @property
    def keys(self) -> int:
        """The number of keys that the cluster had."""
        return self.backup.keys

    @property
    def path(self) -> Path:
        """Its own file."""
        return self.directory / self.backup.name

    @property
    def links(self) -> list[RestorePoint]:
        """The points of its chain that are in the directory, from the oldest to itself."""
        links = [self]
        while links[-1].parent is not None:
            links.append(links[-1].parent)
        return links[::-1]

    @property
    def files(self) -> list[Path]:
        """The files of its chain, from the full dump to its own. Raises BadDump if one is missing."""
        if self.missing is not None:
            raise BadDump(f"the backup zkv-{self.missing:06}-* is missing, and {self.path} needs it")
        return [link.path for link in self.links]


def restore_points(directory: str | os.PathLike[str]) -> list[RestorePoint]:
    """Return the points of all clusters and schedules, in the order of their numbers. Reads no file. Raises OSError."""
    path = Path(directory)
    points = []
    links: dict[tuple[int, str, int], RestorePoint] = {}
    for backup in BackupDirectory(path).backups():
        parent = None
        missing = None
        if backup.parent is not None:
            parent = links.get((backup.cluster, backup.schedule, backup.parent))
            missing = backup.parent if parent is None else parent.missing
        point = RestorePoint(path, backup, _date_of(path, backup), parent, missing)
        points.append(point)
        if backup.is_link:
            links[backup.cluster, backup.schedule, backup.number] = point
    return points


def point_of_increment(file: str | os.PathLike[str]) -> RestorePoint | None:
    """Return the point of a file that has the name of an increment, and otherwise None. Raises OSError."""
    path = Path(file)
    if path.is_symlink():
        path = path.resolve()
    backup = parse_name(path.name)
    if backup is None or backup.is_full:
        return None
    return next((point for point in restore_points(path.parent) if point.backup.name == path.name), None)


def date_of_point(file: str | os.PathLike[str]) -> int | None:
    """Return the date of a file that has the name of a backup. The head of a dump has the earlier date of its start."""
    path = Path(file).resolve()
    backup = parse_name(path.name)
    return _date_of(path.parent, backup) if backup else None


def _date_of(directory: Path, backup: Backup) -> int:
    """Return the date of a backup's cut. The time of its file refines a name with whole seconds, unless it is lost."""
    if backup.is_link:
        return backup.date_ms
    with suppress(OSError):
        modified_ms = (directory / backup.name).stat().st_mtime_ns // 10**6
        if backup.date_ms < modified_ms < backup.date_ms + 1000:
            return modified_ms
    return backup.date_ms + 1000


def last_before(points: Iterable[RestorePoint], date_ms: int) -> RestorePoint | None:
    """Return the point with the latest cut before a date, which may be the point's own `date_ms`."""
    earlier = (point for point in points if point.date_ms <= date_ms)
    return max(earlier, key=lambda point: (point.date_ms, point.number), default=None)


def write_dump(point: RestorePoint, sink: Sink) -> None:
    """Write a point as an ordinary dump. Raises BadDump, which names a faulty file, and OSError."""
    flatten(point.files, sink)
