"""A temporary database, in which loads and imports sort what does not fit into memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from zkv.errors import ZkvError


@contextmanager
def temporary_database() -> Iterator[sqlite3.Connection]:
    """Yield a database that spills to an unlinked temporary file. Errors of that file are raised as ZkvError."""
    try:
        with closing(sqlite3.connect("")) as db:
            db.execute("PRAGMA journal_mode = OFF")
            yield db
    except sqlite3.OperationalError as error:
        raise ZkvError(f"cannot use a temporary file ({error}): set TMPDIR to a directory with more space") from None
