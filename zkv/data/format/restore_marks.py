"""Recognises the keys that say that a restore had not finished when a dump was made (`zkv.data.restoring.marks`)."""

from __future__ import annotations

from typing import Final

from zkv.core.namespaces import split
from zkv.core.protocol import wire

RESTORE_MARK: Final = "zkv:restore"
"""Marks the restore of the namespace that has this key."""
MARK_OF_ALL: Final = f"{RESTORE_MARK}:all"
"""Is outside namespaces, and marks the restore of all keys."""
HALF_RESTORED: Final = "was made during a restore that had not finished, so it may have half-restored data"


def marked_namespaces(packed_keys: bytes) -> set[str | None]:
    """Return the namespaces whose marks are in a packed list of stored keys. None stands for all namespaces."""
    if RESTORE_MARK.encode() not in packed_keys:
        return set()
    keys = wire.unpack(packed_keys)
    found: set[str | None] = {name or "" for name, rest in map(split, keys) if rest == RESTORE_MARK}
    if MARK_OF_ALL in keys:
        found.add(None)
    return found
