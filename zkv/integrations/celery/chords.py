"""Join chords by counting the tasks of the header that have returned.

A chord has two hashes. `parts` has one field for each task that has returned, so its length is an atomic counter that
counts a redelivered task only once. `state` has the size of the header, which the publisher sets before the last task,
the number of tasks that were added later, and the structure of a header that has nested groups.

The callback is sent by one task, which *claims* the chord once all parts are there. The claim names that task, so if
its worker crashes, the redelivered task sends the callback. The callback can then be sent twice, but is not lost.
"""

from __future__ import annotations

from typing import Any, Final

from zkv.client import Client

SIZE: Final = "size"
ADDED: Final = "added"
CLAIM: Final = "claim"
STRUCTURE: Final = "structure"


def part_name(task_id: str, index: int | None) -> str:
    """Return the field of a task in `parts`. The fields sort in the order of the header."""
    return f"{'z' if index is None else format(index, '012d')}:{task_id}"


class Chord:
    """The stored progress of one chord. Every method but `add_task` can safely be repeated after an error."""

    def __init__(self, kv: Client, key: str, ttl_s: float | None) -> None:
        self._kv = kv
        self._ttl_s = ttl_s
        self._parts = kv.hash(f"{key}.parts")
        self._state = kv.hash(f"{key}.state")

    def set_structure(self, structure: str | bytes | None) -> None:
        """Record the structure of a nested header, or None for a flat one."""
        if structure is None:
            self._state.delete(STRUCTURE)
        else:
            self._state[STRUCTURE] = structure
            self._renew()

    def structure(self) -> Any:
        """Return what `set_structure` has recorded."""
        return self._state.get(STRUCTURE)

    def set_size(self, size: int) -> None:
        """Record the number of tasks in the header."""
        self._state[SIZE] = size
        self._renew()

    def add_task(self) -> None:
        """Record that a running task has added another one to the header."""
        self._state.incr(ADDED)

    def add_part(self, name: str, outcome: str | bytes) -> list[Any] | None:
        """Record the outcome of a task. Return the outcomes of all tasks if this one must send the callback."""
        self._parts.setdefault(name, outcome)
        self._renew()
        if not self._is_complete(len(self._parts)) or self._state.setdefault(CLAIM, name) != name:
            return None
        parts = self._parts.copy()
        if not self._is_complete(len(parts)):  # another task has sent the callback and deleted the chord meanwhile
            self._state.delete(CLAIM)
            return None
        return [parts[field] for field in sorted(parts)]

    def _is_complete(self, count: int) -> bool:
        """Return whether `count` parts are all. Count first, because a task adds to the header before it returns."""
        size = self._state.get(SIZE)
        return size is not None and count >= size and count >= size + self._state.get(ADDED, 0)

    def _renew(self) -> None:
        if self._ttl_s:
            with self._kv.pipeline() as pipeline:
                for key in (self._parts.name, self._state.name):
                    pipeline.touch(key, self._ttl_s)

    def delete(self) -> None:
        """Delete the chord. The size goes first, so that no task finds a part of it complete."""
        self._state.clear()
        self._parts.clear()
