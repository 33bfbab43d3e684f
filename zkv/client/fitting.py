"""Leave out the attributes of objects where they would make a write too large, so that the fields are stored.

A value is encoded when an operation is called, and a client may not know the cluster's limit by then. The limit is
therefore applied to the encoded value, when the client sends it or a transaction buffers it. A limit of 0 removes all
attributes, which is for writes that exceed a limit only together.

Callers first consult `zkv.values.whole.ENCODED`, so that programs without such attributes do not pay for this.
"""

from __future__ import annotations

from typing import Any

from msgpack import ExtType

from zkv.core import operations
from zkv.core.protocol import wire
from zkv.values.stripping import may_have_attributes, without_attributes


def fitted(op: int, value: Any, limit_bytes: int) -> Any:
    """Return the value of an operation, without the attributes of each encoded value in it that exceeds the limit."""
    if not may_need_fitting(value, limit_bytes):
        return value
    if op == operations.COLLECTION:
        return wire.pack(fitted_items(wire.unpack(value), limit_bytes))
    if op == operations.SERIES:
        return wire.pack([(code, fitted(code, item, limit_bytes), *rest) for code, item, *rest in wire.unpack(value)])
    return without_attributes(value) if type(value) is ExtType else value


def may_need_fitting(value: Any, limit_bytes: int) -> bool:
    """Return False if `fitted` would certainly return the value unchanged."""
    return may_have_attributes(value) and operations.exceeds(value, limit_bytes)


def fitted_items(items: Any, limit_bytes: int) -> Any:
    """Do what `fitted` does for the arguments of a call on a collection, which are nested lists or tuples."""
    if type(items) is ExtType:
        return without_attributes(items) if len(items.data) > limit_bytes else items
    if isinstance(items, list | tuple):
        return tuple(fitted_items(item, limit_bytes) for item in items)
    return items
