"""Store an entry (version, value and expiry) in as little memory as the interpreter allows.

A 3-tuple, its version and a 16-byte value are three objects of 64, 32 and 49 bytes. An entry with a small value is
therefore *packed* into a single bytes object that holds the version, the expiry and the value as MessagePack. This
saves 48 bytes for any value, hides the entry from the garbage collector, and lets the reply to a get be joined directly
from the stored bytes. An entry with a larger value remains a tuple, because packing would save little and force a copy
on every read.

A value that has been spilled to disk (see `overflow`) is replaced by a packed entry with its location in the WAL.

Apart from that, the same contents are always stored in the same form, so equal entries compare equal and an entry's
size follows from its contents. Redis stores small strings with their headers in a similar way (`embstr`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from contextlib import suppress
from itertools import repeat, starmap
from math import inf
from operator import add, countOf, itemgetter
from struct import Struct, error
from typing import Any, Final, NamedTuple

from msgpack import ExtType

from zkv.core.columns import types_in
from zkv.core.node.entries.sizes import BYTES_HEAD, NUMBER_BYTES, size_of
from zkv.core.protocol import inline, wire
from zkv.core.protocol.collections import (
    HEADER_FIELDS,
    INLINE,
    INLINE_MARK,
    PACKED_HEADER_START,
    Header,
    header_of,
    is_header,
)

MAX_PACKED_BYTES: Final = 256
"""Size, as MessagePack, of the largest value that is packed."""
MAX_COPIED_BYTES: Final = 64 * 1024
"""Length of the longest value that defragmentation moves. A longer value shares few of its pages with free memory."""

Entry = tuple[int, Any, int]
"""(version, value, expiry). A value of None marks a tombstone, and an expiry of 0 means never."""
StoredEntry = bytes | Entry
"""An entry in its stored form."""

_HEAD: Final = Struct("<QQ")
VALUE_OFFSET: Final = _HEAD.size
_NIL: Final = 0xC0
_PACKED_NIL: Final = bytes((_NIL,))
EXPIRY_PART: Final = slice(8, VALUE_OFFSET)
NO_EXPIRY: Final = bytes(8)
"""The `EXPIRY_PART` of a packed entry that never expires. That of a tuple is empty, and so differs from it."""
_TOMBSTONE: Final = Struct("<Q8xB")
_HEADER_OFFSET: Final = VALUE_OFFSET + len(PACKED_HEADER_START)

_BIN: Final = 0xC4
_MAX_BIN_BYTES: Final = MAX_PACKED_BYTES - 2
_PACK_BYTES: Final = [Struct(f"<QQB{length + 1}p").pack for length in range(_MAX_BIN_BYTES + 1)]
"""Length of a bytes value -> a function that packs its whole entry. After `_BIN`, MessagePack has a Pascal string."""

SPILLED_MARK: Final = 0xC1
"""Marks a spilled value and is followed by its `WalLocation`. MessagePack never uses this byte."""
_LOCATION: Final = Struct("<IIII")
SPILLED: Final = object()
"""The value that `unpack_entry` returns for a spilled entry."""
SPILLED_ENTRY_BYTES: Final = BYTES_HEAD + VALUE_OFFSET + 1 + _LOCATION.size

MAX_PACKED_ENTRY_BYTES: Final = BYTES_HEAD + VALUE_OFFSET + MAX_PACKED_BYTES

ABSENT: Final[StoredEntry] = _HEAD.pack(0, 0) + _PACKED_NIL
"""The entry of a key that was never written."""

TUPLE_BYTES: Final = 64 + NUMBER_BYTES
"""Size of a tuple entry with its version but without its value."""

_JOINED_AT_ONCE: Final = 256
"""Number of entries that are joined to measure them. It bounds the temporary copy."""

_MIN_ROWS: Final = 64
_MAX_ROW_BYTES: Final = VALUE_OFFSET + 2 + 32
"""Bounds on the number and the length of the entries that are faster to copy by columns of bytes than one by one."""

_START_BYTES: Final = VALUE_OFFSET + 8
"""The start of a packed entry, as three 64-bit numbers: its version, its expiry, and the first bytes of its value."""

_VERSION_PART: Final = slice(8)
_VALUE_PART: Final = slice(VALUE_OFFSET, None)
_first_value_byte: Final = itemgetter(VALUE_OFFSET)
_numbers_part: Final = itemgetter(slice(VALUE_OFFSET))


class WalLocation(NamedTuple):
    """The location of a value in the WAL."""

    segment: int
    begin: int
    length: int
    check: int
    """The lower 32 bits of the value's xxh3 hash."""


