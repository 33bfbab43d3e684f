"""The part of `zkv admin verify` that checks a directory of backups, or the chain of one increment."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from zkv.data.backups.points import RestorePoint, point_of_increment, restore_points
from zkv.data.backups.verifying import Fault, find_faults
from zkv.data.format.restore_marks import HALF_RESTORED
from zkv.data.increments.chains import BrokenChain, verify_chain
from zkv.data.restoring.undo_files import is_undo_file
from zkv.errors import UsageError
from zkv.runtime.wal.verify import node_directories
from zkv.text.cluster import local_time
from zkv.text.render import counted


def check_backups(path: Path) -> tuple[dict[str, Any], list[str]] | None:
    """Verify an increment or a directory of backups, and return the result as the fields of JSON and as lines of text.

    Return None if the path is neither.
    """
    if not path.is_dir():
        point = point_of_increment(path)
        return _check(path, point.links, []) if point else None
    try:
        node_directories(path)
    except UsageError:
        points = restore_points(path)
        undo_files = sorted(filter(is_undo_file, path.iterdir()))
        if points or undo_files:
            return _check(path, points, undo_files)
    return None


def _check(path: Path, points: Sequence[RestorePoint], undo_files: Sequence[Path]) -> tuple[dict[str, Any], list[str]]:
    faults = find_faults(points)
    undo_faults = list(filter(None, map(_fault_of_undo_file, undo_files)))
    described = [*map(_describe, faults), *undo_faults]
    broken = {point.path for fault in faults for point in fault.points}
    half_restored = [point for point in points if point.backup.is_half_restored]
    good = [point for point in points if point.path not in broken and not point.backup.is_half_restored]
    last = max(good, key=lambda point: point.date_ms, default=None)
    result = {
        "path": str(path),
        "kind": "backups" if path.is_dir() else "chain",
        "ok": not described,
        "faults": described,
        "points": len(points),
        "broken_points": [point.number for point in points if point.path in broken],
        "half_restored_points": [point.number for point in half_restored],
        "last_good": str(last.path) if last else None,
        "keys": last.keys if last else None,
        "date_ms": last.date_ms if last else None,
    }
    lines = [f"Fault: {fault}" for fault in described]
    if undo_files:
        lines.append(f"Intact undo files: {len(undo_files) - len(undo_faults)} of {len(undo_files)}.")
    if half_restored:
        first = half_restored[0]
        others = f" The same holds for {counted(len(half_restored) - 1, 'later point')}." if half_restored[1:] else ""
        lines.append(f"Warning: point {first.number}, of {local_time(first.date_ms)}, {HALF_RESTORED}.{others}")
    summary = f"{len(good)} of {counted(len(points), 'restore point')} can be restored."
    if last:
        summary += f" The last is number {last.number}, of {local_time(last.date_ms)}: {counted(last.keys, 'key')}."
    return result, [*lines, summary]


def _fault_of_undo_file(file: Path) -> str | None:
    try:
        verify_chain([file])
    except BrokenChain as error:
        return f"{error}; its restore cannot be undone with it"
    return None


def _describe(fault: Fault) -> str:
    first = fault.points[0]
    last = fault.points[-1]
    if first is last:
        return f"{fault.text}; the point of {local_time(first.date_ms)} cannot be restored"
    span = f"from {local_time(first.date_ms)} to {local_time(last.date_ms)}"
    return f"{fault.text}; {len(fault.points)} points {span} cannot be restored"
