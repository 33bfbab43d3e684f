"""Describes restore points, as JSON and as a table that stays short however many there are."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Any, Final

from zkv.data.backups.points import RestorePoint
from zkv.text.cluster import local_time
from zkv.text.render import byte_count, counted, table

SHORT_LIST: Final = 30
NEWEST_SHOWN: Final = 10
"""A list of more than `SHORT_LIST` points is shortened, except for so many at its end."""
_HOUR_MS: Final = 3_600_000


def point_fields(point: RestorePoint) -> dict[str, Any]:
    """Return the description of a point for JSON output."""
    backup = point.backup
    return {
        "number": point.number,
        "date_ms": point.date_ms,
        "cluster": f"{point.cluster:016x}",
        "keys": point.keys,
        "data_bytes": backup.data_bytes,
        "file": str(point.path),
        "parent": backup.parent,
        "missing": point.missing,
        "manual": backup.is_manual,
        "protected": backup.is_protected,
        "half_restored": backup.is_half_restored,
    }


def describe_points(points: Sequence[RestorePoint], *, shows_all: bool) -> str:
    """Return a table for each cluster, and how to restore a point. `points` are sorted by date."""
    by_cluster: dict[int, list[RestorePoint]] = {}
    for point in points:
        by_cluster.setdefault(point.cluster, []).append(point)
    parts = []
    for cluster, own in by_cluster.items():
        shown = own if shows_all or len(own) <= SHORT_LIST else _shortened(own)
        heading = f"{counted(len(own), 'restore point')} of the cluster {cluster:016x}"
        if len(shown) < len(own):
            heading += f", of which {len(shown)} are shown; --to TIME or --all shows others"
        rows = [
            (point.number, local_time(point.date_ms), point.keys, byte_count(point.backup.data_bytes), _kind(point))
            for point in shown
        ]
        parts.append(f"{heading}:\n{table(('number', 'time', 'keys', 'data', 'kind'), rows)}")
    directory = shlex.quote(str(points[0].directory))
    parts.append(f"To go back to a point: zkv admin restore {directory} --point NUMBER")
    return "\n\n".join(parts)


def _shortened(points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the newest points, the first of each hour, and those that stand out."""
    shown = []
    for earlier, point in zip([None, *points], points[:-NEWEST_SHOWN], strict=False):
        begins_hour = earlier is None or earlier.date_ms // _HOUR_MS != point.date_ms // _HOUR_MS
        follows_gap = point.missing is not None and point.parent is None
        if begins_hour or follows_gap or point.backup.is_manual or point.backup.is_protected:
            shown.append(point)
    return [*shown, *points[-NEWEST_SHOWN:]]


def _kind(point: RestorePoint) -> str:
    words = ["full" if point.backup.is_full else "increment"]
    if point.backup.is_manual:
        words.append("manual")
    if point.backup.is_protected:
        words.append("protected")
    if point.backup.is_half_restored:
        words.append("HALF-RESTORED")
    if point.missing is not None:
        words.append(f"UNUSABLE: number {point.missing} is missing")
    return ", ".join(words)
