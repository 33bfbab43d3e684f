"""Estimates the room that the keys of a load take at one replica. This module is pure.

The estimates are low, so that no load is refused that would have fitted.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from zkv.client.internal.items import Item
from zkv.core import operations
from zkv.core.keys import NUMBER_BYTES, member_prefix
from zkv.core.namespaces import Key
from zkv.core.node.memory.growth import size_in_quota
from zkv.core.protocol import inline
from zkv.core.protocol.collections import DEQUE, JOB_FIELDS, QUEUE, SORTED_SET, STREAM, Header
from zkv.data.loading.rebuilding import Copy

_ANCHOR: Final = member_prefix(0, 0)
_POSITION: Final = bytes(8)
_TAG: Final = bytes(1)
"""Stands for the letter that distinguishes the members of one item."""

_Member = tuple[bytes, Any]
"""(suffix, value) of about the size of a member."""


def least_size(key: Key, value: Any) -> int:
    """Return the size of an entry in a quota, which is at most its memory, with an integer at its shortest."""
    return size_in_quota(key, True if type(value) is int else value)


def least_size_of(copy: Copy) -> int:
    """Return a low estimate of the size of a collection, both in memory and in a quota."""
    return sum(least_size(key, value) for key, value in _entries_of(copy))


def _entries_of(copy: Copy) -> Iterator[tuple[Key, Any]]:
    """Yield the entries in which a node stores a collection, beginning with its header."""
    if copy.kind in inline.KINDS:
        items = islice(copy.items(), inline.MAX_ITEMS + 1)
        too_long = bytes(inline.MAX_BYTES)  # in place of values that are too large to keep many in memory
        first = {item[0]: too_long if operations.exceeds(item[1], len(too_long)) else item[1] for item in items}
        header = inline.packed(copy.kind, 0, len(first), first)
        if inline.is_small(header, first.values()):
            yield copy.key, header
            return
    yield copy.key, Header(copy.kind, generation=0, length=0, cursor=0).packed()
    yield _ANCHOR, copy.key
    yield from ((_ANCHOR + suffix, value) for item in copy.items() for suffix, value in _members_of(copy.kind, item))


def _members_of(kind: int, item: Item) -> list[_Member]:
    name, value = item[:2]
    if kind == SORTED_SET:
        return [(_TAG + name, value), (_TAG + name + bytes(NUMBER_BYTES), True)]
    if kind == QUEUE:
        return [(_TAG + name, value), (_TAG + name, bytes(JOB_FIELDS.size)), (_POSITION, name)]
    if kind == STREAM:
        return [(_TAG + name, value)] if name else []
    return [(_POSITION if kind == DEQUE else name, value)]
