"""A state store in an SQLite file, which only one process can hold at a time (SAFETY 30).

The database uses `journal_mode=WAL` and `synchronous=FULL`, so each swap costs one fsync. The lock is SQLite's own
exclusive lock. The kernel releases it when the process exits, so nothing needs cleaning up after a SIGKILL.

The store holds a reserve of disk space (SAFETY 71). A manager that cannot write admits no clients, so without the
reserve nobody could connect to a cluster on a full disk in order to delete keys.
"""

from __future__ import annotations

import logging
import sqlite3
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from zkv.core.disk_room import MIB
from zkv.core.manager.state.election import HEAD
from zkv.core.manager.state.pages import FORMAT, DamagedState, Pages, StatePages
from zkv.errors import SettingError, UsageError
from zkv.migrations import manager_format4
from zkv.runtime.files.directories import make_directory
from zkv.runtime.files.lock import LocksUnsupported, check_record_locks
from zkv.runtime.files.ownership import check_owner
from zkv.runtime.files.reserve import KEPT_FILES, UNIT_BYTES, Reserve, is_short_of_space, release_kept_space
from zkv.runtime.manager.stores.interface import StoreUnavailable

logger = logging.getLogger("zkv.manager")

FILE_NAME: Final = "manager.sqlite"
RESERVE_BYTES: Final = 4 * MIB
_LEAVE_BYTES: Final = 2 * MIB
"""The free space that the reserve leaves when it grows, for the small files that a starting cluster writes."""
_NO_SPACE: Final = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)
"""SQLite reports an exceeded quota as a failed write."""


def _check_locks(directory: Path) -> None:
    """Raise UsageError if the file system cannot lock, which SQLite would report as a busy database or an I/O error."""
    try:
        check_record_locks(directory)
    except LocksUnsupported as error:
        text = f"cannot use the state directory {directory}: {error.strerror}; choose another one with --state-dir"
        raise UsageError(text) from error


