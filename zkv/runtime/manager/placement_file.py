"""Watch the file that holds an operator's placement, and return its text whenever it changes.

An editor may write a file in place or replace it, so the inode, size and modification time are all checked, twice a
second. A file that is missing or unreadable counts as unchanged.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Final

from zkv.core.placement.layout import LayoutError, parse
from zkv.core.settings import ClusterSettings
from zkv.core.text import decode_text
from zkv.errors import SettingError

CHECK_MS: Final = 500.0
SIZE_LIMIT: Final = 64 * 2**20
"""Maximum number of bytes read. No valid placement is longer."""


class PlacementFile:
    """A placement file that is polled for changes."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._checked_ms = float("-inf")
        self._seen: tuple[int, int, int] | None = None
        """The inode, size and modification time of the file when it was last read."""
        self._first: str | None = None
        """The text of the file when this object was created, or None if it was unreadable then."""
        self.trouble = ""
        """Why the last check could not read the file; empty if it could."""
        try:
            self._first = self._read()
        except OSError as error:
            self.trouble = error.strerror or str(error)

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        """Return `settings` with the numbers of nodes, shards and replicas taken from this placement, for a new
        cluster.

        Raises SettingError if the placement is unreadable or invalid.
        """
        if self._first is None:
            raise SettingError(f"cannot read the placement file {self._path}: {self.trouble}")
        try:
            layout = parse(self._first)
        except LayoutError as error:
            raise SettingError(f"invalid placement file {self._path}: {error}") from error
        replicas = max(map(len, layout.shards))
        return replace(
            settings,
            nodes=len(layout.nodes),
            shards=len(layout.shards),
            replicas=replicas,
            scatter_width=max(settings.scatter_width, replicas - 1),
        )

    def read_if_changed(self, now_ms: float) -> str | None:
        """Return the text on the first call and whenever it has changed, and None otherwise.

        The file is checked at most every `CHECK_MS`.
        """
        if now_ms - self._checked_ms < CHECK_MS:
            return None
        first = self._checked_ms == float("-inf")
        self._checked_ms = now_ms
        before = self._seen
        try:
            seen = _identity(os.stat(self._path))
            self.trouble = ""
            if seen != before:
                return self._read()
        except OSError as error:
            self.trouble = error.strerror or str(error)
        return self._first if first else None

    def _read(self) -> str:
        seen = _identity(os.stat(self._path))  # before reading, so that a concurrent change is detected next time
        text = read_layout(self._path)
        self._seen = seen
        return text


def read_layout(path: str | Path) -> str:
    """Return the text of a placement file. Raises OSError."""
    with open(path, "rb") as file:
        return decode_text(file.read(SIZE_LIMIT), errors="replace")


def _identity(about: os.stat_result) -> tuple[int, int, int]:
    return about.st_ino, about.st_size, about.st_mtime_ns
