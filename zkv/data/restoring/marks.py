"""The mark of an unfinished restore, which is a key in the namespace that the restore writes.

A file in the directory of backups would not do: that may be read-only, and schedules may write to other directories.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from zkv.client.internal.keys import stored_key
from zkv.client.internal.stored_keys import execute
from zkv.core import operations
from zkv.core.namespaces import Key
from zkv.data.format.restore_marks import MARK_OF_ALL, RESTORE_MARK
from zkv.data.restoring.undo_files import is_undo_file

if TYPE_CHECKING:
    from zkv.client import Client


class Mark(NamedTuple):
    """What an unfinished restore has left. Any program that may write the namespace could have forged it."""

    source: str
    """Identifies the dump that is being restored."""
    undo_file: str
    began_ms: int
    """The date of the undo file, after which backups may have half-restored data."""

    @classmethod
    def parsed(cls, value: Any) -> Mark | None:
        """Return the mark in a stored value, or None if that is something else."""
        try:
            mark = cls(**json.loads(value))
        except (TypeError, ValueError, RecursionError):
            return None
        is_valid = list(map(type, mark)) == [str, str, int] and is_undo_file(Path(mark.undo_file))
        return mark if is_valid else None


def name_of(namespace: str | None) -> str:
    """Return the key that marks the restore of a namespace, or with None of all namespaces."""
    return MARK_OF_ALL if namespace is None else RESTORE_MARK


def key_of(namespace: str | None) -> Key:
    """Return the same key in stored form."""
    return stored_key(namespace or None, name_of(namespace))


def put(kv: Client, key: Key, mark: Mark) -> None:
    """Store a mark. Raises ZkvError."""
    execute(kv, operations.PUT, [key], values=[json.dumps(mark._asdict())])


def delete(kv: Client, keys: list[Key]) -> None:
    """Delete marks. Raises ZkvError."""
    execute(kv, operations.DELETE, keys)
