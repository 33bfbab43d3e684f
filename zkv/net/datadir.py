"""Inspects a node's data directory from outside the node, for launchers and offline commands."""

from __future__ import annotations

from pathlib import Path

from zkv.net.log import SEGMENTS


def has_segments(directory: Path) -> bool:
    """Return whether the directory holds any WAL segment."""
    return any(directory.glob(SEGMENTS))


def is_copy(directory: Path) -> bool:
    """Return whether the directory is a file copy that a node would not use until `adopt_copy` is called."""
    lock = directory / "lock"
    try:
        recorded = lock.read_text(errors="replace").split()
        return bool(recorded) and recorded[0] != str(lock.stat().st_ino)
    except FileNotFoundError:
        return False


def adopt_copy(directory: Path) -> None:
    """Declare that this copy replaces its original, so that the next node started on it serves its data."""
    (directory / "lock").unlink(missing_ok=True)
