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

from zkv.core.backups import BackupSchedule
from zkv.data.atomic_file import AtomicFile
from zkv.data.backups.file_names import Backup, parse_name
from zkv.data.backups.history import History
from zkv.data.backups.retention import to_protect
from zkv.data.format import Sink
from zkv.data.increments.links import Link, verify_link
from zkv.runtime.clock import now_s
from zkv.runtime.files.atomic import sync_path
from zkv.runtime.files.disk_watchdog import DiskTimer
from zkv.runtime.files.lock import open_locked
from zkv.runtime.randomness import SYSTEM_RANDOM

LOCK_FILE: Final = ".zkv-backup.lock"
UNVERIFIED_FILE: Final = ".zkv-backup.unverified"
PROTECTED_SUFFIX: Final = ".protected"
"""Is appended to the name of a backup to name its mark."""
LOCK_POLL_S: Final = 0.02
"""Interval at which a lock that is held is tried again. A schedule with a short interval leaves only short gaps."""
ALWAYS_LISTED: Final = 200
RELIST_S: Final = 60.0
"""A directory with more backups of a schedule than `ALWAYS_LISTED` is listed again after this time."""
_TOKEN_BYTES: Final = 16


class Written(NamedTuple):
    """What the writer of a backup knows about it."""

    lineage: int
    date_ms: int
    """A date just after the cut."""
    is_half_restored: bool = False


class Added(NamedTuple):
    """A backup that has just got its name, and the result of its verification."""

    backup: Backup
    link: Link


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
        self._lock_fd: int | None = None
        self._token = b""
        """The content of the lock file, which changes with each new backup, when this process last held the lock."""
        self._history: History | None = None
        self._listed_s = 0.0

    @contextmanager
    def locked(self, wait_s: float = 0.0) -> Iterator[None]:
        """Hold the lock during the block. Raises BlockingIOError if another process still holds it after `wait_s`.

        The directory is created if necessary, but not again after it has vanished: its disk may have been unmounted.
        """
        with self._timer:
            if not self._has_existed:
                self.path.mkdir(0o700, parents=True, exist_ok=True)
                self._has_existed = True
        fd = self._lock_fd = self._lock(now_s() + wait_s)
        try:
            with self._timer:
                token = os.pread(fd, _TOKEN_BYTES, 0)
            if token != self._token:
                self._token = token
                self._history = None
            yield
        finally:
            self._lock_fd = None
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

    def history(self, cluster: int, schedule: str) -> History:
        """Return what the directory has of one schedule.

        The listing of a large directory is reused for `RELIST_S`, so that the work for one backup does not grow with
        the number of files. Under the lock it lacks no backup, but it may have one that an operator has deleted.
        """
        known = self._history
        is_current = known and len(known.own) > ALWAYS_LISTED and now_s() < self._listed_s + RELIST_S
        if not (known and is_current and (known.cluster, known.schedule) == (cluster, schedule)):
            self._listed_s = now_s()
            known = self._history = History(self.backups(), cluster, schedule)
        return known

    def add(
        self,
        write: Callable[[Sink], Written],
        schedule: str,
        policy: BackupSchedule | None = None,
        after: int | None = None,
    ) -> Added:
        """Add a backup and return it, and protect the last one before a loss. The caller must hold the lock.

        `write` writes a dump, or an increment of the backup with the number `after`. `schedule` is the id of the
        schedule `policy`, or "" for a manual backup. Raises the errors of `write`, and BadDump.
        """
        unverified = self.path / UNVERIFIED_FILE
        try:
            lineage, date_ms, is_half_restored = self._write(unverified, write)
            link = self.verify(UNVERIFIED_FILE)._replace(date_ms=date_ms)
            history = self.history(link.head.cluster, schedule)
            is_link = policy is not None and policy.is_incremental
            parent = None if link.parent is None else after
            new = history.next_backup(link, lineage, is_link=is_link, parent=parent, is_half_restored=is_half_restored)
            with self._timer:
                if schedule:
                    self._protect(to_protect(history.own, new))
                with suppress(OSError):  # `zkv.data.backups.points` then rounds the date up
                    os.utime(unverified, ns=(date_ms * 10**6, date_ms * 10**6))
                self._change_token()
                unverified.rename(self.path / new.name)
        except BaseException:
            with self._timer, suppress(OSError):
                unverified.unlink()
            raise
        history.append(new)
        with self._timer:
            sync_path(self.path)  # otherwise a power failure could undo the rename, but not the removals that follow
        return Added(new, link)

    def _change_token(self) -> None:
        """Tell the next holder of the lock that a backup was added. The directory's time may be coarse or cached."""
        assert self._lock_fd is not None
        self._token = SYSTEM_RANDOM.randbytes(_TOKEN_BYTES)
        os.pwrite(self._lock_fd, self._token, 0)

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
        for backup in backups:
            self._history = None
            os.close(os.open(self.path / (backup.name + PROTECTED_SUFFIX), os.O_CREAT | os.O_NOFOLLOW, 0o600))
            sync_path(self.path)

    def remove_stray_marks(self) -> None:
        """Remove the marks of the protected backups that are gone. The caller must hold the lock."""
        with self._timer:
            for mark in self.path.glob(f"*{PROTECTED_SUFFIX}"):
                if parse_name(mark.stem) and not mark.with_suffix("").exists():
                    mark.unlink(missing_ok=True)

    def stat(self, backup: Backup) -> os.stat_result:
        """Return the size and the times of a backup's file."""
        with self._timer:
            return (self.path / backup.name).stat()

    def verify(self, name: str) -> Link:
        """Read a dump or an increment to its end, from the disk if the system can bypass its cache. Raises BadDump."""
        with open(self.path / name, "rb") as file:
            if hasattr(os, "posix_fadvise"):
                with suppress(OSError):
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return verify_link(_TimedFile(file, self._timer))

    def remove(self, backup: Backup) -> None:
        """Remove a backup. The caller must hold the lock."""
        self._history = None
        with self._timer:
            (self.path / backup.name).unlink(missing_ok=True)
