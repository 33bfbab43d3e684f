"""A register in one SQLite file, held by one process at a time (SAFETY 30).

Journal in WAL mode, synchronous FULL: one fsync a swap. The lock is SQLite's own exclusive lock, which the kernel
releases when the process ends: nothing has to be cleaned up after a SIGKILL.
"""

from __future__ import annotations

import logging
import sqlite3
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from zkv.core.manager.state.election import HEAD
from zkv.core.manager.state.pages import FORMAT, DamagedState, Pages, StatePages
from zkv.errors import SettingError, UsageError
from zkv.runtime.files.lock import LocksUnsupported, check_record_locks
from zkv.runtime.manager.stores import StoreUnavailable, format4

logger = logging.getLogger("zkv.manager")

FILE_NAME: Final = "manager.sqlite"


def _check_locks(directory: Path) -> None:
    """Raise UsageError if the directory has no locks, which SQLite reports as a busy database or an I/O error."""
    try:
        check_record_locks(directory)
    except LocksUnsupported as error:
        text = f"the state directory {directory} cannot be used: {error.strerror}; name another one with --state-dir"
        raise UsageError(text) from error


class Sqlite:
    """In `directory`, which is made if necessary; None: in memory.

    Raises SettingError if another manager uses it, Damaged if it is invalid, UsageError if it cannot be opened or
    has an unknown format.
    """

    def __init__(self, directory: str | Path | None) -> None:
        self._path = ":memory:" if directory is None else Path(directory, FILE_NAME)
        try:
            if directory is not None:
                Path(directory).mkdir(parents=True, exist_ok=True)
            self._db = sqlite3.connect(self._path, isolation_level=None, timeout=0.0)
        except (OSError, sqlite3.Error) as error:
            why = getattr(error, "strerror", None) or error
            if isinstance(error, FileExistsError | NotADirectoryError):
                why = "there is a file in its place"
            text = f"the state directory {directory} cannot be used: {why}; name another one with --state-dir"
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
            raise UsageError(f"the state in {self._path} cannot be used: {error}") from error
        except (sqlite3.Error, DamagedState) as error:
            raise DamagedState(f"{self._path} is not the state of a zkv manager: {error}") from error

    def _open(self) -> None:
        """Take the lock, which is kept until the end, migrate an older format, and read everything."""
        try:
            self._db.execute("PRAGMA locking_mode=EXCLUSIVE").fetchall()
            has_format4 = self._check_tables()  # before the first write: a refused file stays as it is
            for pragma in ("journal_mode=WAL", "synchronous=FULL", "fullfsync=ON"):  # the last is for macOS
                self._db.execute(f"PRAGMA {pragma}").fetchall()
            self._db.execute("BEGIN EXCLUSIVE")
            self._db.execute("CREATE TABLE IF NOT EXISTS pages (name TEXT PRIMARY KEY, version INTEGER, body BLOB)")
            # A release that ignored format 4 may have stored a later cluster beside it. That one is current.
            migrates = has_format4 and not self._db.execute("SELECT 1 FROM pages WHERE name = 'cluster'").fetchone()
            if migrates:
                format4.migrate(self._db)
            self._version: int = self._db.execute("SELECT max(version) FROM pages").fetchone()[0] or 0
            self._pages = dict(self._db.execute("SELECT name, body FROM pages"))
            StatePages(self._pages)
            self._db.execute("COMMIT")
        except BaseException:
            self.close()
            raise
        if migrates:
            logger.info("migrated %s from format %s to format %d", self._path, format4.FORMAT, FORMAT)

    def _check_tables(self) -> bool:
        """Return whether the file has the tables of format 4. Raises UsageError if its format is unknown."""
        tables = sorted(name for (name,) in self._db.execute("SELECT name FROM sqlite_master WHERE type = 'table'"))
        if "meta" in tables:
            (number,) = self._db.execute("SELECT max(value) FROM meta WHERE key = 'format'").fetchone()
            if number == format4.FORMAT:
                return True
            found = f"format {number}"
        elif tables and "pages" not in tables:
            found = f"an unknown format (tables: {', '.join(tables)})"
        else:
            return False
        raise UsageError(
            f"the manager's state in {self._path} has {found}, and this version of zkv reads formats {format4.FORMAT} "
            f"and {FORMAT}: use the version of zkv that wrote it, or name another directory with --state-dir"
        )

    @classmethod
    def sound(cls, directory: str | Path | None) -> Sqlite:
        """The same, but a damaged file is set aside for people to examine."""
        try:
            return cls(directory)
        except DamagedState as error:
            path = Path(directory or "", FILE_NAME)
            aside = next(name for number in count(1) if not (name := Path(f"{path}.damaged{number}")).exists())
            for suffix in ("", "-wal", "-shm"):
                with suppress(FileNotFoundError):
                    Path(f"{path}{suffix}").rename(f"{aside}{suffix}")
            logger.error("%s", error)
            logger.error("it is kept as %s; what the members of the cluster know is taken in its place", aside)
            return cls(directory)

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        return self._version, {name: body for name, body in self._pages.items() if whole or name == HEAD}

    def swap(self, version: int, pages: Pages) -> int | None:
        if version != self._version:
            return None
        rows = [(name, version + 1, body) for name, body in pages.items()]
        try:
            with self._db:
                self._db.execute("BEGIN IMMEDIATE")
                self._db.executemany("REPLACE INTO pages VALUES (?, ?, ?)", rows)
        except sqlite3.Error as error:
            raise StoreUnavailable(f"the manager cannot write its state to {self._path}: {error}") from error
        self._pages |= pages
        self._version += 1
        return self._version

    def close(self) -> None:
        self._db.close()
