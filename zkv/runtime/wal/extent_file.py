"""Record the *extent* of a WAL: the first segment that is needed, and the point up to which the WAL is synced."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

from zkv.runtime.files.atomic import sync_path
from zkv.runtime.files.reserve import NO_SPACE
from zkv.runtime.system import sync_file
from zkv.runtime.wal.segments import Extent

PROBE_S: Final = 5.0
"""Interval at which the disk is tested with a synced write, so that an idle node notices its failure."""


class ExtentFile:
    """The file `extent` of one WAL. One thread at a time may call `record`, and any thread may read `recorded`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.recorded = Extent()
        """The extent that this run last wrote to the file."""
        self._probe_s = 0.0
        """When the disk is next tested with a synced write; see `PROBE_S`."""

    def record(self, extent: Extent) -> None:
        """Write the extent if it has changed, or if the disk is due for a test. Raises OSError.

        A copy-on-write file system needs room even to overwrite it. Without room, an earlier extent stays in effect.
        """
        before = self.recorded
        is_probe = time.monotonic() >= self._probe_s
        if extent == before and not is_probe:
            return
        fd = os.open(self._directory / "extent", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _write_all(fd, extent.packed())
            if extent.first != before.first or is_probe:  # otherwise the old extent remains valid if this write is lost
                sync_file(fd, data_only=True)
                self._probe_s = time.monotonic() + PROBE_S
        except OSError as error:
            if before.last and error.errno in NO_SPACE:
                return
            raise
        finally:
            os.close(fd)
        if not before.last:  # the file may be new
            sync_path(self._directory)
        self.recorded = extent


def _write_all(fd: int, content: bytes) -> None:
    while content:  # after a short write, the next one reports the error
        written = os.write(fd, content)
        content = content[written:]
