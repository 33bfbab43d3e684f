"""Read and convert the node directories of releases before 0.6.

|release   |the file `format`   |segments|
|0.1       |`zkv node log 2`    |`.log`, without checkpoints; `extent` does not mark a clean stop|
|0.2 to 0.5|`zkv node log 3`    |`.wal`|
|since 0.6 |`zkv 0.6 node log 3`|`.wal`|

The records of the older formats are valid in the current one, so a conversion changes no segment. It moves aside the
segments that belong to another WAL, replaces the file `format`, and renames the segments, in that order. Releases 0.2
to 0.7 took the same steps while they ran, so a directory may also be one that they have left half converted.

A node converts its directory when it starts. Everything that only reads a directory, such as `zkv admin verify`, uses
`stored_format` and `stored_segments`, which find the same segments before, during and after a conversion.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from zkv.errors import UsageError, ZkvError
from zkv.runtime.files.atomic import sync_path, write_atomically
from zkv.runtime.files.reserve import NO_SPACE, release_kept_space
from zkv.runtime.wal.segments import (
    FORMAT,
    FORMAT_LINE,
    INCOMPLETE,
    created_ns_of,
    new_aside,
    segment_files,
    segment_name,
)

logger = logging.getLogger("zkv.node")

_OLD_SUFFIX: Final = ".log"
_CURRENT_LINE: Final = FORMAT_LINE.strip()
_FORMATS: Final = {"zkv node log 2": 2, "zkv node log 3": 3, _CURRENT_LINE: FORMAT}


def stored_format(directory: Path) -> int | None:
    """Return the format of a directory, or None if it names none. Raises UsageError for an unknown one, and OSError."""
    return _FORMATS.get(_format_line(directory))


def _format_line(directory: Path) -> str:
    try:
        line = (directory / "format").read_text(errors="replace").strip()
    except FileNotFoundError:
        return ""
    if line and line not in _FORMATS:
        raise UsageError(
            f"{directory} was written by another version of zkv: its format is {line[:40]!r}, but this version reads "
            f"{_CURRENT_LINE!r}; use the other version, or choose another directory with --data-dir"
        )
    return line


def has_old_segments(directory: Path) -> bool:
    """Return whether a directory has segments that are not converted yet. Raises OSError."""
    return bool(segment_files(directory, _OLD_SUFFIX))


def stored_segments(directory: Path) -> dict[int, Path]:
    """Return the segments of a directory's WAL by number, in order, whether or not they are converted.

    A directory has both kinds if a conversion was interrupted, or if a backup was unpacked over other data. Raises
    OSError, and UsageError for a directory that has both kinds and an unknown format.
    """
    old = segment_files(directory, _OLD_SUFFIX)
    new = segment_files(directory)
    if not old or not new:
        return old or new
    if stored_format(directory) == 2:
        return old
    # A segment begins with a checkpoint only if it was created after the conversion, or by the rewrite of a WAL that
    # failed during it.
    if created_ns_of(new[max(new)]) and not (directory / INCOMPLETE).exists():
        return new
    if old.keys() & new.keys():  # a conversion renames, so it never leaves a number in both formats
        return new
    created = [number for number, file in new.items() if created_ns_of(file)]
    if created:  # format 2 never follows format 3 in one WAL
        old = {number: file for number, file in old.items() if number < max(created)}
    return dict(sorted((old | new).items()))


def convert_node_directory(directory: Path) -> None:
    """Give a locked directory the current format, unless it has that already.

    Raises UsageError for an unknown format, which is left untouched, and ZkvError if a step of the conversion fails.
    Raises OSError if the directory cannot be read.
    """
    line = _format_line(directory)
    if line in ("", _CURRENT_LINE) and not has_old_segments(directory):
        return
    try:
        live = stored_segments(directory)
        _move_other_segments_aside(directory, live)
        if line != _CURRENT_LINE:
            _replace_format(directory)
        # While the file `format` says 2, a renamed segment counts as part of another WAL. An earlier attempt may have
        # replaced that file without a sync.
        sync_path(directory)
        for number, file in live.items():
            if file.suffix == _OLD_SUFFIX:
                file.rename(directory / segment_name(number))
        sync_path(directory)
    except OSError as error:
        remedy = "free some space on its disk" if error.errno in NO_SPACE else "make it writable"
        raise ZkvError(
            f"cannot convert the data directory {directory} to the current format ({error.strerror}). No data was "
            f"lost: {remedy}, and start the node again"
        ) from error
    logger.info("converted %s to the current format", directory)


def _move_other_segments_aside(directory: Path, live: dict[int, Path]) -> None:
    found = {*segment_files(directory, _OLD_SUFFIX).values(), *segment_files(directory).values()}
    others = found.difference(live.values())
    if not others:
        return
    aside = new_aside(directory)
    # A number that both WALs have may be the only evidence that there are two, so those files go last.
    for file in sorted(others, key=lambda other: (int(other.stem) in live, other)):
        file.rename(aside / file.name)
        sync_path(aside)
        sync_path(directory)
    logger.warning("segments that do not belong to the WAL in %s were moved to %s", directory, aside)


def _replace_format(directory: Path) -> None:
    try:
        write_atomically(directory / "format", FORMAT_LINE)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        release_kept_space(directory)  # the last run may have kept space for this start
        write_atomically(directory / "format", FORMAT_LINE)
