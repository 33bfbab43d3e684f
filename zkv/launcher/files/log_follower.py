"""Reads the lines that are appended to a log, also after it has been renamed or truncated."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.runtime.logs.lines import LINE_BYTES

_CHUNK_BYTES: Final = 65_536


class LogFollower:
    """Follows the log at a path, which need not exist yet. It holds the file open until `close`."""

    def __init__(self, log: Path, offset: int = 0) -> None:
        self._log = log
        self._offset = offset
        self._fd: int | None = None
        self._unfinished = b""

    def read(self) -> bytes:
        """Return some of the new lines, each with its line feed; b"" if there is none."""
        while chunk := self._read_chunk():
            text = self._unfinished + chunk
            end = text.rfind(b"\n") + 1
            self._unfinished = text[end:]
            if end:
                return text[:end]
            if len(text) > LINE_BYTES:
                return self.read_unfinished()
        return b""

    def read_unfinished(self) -> bytes:
        """Return the text after the last line feed as a line. A process may have died before it ended that line."""
        text = self._unfinished
        self._unfinished = b""
        return text + b"\n" if text else b""

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _read_chunk(self) -> bytes:
        with suppress(OSError):
            # This is checked before the read: once the writer has used a new file, the old one is complete.
            has_successor = self._has_successor()
            chunk = self._read_open_file()
            if not chunk and has_successor:
                self.close()
                self._offset = 0
                chunk = self._read_open_file()
            return chunk
        return b""

    def _has_successor(self) -> bool:
        if self._fd is None:
            return False
        try:
            current = self._log.stat()
        except OSError:
            return False
        return current.st_size > 0 and not os.path.samestat(current, os.fstat(self._fd))

    def _read_open_file(self) -> bytes:
        if self._fd is None:
            self._fd = os.open(self._log, os.O_RDONLY | os.O_NONBLOCK)
        if os.fstat(self._fd).st_size < self._offset:  # it was copied and truncated
            self._offset = 0
        chunk = os.pread(self._fd, _CHUNK_BYTES, self._offset)
        self._offset += len(chunk)
        return chunk