def pack_entry(version: int, value: Any, expires_ms: int) -> StoredEntry:
    """Return the stored form of an entry."""
    is_too_large = len(value) >= MAX_PACKED_BYTES if type(value) is bytes else is_large(value)  # bytes need no call
    if is_too_large:
        return version, value, expires_ms
    packed = wire.pack(value)
    if len(packed) > MAX_PACKED_BYTES:
        return version, value, expires_ms
    return _HEAD.pack(version, expires_ms) + packed


def pack_entries(versions: Sequence[int], values: Sequence[Any], expiries: Sequence[int] | None) -> list[StoredEntry]:
    """Return the stored forms of columns of entries. `expiries` may be None. Small values are packed in bulk."""
    until = repeat(0) if expiries is None else expiries
    if values and not is_large(values[0]):
        if type(values[0]) is bytes:
            entries = _pack_equal_lengths(versions, values, until)
            if entries is not None:
                return entries
            return [
                _PACK_BYTES[len(value)](version, expires_ms, _BIN, value)
                if type(value) is bytes and len(value) <= _MAX_BIN_BYTES
                else pack_entry(version, value, expires_ms)
                for version, expires_ms, value in zip(versions, until, values, strict=False)
            ]
        packed = list(map(wire.reusable_packer(), values))
        if max(map(len, packed)) <= MAX_PACKED_BYTES:
            return list(map(add, map(_HEAD.pack, versions, until), packed))
    return list(map(pack_entry, versions, values, until))


def _pack_equal_lengths(
    versions: Sequence[int], values: Sequence[Any], until: Iterable[int]
) -> list[StoredEntry] | None:
    """Pack entries in one loop in C if all values are short bytes of the length of the first. Otherwise return None."""
    length = len(values[0])
    try:
        if length <= _MAX_BIN_BYTES and length == len(values[-1]) and countOf(map(len, values), length) == len(values):
            return list(starmap(_PACK_BYTES[length], zip(versions, until, repeat(_BIN), values, strict=False)))
    except (TypeError, error):
        pass  # some value is not bytes
    return None


def reallocate(item: Any) -> Any:
    """Return an equal key, value or stored entry in newly allocated memory. Very long values are not copied."""
    kind = type(item)
    if kind is bytes:
        return b"".join((item, b"")) if len(item) <= MAX_COPIED_BYTES else item
    if kind is str:
        return "".join((item, "")) if len(item) <= MAX_COPIED_BYTES else item
    if kind is tuple:
        return item[0] + 0, reallocate(item[1]), item[2] + 0  # an addition allocates a new int
    return ExtType(item.code, reallocate(item.data)) if kind is ExtType else item


def is_large(value: Any) -> bool:
    """Return whether a value is certainly too large to be packed, so that packing need not be attempted."""
    if isinstance(value, ExtType):
        value = value.data
    return isinstance(value, bytes | str) and len(value) >= MAX_PACKED_BYTES


def is_spillable(value: Any) -> bool:
    """Return whether a value may be spilled to disk. Operations rely on finding each header in memory."""
    return is_large(value) and not is_header(value)


