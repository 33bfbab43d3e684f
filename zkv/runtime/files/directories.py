"""Creates directories that are private and survive a power failure."""

from __future__ import annotations

from itertools import takewhile
from pathlib import Path

from zkv.runtime.files.atomic import sync_path


def make_directory(path: Path) -> None:
    """Create a directory and its missing parents for their owner alone, and sync their names. Raises OSError.

    A synced file is lost in a power failure if the entry of any directory above it has not reached the disk.
    """
    missing = [*takewhile(lambda directory: not directory.is_dir(), (path, *path.parents))]
    for directory in reversed(missing):
        directory.mkdir(mode=0o700, exist_ok=True)
        sync_path(directory.parent)
