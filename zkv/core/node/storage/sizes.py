"""Computes the memory of entries in this process, for `memory_limit_bytes`.

These are CPython's own sizes (3.11, 64 bits). They are counted on every version, so that all nodes of a cluster count
alike; since 3.12 a text takes 8 bytes less, and since 3.14 a tuple 8 more. Columns of one type are measured at once,
since it is done for every write on every replica. A size follows from the contents alone, so removing an entry
subtracts what adding it has added.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgpack import ExtType

BYTES_HEAD: Final = 33
TEXT_HEAD: Final = 49
WIDE_TEXT_HEAD: Final = 76
WIDE: Final = 4
"""Bytes of a character if not all are ASCII: two in memory and two in UTF-8, kept once the text was sent; at worst
8."""
NUMBER_BYTES: Final = 32
EXT_HEAD: Final = 64 + BYTES_HEAD
ENTRY_BYTES: Final = 48 + 16
"""Memory of each entry besides its key and its stored form (`entries`): its slot in the table (half of a table's slots
are free on average), and what the allocator rounds up."""
EXPIRY_BYTES: Final = 64
"""Added by an expiry: the entry's place in the timing wheel."""


def size_of(item: Any) -> int:
    """Bytes of a key or value."""
    kind = type(item)
    if kind is bytes:
        return BYTES_HEAD + len(item)
    if kind is str:
        return TEXT_HEAD + len(item) if item.isascii() else WIDE_TEXT_HEAD + WIDE * len(item)
    if kind is ExtType:
        return EXT_HEAD + len(item.data)
    return 0 if item is None or kind is bool else NUMBER_BYTES


def size_of_all(items: Sequence[Any]) -> int:
    """Bytes of a column of keys or values."""
    kinds = set(map(type, items))
    if kinds == {bytes}:
        return BYTES_HEAD * len(items) + sum(map(len, items))
    if kinds == {str} and all(map(str.isascii, items)):
        return TEXT_HEAD * len(items) + sum(map(len, items))
    return sum(map(size_of, items))