def unpack_entry(entry: StoredEntry) -> Entry:
    """Return the version, value and expiry of a stored entry."""
    if isinstance(entry, tuple):
        return entry
    version, expires_ms = _HEAD.unpack_from(entry)
    if entry[VALUE_OFFSET] == SPILLED_MARK:
        return version, SPILLED, expires_ms
    return version, wire.unpack(entry[VALUE_OFFSET:]), expires_ms


def value_of(entry: StoredEntry) -> Any:
    """Return the value that `unpack_entry` would."""
    if isinstance(entry, tuple):
        return entry[1]
    return SPILLED if entry[VALUE_OFFSET] == SPILLED_MARK else wire.unpack(entry[VALUE_OFFSET:])


def values_of(entries: Sequence[StoredEntry]) -> list[Any]:
    """Return `value_of` for entries whose values are in memory. Packed ones are decoded together."""
    if types_in(entries) != {bytes}:
        return list(map(value_of, entries))
    values: list[Any] = wire.unpack(packed_values(entries))
    return values


def header_in(entry: StoredEntry) -> Header | None:
    """Return the header of a collection that an entry holds, or None if it holds another value or none."""
    if isinstance(entry, tuple):
        return header_of(entry[1])
    if not entry.startswith(PACKED_HEADER_START, VALUE_OFFSET):
        return header_of(value_of(entry)) if INLINE_MARK in entry else None
    return wire.new_tuple(Header, HEADER_FIELDS.unpack_from(entry, _HEADER_OFFSET))


def pack_tombstone(version: int) -> bytes:
    """Return what `pack_entry` would for a delete."""
    return _HEAD.pack(version, 0) + _PACKED_NIL


def pack_tombstones(versions: Iterable[int]) -> Iterator[bytes]:
    """Return `pack_tombstone` for a column of versions."""
    return map(_TOMBSTONE.pack, versions, repeat(_NIL))


def spilled_entry(version: int, expires_ms: int, location: WalLocation) -> bytes:
    """Return the stored entry for a value that is spilled to `location`."""
    return _HEAD.pack(version, expires_ms) + bytes((SPILLED_MARK,)) + _LOCATION.pack(*location)


def location_of(entry: StoredEntry) -> WalLocation | None:
    """Return the location of an entry's spilled value, or None if the value is in memory."""
    if isinstance(entry, tuple) or entry[VALUE_OFFSET] != SPILLED_MARK:
        return None
    return WalLocation(*_LOCATION.unpack_from(entry, VALUE_OFFSET + 1))


def spilled_length(entry: StoredEntry) -> int:
    """Return the length of an entry's spilled value, or 0 if the value is in memory."""
    location = location_of(entry)
    return 0 if location is None else location.length


def columns_of(entries: Sequence[StoredEntry]) -> tuple[Sequence[int], Sequence[Any], Sequence[int]]:
    """Return the versions, values and expiries of `entries` as three columns."""
    try:
        numbers = wire.unpack_u64(b"".join(map(_numbers_part, entries)))
    except TypeError:  # some entry is a tuple
        rows = list(map(unpack_entry, entries))
        return [row[0] for row in rows], [row[1] for row in rows], [row[2] for row in rows]
    return numbers[::2], wire.unpack(packed_values(entries)), numbers[1::2]


def versions_of(entries: Sequence[StoredEntry]) -> MutableSequence[int]:
    """Return the versions of `entries`. Usually they are only packed again, which is fastest from an array."""
    try:
        return wire.unpack_array("Q", _join_parts(entries, _VERSION_PART))
    except TypeError:  # some entry is a tuple
        return list(map(version_of, entries))


def packed_versions_of(entries: Sequence[StoredEntry]) -> bytes:
    """Return the versions of `entries` as the packed column of a message."""
    try:
        return _join_parts(entries, _VERSION_PART)
    except TypeError:  # some entry is a tuple
        return wire.pack_u64(list(map(version_of, entries)))


