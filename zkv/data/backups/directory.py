"""A directory of backups, which other programs and other clusters may use too.

Invariant: a file has the name of a backup (`zkv.data.backups.file_names`) only after it was synced, read back and
verified. Until then it has a fixed hidden name, so the next backup replaces whatever a killed process has left. No file
with another name is read, changed or removed, except for the empty files that mark backups as protected. Such a mark is
durable before the backup that shows the loss gets its name, so a crash cannot hide a loss.

A process holds the directory's lock while it adds and removes backups. The kernel releases the lock if it dies.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from zkv.data.atomic_file import AtomicFile
from zkv.data.backups.file_names import Backup, name_of, parse_name, utc_of
from zkv.data.backups.retention import scheduled, to_protect
from zkv.data.format import Sink
from zkv.data.format.summary import DumpSummary, verify
from zkv.runtime.clock import now_s
from zkv.runtime.files.atomic import sync_path
from zkv.runtime.files.disk_watchdog import DiskTimer
from zkv.runtime.files.lock import open_locked

LOCK_FILE: Final = ".zkv-backup.lock"
UNVERIFIED_FILE: Final = ".zkv-backup.unverified"
PROTECTED_SUFFIX: Final = ".protected"
"""Is appended to the name of a backup to name its mark."""
LOCK_POLL_S: Final = 0.02
"""Interval at which a lock that is held is tried again. A schedule with a short interval leaves only short gaps."""


class Written(NamedTuple):
    """What the writer of a backup knows about it."""

    lineage: int
    date_ms: int
    """A date just after the cut."""


class Added(NamedTuple):
    """A backup that has just got its name."""

    backup: Backup
    date_ms: int
    summary: DumpSummary


class _TimedFile:
    """Times each read or write of a file, because a whole backup may take long on a healthy disk too."""

    def __init__(self, file: Any, timer: DiskTimer) -> None:
        self._file = file
        self._timer = timer

    def read(self, size: int, /) -> bytes:
        with self._timer:
            return cast(bytes, self._file.read(size))

    def write(self, data: bytes, /) -> None:
        with self._timer:
            self._file.write(data)


class BackupDirectory:
    """The backups in one directory. All methods raise OSError."""

    def __init__(self, path: str | os.PathLike[str], timer: DiskTimer | None = None) -> None:
        """`timer` times the operations on the directory's disk."""
        self.path = Path(path)
        self._timer = timer or DiskTimer()
        self._has_existed = False

    @contextmanager
    def locked(self, wait_s: float = 0.0) -> Iterator[None]:
        """Hold the lock during the block. Raises BlockingIOError if another process still holds it after `wait_s`.

        The directory is created if necessary, but not again after it has vanished: its disk may have been unmounted.
        """
        with self._timer:
            if not self._has_existed:
                self.path.mkdir(0o700, parents=True, exist_ok=True)
                self._has_existed = True
        fd = self._lock(now_s() + wait_s)
        try:
            yield
        finally:
            os.close(fd)

    def _lock(self, deadline_s: float) -> int:
        while True:
            try:
                with self._timer:
                    return open_locked(self.path / LOCK_FILE, os.O_RDWR | os.O_NOFOLLOW)
            except BlockingIOError:
                if now_s() >= deadline_s:
                    raise
            time.sleep(LOCK_POLL_S)

    def backups(self) -> list[Backup]:
        """Return the backups of all clusters, from the oldest to the newest."""
        with self._timer, os.scandir(self.path) as entries:
            names = {entry.name for entry in entries if entry.is_file(follow_symlinks=False)}
        found = filter(None, map(parse_name, names))
        return sorted(backup._replace(is_protected=backup.name + PROTECTED_SUFFIX in names) for backup in found)

    def add(self, write: Callable[[Sink], Written], schedule: str) -> Added:
        """Add a backup and return it, and protect the last one before a loss. The caller must hold the lock.

        `write` writes a dump. `schedule` is "" for a manual backup. Raises the errors
        of `write`, and BadDump.
        """
        unverified = self.path / UNVERIFIED_FILE
        try:
            lineage, date_ms = self._write(unverified, write)
            summary = self.verify(UNVERIFIED_FILE)
            backups = self.backups()
            cluster = summary.head.cluster
            number = 1 + max((backup.number for backup in backups), default=0)
            utc = utc_of(date_ms, is_link=False)
            name = name_of(number, utc, cluster, lineage, summary.keys, summary.data_bytes, schedule)
            new = parse_name(name)
            assert new is not None
            with self._timer:
                with suppress(OSError):  # `zkv.data.backups.points` then rounds the date up
                    os.utime(unverified, ns=(date_ms * 10**6, date_ms * 10**6))
                if schedule:
                    self._protect(to_protect(scheduled(backups, cluster, schedule), new))
                unverified.rename(self.path / name)
        except BaseException:
            with self._timer, suppress(OSError):
                unverified.unlink()
            raise
        with self._timer:
            sync_path(self.path)  # otherwise a power failure could undo the rename, but not the removals that follow
        return Added(new, date_ms, summary)

    def _write(self, path: Path, write: Callable[[Sink], Written]) -> Written:
        with ExitStack() as stack:
            with self._timer:
                path.unlink(missing_ok=True)
                file = stack.enter_context(AtomicFile(path, leaves_room=True))
            written = write(_TimedFile(file, self._timer))
            with self._timer:
                file.commit()
        return written

    def _protect(self, backups: list[Backup]) -> None:
        """Mark backups as protected, and remove the marks of those that an operator has deleted."""
        for backup in backups:
            os.close(os.open(self.path / (backup.name + PROTECTED_SUFFIX), os.O_CREAT | os.O_NOFOLLOW, 0o600))
            sync_path(self.path)
        for mark in self.path.glob(f"*{PROTECTED_SUFFIX}"):
            if parse_name(mark.stem) and not mark.with_suffix("").exists():
                mark.unlink(missing_ok=True)

    def verify(self, name: str) -> DumpSummary:
        """Read a dump to its end, from the disk if the system can bypass its cache. Raises BadDump."""
        with open(self.path / name, "rb") as file:
            if hasattr(os, "posix_fadvise"):
                with suppress(OSError):
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return verify(_TimedFile(file, self._timer))

    def remove(self, backup: Backup) -> None:
        """Remove a backup. The caller must hold the lock."""
        with self._timer:
            (self.path / backup.name).unlink(missing_ok=True)
