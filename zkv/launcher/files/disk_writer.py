"""Writes the launcher's durable files in a thread, and detects a full disk.

An fsync can take seconds on a busy disk, and the launcher's loop must stay free to report the death of a node.
"""

from __future__ import annotations

import errno
import tempfile
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zkv.launcher.files.logfile import logger
from zkv.runtime.files.atomic import write_atomically

_PROBE_BYTES: Final = 256 * 1024
_FLUSH_TIMEOUT_S: Final = 10.0


class Content(NamedTuple):
    """The desired content of a file."""

    data: bytes
    replace: bool = True
    """False for a file that operators may edit, which is written only if it is missing."""


class FileWriter:
    """Keeps files at their desired content. A file is written only if it is missing or its content differs."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._wanted: Mapping[Path, Content] | None = None
        self._is_writing = self._is_closed = False
        self.failures: dict[Path, str] = {}
        """File -> why its last write failed. The thread replaces the dict as a whole."""
        threading.Thread(target=self._run, name="file-writer", daemon=True).start()

    def update(self, files: Mapping[Path, Content]) -> None:
        """Schedule the files to be checked and written, replacing an update that has not started. Does not block."""
        with self._changed:
            self._wanted = files
            self._changed.notify_all()

    def flush(self) -> None:
        """Wait until the last update is done, for at most `_FLUSH_TIMEOUT_S`."""
        with self._changed:
            self._changed.wait_for(lambda: self._wanted is None and not self._is_writing, _FLUSH_TIMEOUT_S)

    def close(self) -> None:
        """Finish the last update and stop the thread."""
        self.flush()
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._wanted is not None or self._is_closed)
                if self._is_closed:
                    return
                files = self._wanted or {}
                self._wanted = None
                self._is_writing = True
            self._write(files)

    def _write(self, files: Mapping[Path, Content]) -> None:
        failures = {}
        for path, content in files.items():
            try:
                if not path.exists() or (content.replace and path.read_bytes() != content.data):
                    with suppress(FileExistsError):
                        write_atomically(path, content.data, replace=content.replace)
            except OSError as error:
                failures[path] = error.strerror or str(error)
                if path not in self.failures:
                    logger.error(f"cannot write {path} ({failures[path]}); the launcher will retry")
            else:
                if path in self.failures:
                    logger.info(f"{path} has now been written")
        self.failures = failures


def full_disk(*directories: str | None) -> str:
    """Return a message about the first directory whose disk or quota is full, or "" if there is none."""
    for directory in filter(None, directories):
        try:
            with tempfile.TemporaryFile(dir=directory) as probe:
                probe.write(bytes(_PROBE_BYTES))
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return f"the disk of {directory} is full ({error.strerror}): free some space and start again"
    return ""