def expiries_of(entries: Sequence[StoredEntry]) -> Sequence[int]:
    """Return `expires_ms_of` for a column of entries."""
    try:
        return wire.unpack_array("Q", _join_parts(entries, EXPIRY_PART))
    except TypeError:  # some entry is a tuple
        return list(map(expires_ms_of, entries))


def has_tombstone(entries: Sequence[StoredEntry]) -> bool:
    """Return whether `is_tombstone` holds for any of `entries`."""
    try:
        return _NIL in bytes(map(_first_value_byte, entries))
    except IndexError:  # some entry is a tuple
        return any(map(is_tombstone, entries))


def packed_values(entries: Sequence[StoredEntry]) -> bytes:
    """Return the values of `entries` as a MessagePack array."""
    try:
        return wire.pack_array((_join_parts(entries, _VALUE_PART),), len(entries))
    except TypeError:  # some entry is a tuple
        pieces = [entry[VALUE_OFFSET:] if isinstance(entry, bytes) else wire.pack(entry[1]) for entry in entries]
        return wire.pack_array(pieces, len(pieces))


def packed_for_client(entries: Sequence[StoredEntry]) -> bytes:
    """Return `packed_values` with bare headers, ready to be put into a reply."""
    packed = packed_values(entries)
    is_long = len(packed) > inline.MAX_BYTES * len(entries)  # a search would take longer than a look at each entry
    if (is_long or INLINE_MARK in packed) and any(map(header_in, entries)):
        return wire.pack(inline.all_bare(list(map(value_of, entries))))
    return packed


def count_inline_members(entries: Sequence[StoredEntry]) -> int:
    """Return the number of members that the headers among `entries` hold."""
    with suppress(TypeError):  # some entry is a tuple
        if INLINE_MARK not in b"".join(entries):  # type: ignore[arg-type]
            return 0
    return sum(header.length for header in map(header_in, entries) if header and header.cursor == INLINE)


def _join_parts(entries: Sequence[StoredEntry], part: slice) -> bytes:
    """Return the same part of each entry, joined. Raises TypeError if some entry is a tuple."""
    count = len(entries)
    width = len(entries[0]) if count >= _MIN_ROWS else 0  # too few entries are not treated as rows
    if VALUE_OFFSET + 2 <= width <= _MAX_ROW_BYTES and width == len(entries[-1]):
        rows = b"".join(entries)  # type: ignore[arg-type]
        # If each row has the header of a bytes value that fills it, then the next entry begins with the next row.
        headers = rows[VALUE_OFFSET::width] + rows[VALUE_OFFSET + 1 :: width]
        if headers == bytes((_BIN,)) * count + bytes((width - VALUE_OFFSET - 2,)) * count:
            offsets = range(width)[part]
            step = len(offsets)
            parts = bytearray(count * step)
            for at, offset in enumerate(offsets):
                parts[at::step] = rows[offset::width]
            return bytes(parts)
    return b"".join(map(itemgetter(part), entries))


def version_of(entry: StoredEntry) -> int:
    """Return the version of an entry."""
    return entry[0] if isinstance(entry, tuple) else int.from_bytes(entry[:8], "little")


def expires_ms_of(entry: StoredEntry) -> int:
    """Return the expiry of an entry in cluster time, or 0 if it never expires."""
    if isinstance(entry, tuple):
        return entry[2]
    until = entry[8:VALUE_OFFSET]
    return 0 if until == NO_EXPIRY else int.from_bytes(until, "little")


def is_tombstone(entry: StoredEntry) -> bool:
    """Return whether an entry marks its key as nonexistent."""
    return entry[1] is None if isinstance(entry, tuple) else entry[VALUE_OFFSET] == _NIL


def is_live(entry: StoredEntry | None, cluster_ms: int) -> bool:
    """Return whether an entry exists and has not expired. The primary is about to delete any expired entry."""
    return entry is not None and not is_tombstone(entry) and not 0 < expires_ms_of(entry) <= cluster_ms


