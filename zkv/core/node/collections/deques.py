"""The verbs of a deque. Each member is a position with its value; the header has the first position."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core.node.collections.collection import Collection
from zkv.core.protocol.collections import MAX_ITEMS


def _suffix(deque: Collection, index: int) -> bytes:
    return (deque.cursor + index + 2**62).to_bytes(8)


def page(deque: Collection, start: int | None, stop: int | None, step: int) -> tuple[list[Any], int | None]:
    """Return the first values of a slice, and the index at which the slice continues, or None."""
    indices = range(deque.length)[start:stop:step]
    values = deque.values([_suffix(deque, index) for index in indices[:MAX_ITEMS]])
    return values, indices[len(values)] if len(values) < len(indices) else None


def push(deque: Collection, values: Sequence[Any], left: bool, maxlen: int | None) -> None:
    """Add values at one end, and discard the items beyond `maxlen` at the other.

    A deque that was much longer than `maxlen` shrinks by at most `MAX_ITEMS` in each call.
    """
    for value in values:
        deque.check_size(b"", value)
        deque.cursor -= left
        deque.put(_suffix(deque, 0 if left else deque.length), value)
        deque.length += 1
    if maxlen is not None:
        for _ in range(min(deque.length - maxlen, len(values) + MAX_ITEMS)):
            _discard(deque, left=not left)


def _discard(deque: Collection, *, left: bool) -> None:
    deque.delete(_suffix(deque, 0 if left else deque.length - 1))
    deque.cursor += left
    deque.length -= 1


def replace(deque: Collection, index: int, value: Any) -> bool:
    """Replace the item at an index, and return whether there is one."""
    deque.check_size(b"", value)
    if not -deque.length <= index < deque.length:
        return False
    deque.put(_suffix(deque, index % deque.length), value)
    return True


def pop(deque: Collection, left: bool) -> Any:
    """Remove and return the item at one end, or return None."""
    if not deque.length:
        return None
    value = deque.get(_suffix(deque, 0 if left else deque.length - 1))
    _discard(deque, left=left)
    return value
