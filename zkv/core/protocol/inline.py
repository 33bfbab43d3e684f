"""Define the *inline* form of a small hash or set, whose header holds its members (SAFETY 50). It never changes.

The header has the cursor `INLINE`, and is followed by `[suffixes, values]` in MessagePack. Nodes and increments store
this form. A client gets the *bare* header, which the collection would have if its members were entries.

A call reads inline members as if an earlier call had staged them, so the verbs do not know the form. The write that
exceeds the limits below converts the members to entries, and a collection that shrinks is not converted back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from msgpack import ExtType

from zkv.core.protocol import wire
from zkv.core.protocol.collections import CODE_COLLECTION, HASH, HEADER_FIELDS, INLINE, INLINE_MARK, SET

KINDS: Final = HASH, SET
MAX_ITEMS: Final = 64
MAX_BYTES: Final = 1024
"""The limits up to which a collection stays inline. Each write to it replicates and logs all of its members."""
MAX_VALUE_BYTES: Final = 255
"""A longer value gets an entry, from which it can be spilled to disk."""
_CURSOR_OFFSET: Final = HEADER_FIELDS.size - len(INLINE_MARK)
_ARRAY_OF_TWO: Final = b"\x92"
_INT_64: Final = b"\xd3"
_UINT_64: Final = b"\xcf"
"""These three are the first bytes of their types in MessagePack."""


def packed(kind: int, generation: int, length: int, members: Mapping[bytes, Any]) -> ExtType:
    """Return the header that holds these members, given as suffix -> value."""
    values = [*members.values()]
    if int in map(type, values):
        body = _ARRAY_OF_TWO + wire.pack([*members]) + wire.pack_array(list(map(_packed_wide, values)), len(values))
    else:
        body = wire.pack(([*members], values))
    return wire.new_tuple(ExtType, (CODE_COLLECTION, HEADER_FIELDS.pack(kind, generation, length, INLINE) + body))


def _packed_wide(value: Any) -> bytes:
    """Pack an integer in the longest form of MessagePack, so that a counter can be incremented on a full node."""
    if type(value) is not int:
        return wire.pack(value)
    if value < 0:
        return _INT_64 + value.to_bytes(8, signed=True)
    return _UINT_64 + value.to_bytes(8)


def is_small(header: ExtType, values: Collection[Any]) -> bool:
    """Return whether an inline header, whose members have these values, is within the limits."""
    if len(values) > MAX_ITEMS or len(header.data) > MAX_BYTES:
        return False
    if len(header.data) <= MAX_VALUE_BYTES:
        return True
    contents = (value.data if type(value) is ExtType else value for value in values)
    return not any(type(each) in (str, bytes) and len(each) > MAX_VALUE_BYTES for each in contents)


def is_inline(value: Any) -> bool:
    """Return whether an encoded value is a header that holds its members."""
    return type(value) is ExtType and value.code == CODE_COLLECTION and len(value.data) > HEADER_FIELDS.size


def members_of(header: ExtType) -> dict[bytes, Any]:
    """Return suffix -> value of the members in an inline header."""
    return dict(zip(*wire.unpack(header.data[HEADER_FIELDS.size :]), strict=True))


def bare(value: Any) -> Any:
    """Return an encoded value as a client may see it."""
    if not is_inline(value):
        return value
    return wire.new_tuple(ExtType, (CODE_COLLECTION, value.data[:_CURSOR_OFFSET] + bytes(len(INLINE_MARK))))


def all_bare(values: Sequence[Any]) -> Sequence[Any]:
    """Return `bare` for each of a column of values."""
    return list(map(bare, values)) if ExtType in map(type, values) else values
