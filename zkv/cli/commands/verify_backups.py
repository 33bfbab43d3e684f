"""The part of `zkv admin verify` that checks a directory of backups, or the chain of one increment."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from zkv.data.backups.points import RestorePoint, point_of_increment, restore_points
from zkv.data.backups.verifying import Fault, find_faults
from zkv.data.format.restore_marks import HALF_RESTORED
from zkv.errors import UsageError
from zkv.runtime.wal.verify import node_directories
from zkv.text.cluster import local_time
from zkv.text.render import counted


def points_at(path: Path) -> list[RestorePoint]:
    """Return the points to verify, or none if the path is neither an increment nor a directory of backups."""
    if not path.is_dir():
        point = point_of_increment(path)
        return point.links if point else []
    try:
        node_directories(path)
    except UsageError:
        return restore_points(path)
    return []


def check_points(path: Path, points: Sequence[RestorePoint]) -> tuple[dict[str, Any], list[str]]:
    """Verify the points, and return the result as the fields of JSON and as lines of text."""
    faults = find_faults(points)
    broken = {point.path for fault in faults for point in fault.points}
    half_restored = [point for point in points if point.backup.is_half_restored]
    good = [point for point in points if point.path not in broken and not point.backup.is_half_restored]
    last = max(good, key=lambda point: point.date_ms, default=None)
    result = {
        "path": str(path),
        "kind": "backups" if path.is_dir() else "chain",
        "ok": not faults,
        "faults": list(map(_describe, faults)),
        "points": len(points),
        "broken_points": [point.number for point in points if point.path in broken],
        "half_restored_points": [point.number for point in half_restored],
        "last_good": str(last.path) if last else None,
        "keys": last.keys if last else None,
        "date_ms": last.date_ms if last else None,
    }
    lines = [f"Fault: {_describe(fault)}" for fault in faults]
    if half_restored:
        first = half_restored[0]
        others = f" The same holds for {counted(len(half_restored) - 1, 'later point')}." if half_restored[1:] else ""
        lines.append(f"Warning: point {first.number}, of {local_time(first.date_ms)}, {HALF_RESTORED}.{others}")
    summary = f"{len(good)} of {counted(len(points), 'restore point')} can be restored."
    if last:
        summary += f" The last is number {last.number}, of {local_time(last.date_ms)}: {counted(last.keys, 'key')}."
    return result, [*lines, summary]


def _describe(fault: Fault) -> str:
    first = fault.points[0]
    last = fault.points[-1]
    if first is last:
        return f"{fault.text}; the point of {local_time(first.date_ms)} cannot be restored"
    span = f"from {local_time(first.date_ms)} to {local_time(last.date_ms)}"
    return f"{fault.text}; {len(fault.points)} points {span} cannot be restored"
