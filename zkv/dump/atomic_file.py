"""A file that appears whole or not at all.

It is written as FILE.partial in the same directory. Once everything is on the disk it is renamed to FILE, and replaces
a former FILE. The writer holds a lock on FILE.partial, which the kernel releases however the writer ends. So there is
only one writer of a FILE at a time, and what a killed one left behind can be replaced.
"""

from __future__ import annotations

import os
import signal
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedWriter, FileIO
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from zkv.errors import UsageError
from zkv.runtime.files.atomic import sync_path
from zkv.runtime.files.lock import LocksUnsupported, open_locked
from zkv.runtime.system import sync_file

SUFFIX: Final = ".partial"
_EXIT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class AtomicFile:
    """Writes FILE, as a context manager. `keep` makes FILE appear; a block that ends without it leaves nothing.

    Raises UsageError if FILE is no plain file, or another process writes it; OSError.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(os.path.realpath(path))  # of a symbolic link the target is replaced, not the link
        self.partial = self.path.with_name(self.path.name + SUFFIX)
        self.committed = False
        """Whether it has appeared."""
        self._fd = -1
        self._stream: BufferedWriter | None = None

    def __enter__(self) -> Self:
        if self.path.exists() and not self.path.is_file():
            raise UsageError(f"{self.path} is no plain file: name another")
        try:
            with _signals_blocked():
                self._fd = self._open_locked()
            self._stream = BufferedWriter(FileIO(self._fd, "wb", closefd=False), 2**20)
        except BaseException:  # for example from a signal that waited
            self._discard()
            raise
        return self

    def write(self, data: bytes) -> None:
        """Append `data`."""
        assert self._stream is not None
        self._stream.write(data)

    def commit(self) -> None:
        """Bring all that was written to the disk, and rename it to FILE."""
        assert self._stream is not None
        self._stream.flush()
        sync_file(self._fd)
        with _signals_blocked():
            os.replace(self.partial, self.path)
            self.committed = True
            self._close()
        sync_path(self.path.parent)  # or a crash of the machine may bring the former FILE back

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._discard()

    def _discard(self) -> None:
        with _signals_blocked():
            if self._fd >= 0:
                self.partial.unlink(missing_ok=True)  # while it is locked: later it may be another writer's
                self._close()

    def _open_locked(self) -> int:
        """Open FILE.partial, locked and empty."""
        while True:
            try:
                fd = open_locked(self.partial, os.O_WRONLY | os.O_NOFOLLOW)
            except BlockingIOError:
                raise UsageError(f"another process is writing {self.path}: wait for it, or name another file") from None
            except LocksUnsupported as error:
                with suppress(OSError):
                    if not self.partial.stat().st_size:  # otherwise a machine that has locks may be writing it
                        self.partial.unlink()
                raise UsageError(f"{self.path} cannot be written: {error.strerror}") from error
            except OSError as error:
                raise UsageError(f"{self.partial} cannot be written: {error.strerror}") from None
            try:
                if _is_at(fd, self.partial):
                    os.ftruncate(fd, 0)
                    return fd
            except BaseException:
                os.close(fd)
                raise
            os.close(fd)  # its writer ended between the two steps, and removed it: try again

    def _close(self) -> None:
        stream, self._stream = self._stream, None
        fd, self._fd = self._fd, -1
        if stream is not None:
            stream.raw.close()  # drops what is still buffered; closefd=False leaves the descriptor open
        os.close(fd)


def _is_at(fd: int, path: Path) -> bool:
    """Whether an open file is the one that has this name now."""
    try:
        named = os.stat(path, follow_symlinks=False)
    except FileNotFoundError:
        return False
    opened = os.fstat(fd)
    return stat.S_ISREG(opened.st_mode) and (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino)


@contextmanager
def _signals_blocked() -> Iterator[Any]:
    """Hold back signals that end a program until the block is over, so that it is done completely."""
    if threading.current_thread() is not threading.main_thread():
        yield  # handlers run in the main thread only
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _EXIT_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