def are_live(entries: Sequence[Any], cluster_ms: int) -> list[bool]:
    """Return `is_live` for each of `entries`. Packed ones need no call."""
    return [
        entry[VALUE_OFFSET] != _NIL and not 0 < _HEAD.unpack_from(entry)[1] <= cluster_ms
        if type(entry) is bytes
        else is_live(entry, cluster_ms)
        for entry in entries
    ]


def live_versions_of(entries: Sequence[StoredEntry], cluster_ms: int) -> list[int]:
    """Return the versions of `entries`, with 0 for those that are not live. Packed ones are read by columns."""
    try:
        starts = Struct(f"{_START_BYTES}s" * len(entries)).pack(*entries)  # this cuts or pads each entry
    except error:  # some entry is a tuple
        return [version_of(entry) if is_live(entry, cluster_ms) else 0 for entry in entries]
    numbers = wire.unpack_array("Q", starts)
    versions = numbers[::3].tolist()
    first_bytes = starts[VALUE_OFFSET::_START_BYTES]
    if _NIL in first_bytes:
        versions = [0 if byte == _NIL else version for version, byte in zip(versions, first_bytes, strict=True)]
    expiries = numbers[1::3]
    if min(filter(None, expiries), default=inf) <= cluster_ms:
        rows = zip(versions, expiries, strict=True)
        versions = [0 if 0 < expires_ms <= cluster_ms else version for version, expires_ms in rows]
    return versions


def size_of_stored(entry: StoredEntry) -> int:
    """Return the memory used by an entry, excluding its key and its table slot (see `sizes`)."""
    if isinstance(entry, bytes):
        return BYTES_HEAD + len(entry)
    return TUPLE_BYTES + size_of(entry[1]) + (NUMBER_BYTES if entry[2] else 0)


def size_if_live(entry: StoredEntry) -> int:
    """Return `size_of_stored`, or 0 for a tombstone."""
    if type(entry) is bytes:
        return 0 if entry[VALUE_OFFSET] == _NIL else BYTES_HEAD + len(entry)
    return 0 if is_tombstone(entry) else size_of_stored(entry)


def surplus_of(entry: StoredEntry) -> int:
    """Return how much more an entry takes in memory than it would in memory and on disk together, once spilled.

    A quota does not count this, so the size of a namespace does not depend on where its values are (SAFETY 60).
    """
    if isinstance(entry, bytes):
        return 0
    value = entry[1]
    is_extension = type(value) is ExtType
    if is_extension:
        value = value.data
    if type(value) is str and not value.isascii():
        value = value.encode()
    length = len(value)
    # MessagePack puts a marker and a length of 1, 2 or 4 bytes before the value, and also the code of an extension.
    if length < 2**8:
        head_bytes = 2
    elif length < 2**16:
        head_bytes = 3
    else:
        head_bytes = 5
    if is_extension:
        head_bytes += 1
    return size_of_stored(entry) - SPILLED_ENTRY_BYTES - head_bytes - length


def size_of_all_stored(entries: Sequence[StoredEntry]) -> int:
    """Return the sum of `size_of_stored` over `entries`."""
    size = size_of_all_packed(entries)
    return sum(map(size_of_stored, entries)) if size is None else size


def size_of_all_packed(entries: Sequence[StoredEntry]) -> int | None:
    """Return the sum of `size_of_stored` over `entries` if all are packed, and otherwise None."""
    size = BYTES_HEAD * len(entries)
    try:  # joining checks the types and adds the lengths four times as fast as two passes do
        for start in range(0, len(entries), _JOINED_AT_ONCE):
            size += len(b"".join(entries[start : start + _JOINED_AT_ONCE]))  # type: ignore[arg-type]
    except TypeError:  # some entry is a tuple
        return None
    return size
