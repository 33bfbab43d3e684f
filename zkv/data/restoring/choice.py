"""Chooses a restore point and opens it. If it is unusable, the error names another, but none is used in its place."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from zkv.data.backups.points import RestorePoint, last_before, write_dump
from zkv.data.dump_source.source import DumpSource, open_verified
from zkv.data.format import BadDump
from zkv.data.format.summary import ignore_progress
from zkv.data.increments.chains import BrokenChain
from zkv.errors import UsageError
from zkv.migrations.dump_dates import is_dated_by_start
from zkv.text.cluster import local_time


def describe(point: RestorePoint) -> str:
    """Return the number and the date of a point."""
    return f"point {point.number} of {local_time(point.date_ms)}"


def by_number(points: Sequence[RestorePoint], number: int) -> RestorePoint:
    """Return the point with a number. Raises UsageError."""
    found = [point for point in points if point.number == number]
    if len(found) != 1:
        problem = "several points have" if found else "no point has"
        raise UsageError(f"{problem} the number {number}: `zkv admin points` lists the points of a directory")
    return found[0]


def by_date(points: Sequence[RestorePoint], date_ms: int, cluster: int) -> RestorePoint:
    """Return the cluster's last point before a date, or else that of the only other cluster. Raises UsageError."""
    clusters = {point.cluster for point in points if point.date_ms <= date_ms}
    if cluster in clusters:
        clusters = {cluster}
    lasts = [last_before(_of_cluster(points, each), date_ms) for each in sorted(clusters)]
    found = [point for point in lasts if point]
    if not found:
        first = min(points, key=lambda point: point.date_ms)
        raise UsageError(f"there is no point before {local_time(date_ms)}: the first is {describe(first)}")
    if len(found) > 1:
        choices = "; ".join(f"the cluster {point.cluster:016x} has {describe(point)}" for point in found)
        raise UsageError(f"only other clusters have points before that time, so choose one with --point: {choices}")
    _check_no_gap(_of_cluster(points, found[0].cluster), found[0], date_ms)
    return found[0]


def _check_no_gap(points: Sequence[RestorePoint], chosen: RestorePoint, date_ms: int) -> None:
    """Refuse if a backup is missing between the chosen point and the next. Its date is lost, and may be the better."""
    next_number = min((point.number for point in points if point.date_ms > date_ms), default=0)
    for point in points:
        if point.missing is not None and chosen.number < point.missing < next_number:
            advice = suggest_earlier(points, chosen, date_ms, point.path)
            raise UsageError(
                f"the backup zkv-{point.missing:06}-* is missing, and may be the last before that time. {advice}"
            )


def check_cut_precedes(point: RestorePoint, writer: str, date_ms: int) -> None:
    """Raise UsageError if a point may have writes from after a date, although its name has an earlier one.

    A dump makes a new cut after each failover. Without the date of that cut, only the time of the file bounds it.
    """
    if not is_dated_by_start(writer):
        return
    written_ms = point.path.stat().st_mtime_ns // 10**6
    if written_ms > date_ms:
        raise UsageError(
            f"{describe(point)} may show a moment after that time, because {writer} has recorded only its start, and "
            f"its file was written until {local_time(written_ms)}: choose this or another point with --point"
        )


def open_point(stack: ExitStack, point: RestorePoint, points: Sequence[RestorePoint]) -> DumpSource:
    """Return a point as a verified dump, which is valid until `stack` closes. Raises BadDump or OSError."""
    try:
        return _open(stack, point)
    except BadDump as error:
        advice = suggest_earlier(points, point, point.date_ms, _faulty_file(error, point))
        raise BadDump(f"{describe(point)} ({point.path}) cannot be restored: {error}. {advice}") from None


def suggest_earlier(points: Sequence[RestorePoint], bad: RestorePoint, date_ms: int, faulty: Path) -> str:
    """Name the last intact point of the cluster of `bad` up to a date. One that needs the file `faulty` is not read."""
    faulty_files = {faulty}
    earlier = [each for each in _of_cluster(points, bad.cluster) if each.date_ms <= date_ms and each.missing is None]
    for point in sorted(earlier, key=lambda each: (each.date_ms, each.number), reverse=True):
        if not point.backup.is_half_restored and faulty_files.isdisjoint(point.files):
            try:
                with ExitStack() as stack:
                    _open(stack, point)
            except BadDump as error:
                faulty_files.add(_faulty_file(error, point))
            else:
                return f"The nearest good one is {describe(point)}: to restore that, pass --point {point.number}"
    return "No earlier point is intact"


def _open(stack: ExitStack, point: RestorePoint) -> DumpSource:
    file = stack.enter_context(tempfile.TemporaryFile(prefix="zkv-restore-"))  # noqa: SIM115 - the stack closes it
    write_dump(point, file)
    file.seek(0)
    return open_verified(stack, file, ignore_progress)


def _faulty_file(error: BadDump, point: RestorePoint) -> Path:
    return point.directory / error.file.name if isinstance(error, BrokenChain) else point.path


def _of_cluster(points: Sequence[RestorePoint], cluster: int) -> list[RestorePoint]:
    return [point for point in points if point.cluster == cluster]