class Sqlite:
    """The store in `directory`, which is created if necessary. If `directory` is None, the store is in memory.

    Raises SettingError if another manager holds it, DamagedState if its content is invalid, and UsageError if it
    cannot be opened or has an unknown format. Any thread may use it, but only one at a time.
    """

    def __init__(self, directory: str | Path | None) -> None:
        self._path = ":memory:" if directory is None else Path(directory, FILE_NAME)
        self._has_written = False
        self._reserve = None if directory is None else Reserve(Path(directory))
        try:
            if directory is not None:
                make_directory(Path(directory))
                check_owner(Path(self._path))
                release_kept_space(Path(directory))
            self._db = sqlite3.connect(self._path, isolation_level=None, timeout=0.0, check_same_thread=False)
        except (OSError, sqlite3.Error) as error:
            why = getattr(error, "strerror", None) or error
            if isinstance(error, FileExistsError | NotADirectoryError):
                why = "not a directory"
            text = f"cannot use the state directory {directory}: {why}; choose another one with --state-dir"
            raise UsageError(text) from error
        try:
            self._open()
        except sqlite3.OperationalError as error:
            if directory is not None:
                _check_locks(Path(directory))
            if error.sqlite_errorname.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
                raise SettingError(
                    f"the state in {directory} is in use by another manager: stop that one, "
                    "or choose another directory with --state-dir"
                ) from error
            raise UsageError(f"cannot use the state in {self._path}: {error}") from error
        except (sqlite3.Error, DamagedState) as error:
            raise DamagedState(f"{self._path} does not hold valid manager state: {error}") from error
        self._refill_reserve()

    def _open(self) -> None:
        """Take the lock, which is held until `close`, migrate an older format, and read all pages."""
        try:
            self._db.execute("PRAGMA locking_mode=EXCLUSIVE").fetchall()
            has_format4 = self._check_tables()  # before the first write, so that a rejected file is unchanged
            for pragma in ("journal_mode=WAL", "synchronous=FULL", "fullfsync=ON"):  # the last is for macOS
                self._db.execute(f"PRAGMA {pragma}").fetchall()
            self._db.execute("BEGIN EXCLUSIVE")
            self._db.execute("CREATE TABLE IF NOT EXISTS pages (name TEXT PRIMARY KEY, version INTEGER, body BLOB)")
            migrates = has_format4 and manager_format4.migrate(self._db)
            self._version: int = self._db.execute("SELECT max(version) FROM pages").fetchone()[0] or 0
            self._pages = dict(self._db.execute("SELECT name, body FROM pages"))
            StatePages(self._pages)
            self._db.execute("COMMIT")
        except BaseException:
            self.close()
            raise
        if migrates:
            logger.info("migrated %s from format %s to format %d", self._path, manager_format4.FORMAT, FORMAT)

    def file_id(self) -> bytes:
        """Return a value that stays the same if the file is renamed, and differs for a copy that was made beside it."""
        return b"%d" % self._path.stat().st_ino if isinstance(self._path, Path) else b""

    def _check_tables(self) -> bool:
        """Return whether the file has the tables of format 4. Raises UsageError if its format is unknown."""
        tables = sorted(name for (name,) in self._db.execute("SELECT name FROM sqlite_master WHERE type = 'table'"))
        if "meta" in tables:
            (number,) = self._db.execute("SELECT max(value) FROM meta WHERE key = 'format'").fetchone()
            if number == manager_format4.FORMAT:
                return True
            found = f"format {number}"
        elif tables and "pages" not in tables:
            found = f"an unknown format (tables: {', '.join(tables)})"
        else:
            return False
        raise UsageError(
            f"the manager's state in {self._path} has {found}, but this version of zkv reads formats "
            f"{manager_format4.FORMAT} and {FORMAT}: use the version of zkv that wrote it, or choose another directory "
            "with --state-dir"
        )

    @classmethod
    def sound(cls, directory: str | Path | None) -> Sqlite:
        """Open the store. If the file is damaged, move it aside for inspection and start with an empty one."""
        try:
            return cls(directory)
        except DamagedState as error:
            path = Path(directory or "", FILE_NAME)
            names = (Path(f"{path}.damaged{number}") for number in count(1))
            aside = next(name for name in names if not name.exists())
            for suffix in ("", "-wal", "-shm"):
                with suppress(FileNotFoundError):
                    Path(f"{path}{suffix}").rename(f"{aside}{suffix}")
            logger.error("%s", error)
            logger.error("the damaged file was moved to %s; the state will be recovered from the nodes", aside)
            return cls(directory)

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        return self._version, {name: body for name, body in self._pages.items() if whole or name == HEAD}

    def swap(self, version: int, pages: Pages) -> int | None:
        if version != self._version:
            return None
        rows = [(name, version + 1, body) for name, body in pages.items()]
        try:
            self._write(rows)
        except sqlite3.Error as error:
            raise StoreUnavailable(f"the manager cannot write its state to {self._path}: {error}") from error
        self._pages |= pages
        self._version += 1
        self._has_written = True
        self._refill_reserve()
        return self._version

    def _write(self, rows: list[tuple[str, int, bytes]]) -> None:
        """Commit rows. If the disk is full, make room and try again until the reserve is used up."""
        release_bytes = 0  # the first retry needs only a checkpoint, unless the state has grown
        while True:
            try:
                with self._db:
                    self._db.execute("BEGIN IMMEDIATE")
                    self._db.executemany("REPLACE INTO pages VALUES (?, ?, ?)", rows)
            except sqlite3.OperationalError as error:
                if self._reserve is None or error.sqlite_errorcode not in _NO_SPACE:
                    raise
                if release_bytes and not self._reserve.release(release_bytes):
                    raise
            else:
                return
            # After a checkpoint, SQLite overwrites its WAL file from the start instead of extending it.
            with suppress(sqlite3.OperationalError):
                self._db.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
            release_bytes = 2 * release_bytes if release_bytes else UNIT_BYTES

    def _refill_reserve(self) -> None:
        if self._reserve is not None:
            self._reserve.resize(RESERVE_BYTES, leave_bytes=_LEAVE_BYTES)

    def close(self) -> None:
        self._db.close()  # if the last checkpoint finds no room, SQLite keeps its WAL file for the next start
        reserve = self._reserve
        if reserve is None:
            return
        self._reserve = None
        if self._has_written and is_short_of_space(Path(self._path).parent):
            reserve.resize(RESERVE_BYTES)
            reserve.keep(KEPT_FILES[0])
        reserve.close()
