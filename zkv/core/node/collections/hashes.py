"""The verbs of a hash. Each member is a packed field with its value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core import operations
from zkv.core.keys import END
from zkv.core.node.collections.collection import CallFailed, Collection
from zkv.core.protocol.collections import MAX_ITEMS, PAGE_BYTES
from zkv.core.protocol.wire import new_tuple

_FIRST = b"\0"
"""The lowest suffix after that of the anchor."""


def get(hash_: Collection, field: bytes) -> Any:
    """Return the value of a field, or None."""
    return hash_.get(field)


def contains(hash_: Collection, field: bytes) -> bool:
    """Return whether a field exists."""
    return field in hash_


def page(hash_: Collection, after: bytes, with_values: bool) -> tuple[list[bytes], list[Any], bool]:
    """Return the next fields after `after`, their values if they are wanted, and whether there may be more."""
    found = hash_.select(after + _FIRST, END)
    fields = leading_page(found)
    values = hash_.values(fields) if with_values else []
    fields = fields[: len(values)] if with_values else fields
    return fields, values, len(fields) < len(found) or len(found) == MAX_ITEMS


def leading_page(names: list[bytes]) -> list[bytes]:
    """Return the first names that fit into a page, and at least one."""
    size = 0
    for count, name in enumerate(names, 1):
        if (size := size + len(name)) >= PAGE_BYTES:
            return names[:count]
    return names


def update(hash_: Collection, items: Sequence[tuple[bytes, Any]]) -> None:
    """Set fields."""
    for field, value in items:
        hash_.check_size(field, value)
        hash_.length += field not in hash_
        hash_.put(field, value)


def setdefault(hash_: Collection, field: bytes, value: Any) -> Any:
    """Return the value of a field. If it does not exist, set it and return None."""
    if field in hash_:
        return hash_.get(field)
    update(hash_, [(field, value)])
    return None


def incr(hash_: Collection, field: bytes, by: float) -> float:
    """Add to the number in a field, and return the sum."""
    total = add(hash_.get(field), by)
    update(hash_, [(field, total)])
    return total


def add(number: Any, by: float) -> float:
    """Return the sum as INCR computes it, with None counting as 0. Raises `CallFailed`."""
    outcome = operations.EVALUATIONS[operations.INCR](0, number, 0, new_tuple(operations.Arguments, (by, 0, 0, 0, 0)))
    if outcome.status:
        raise CallFailed(outcome.status)
    total: float = outcome.value
    return total


def delete(hash_: Collection, fields: Sequence[bytes]) -> int:
    """Delete fields, and return how many existed."""
    before = hash_.length
    for field in fields:
        if field in hash_:
            hash_.delete(field)
            hash_.length -= 1
    return before - hash_.length


def pop(hash_: Collection, field: bytes | None) -> tuple[bytes, Any] | None:
    """Delete a field, or the last one if it is None. Return the field and its value, or None if it is missing."""
    field = field or next(iter(hash_.select(_FIRST, END, 1, reverse=True)), None)
    if field is None or (value := hash_.get(field)) is None:
        return None
    delete(hash_, [field])
    return field, value
