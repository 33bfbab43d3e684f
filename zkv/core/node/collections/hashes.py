"""The verbs of a hash. Each member is a packed field with its value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core import operations
from zkv.core.keys import END
from zkv.core.node.collections import sets
from zkv.core.node.collections.collection import FIRST, CallFailed, Collection
from zkv.core.protocol import wire
from zkv.core.protocol.streams import STATE
from zkv.core.protocol.wire import new_tuple


def get(hash_: Collection, field: bytes) -> Any:
    """Return the value of a field, or None."""
    return hash_.get(field)


def mget(hash_: Collection, fields: Sequence[bytes]) -> list[Any]:
    """Return the values of the first fields that fit into a page, with None for each missing one."""
    values = hash_.values(fields)
    hash_.is_partial = len(values) < len(fields)
    return values


def contains(hash_: Collection, field: bytes) -> bool:
    """Return whether a field exists."""
    return field in hash_


def page(hash_: Collection, after: bytes, with_values: bool) -> tuple[list[bytes], list[Any], bool]:
    """Return the next fields after `after`, their values if they are wanted, and whether there are more."""
    fields = hash_.page(after + FIRST, END)
    values = []
    if with_values:
        values = hash_.values(fields)
        fields = fields[: len(values)]
    return fields, values, hash_.continues_after(fields)


def update(hash_: Collection, items: Sequence[tuple[bytes, Any]]) -> int:
    """Set fields, and return how many were new."""
    before = hash_.length
    for field, value in items:
        if field == STATE:  # no packed field has this form, and it would be taken for the end of a stream
            raise CallFailed(wire.WRONG_TYPE)
        hash_.check_size(field, value)
        if field not in hash_:
            hash_.length += 1
        hash_.put(field, value)
    return hash_.length - before


def add(hash_: Collection, field: bytes, value: Any) -> int:
    """Set a field unless it exists, and return 1 if it was set and otherwise 0."""
    hash_.is_unmet = field in hash_
    if hash_.is_unmet:
        return 0
    return update(hash_, [(field, value)])


def setdefault(hash_: Collection, field: bytes, value: Any) -> Any:
    """Return the value of a field. If it does not exist, set it and return None."""
    if field in hash_:
        return hash_.get(field)
    update(hash_, [(field, value)])
    return None


def incr(hash_: Collection, field: bytes, by: float) -> float:
    """Add to the number in a field, and return the sum."""
    total = sum_of(hash_.get(field), by)
    update(hash_, [(field, total)])
    return total


def incr_integer(hash_: Collection, field: bytes, by: int) -> float:
    """Add to the integer in a field as INCR_INTEGER does, and return the sum."""
    total = sum_of(hash_.get(field), by, operations.INCR_INTEGER)
    update(hash_, [(field, total)])
    return total


def incr_decimal(hash_: Collection, field: bytes, by: float) -> float:
    """Add to the number in a field as INCR_DECIMAL does, and return the sum."""
    total = sum_of(hash_.get(field), by, operations.INCR_DECIMAL)
    update(hash_, [(field, total)])
    return total


def sum_of(number: Any, by: float, op: int = operations.INCR) -> float:
    """Return the sum as `op` computes it, with None counting as 0. Raises `CallFailed`."""
    outcome = operations.EVALUATIONS[op](0, number, 0, new_tuple(operations.Arguments, (by, 0, 0, 0, 0)))
    if outcome.status:
        raise CallFailed(outcome.status)
    total: float = outcome.value
    return total


def delete(hash_: Collection, fields: Sequence[bytes]) -> int:
    """Delete fields, and return how many existed."""
    return sets.discard(hash_, fields)


def pop(hash_: Collection, field: bytes | None) -> tuple[bytes, Any] | None:
    """Delete a field, or the last one if it is None. Return the field and its value, or None if it is missing."""
    field = field or next(iter(hash_.select(FIRST, END, 1, reverse=True)), None)
    value = None if field is None else hash_.get(field)
    if field is None or value is None:
        hash_.is_unmet = True
        return None
    hash_.delete_items([field])
    return field, value
