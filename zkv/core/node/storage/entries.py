"""Stores an entry (version, value and expiry) in as little memory as the interpreter allows.

A tuple of three, its version and a value of 16 bytes are three objects of 64, 32 and 49 bytes. So an entry with a small
value is a single bytes object: version, expiry, and the value as MessagePack. That takes 48 bytes less with any value,
the garbage collector need not look at it, and a reply to a get is joined from these bytes as they are. A larger value
would have to be copied at each read, for a small saving: its entry is the tuple.

A value that has left memory (`overflow`) leaves a packed entry that says where it is in the log.

Otherwise the same contents are always stored in the same form, so equal entries compare equal, and an entry's size
follows from its contents. (Redis keeps small strings with their headers likewise: `embstr`.
`experiments/memory/memory.py` compares layouts.)
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat
from operator import add, itemgetter
from struct import Struct
from typing import Any, Final, NamedTuple

from msgpack import ExtType

from zkv.core.node.storage.sizes import BYTES_HEAD, NUMBER_BYTES, size_of
from zkv.core.protocol import wire

MAX_PACKED_BYTES: Final = 256
"""Bytes of the longest value that is packed, as MessagePack."""
MAX_COPIED_BYTES: Final = 64 * 1024
"""Length of the longest value that defragmentation moves. A longer one shares few of its pages with free memory."""

Entry = tuple[int, Any, int]
"""(version, value, expiry) of an entry. A value of None marks a tombstone, an expiry of 0 means never."""
StoredEntry = bytes | Entry
"""An entry in its stored form."""

_HEAD: Final = Struct("<QQ")
_VALUE: Final = _HEAD.size
_NIL: Final = 0xC0
_NEVER: Final = bytes(8)

_SPILLED: Final = 0xC1
"""In place of a value: it is in the log, at the `Place` that follows. (MessagePack never uses this byte.)"""
_LOCATION: Final = Struct("<IIII")
SPILLED: Final = object()
"""What `opened` says of a value that is not in memory."""
SPILLED_ENTRY_BYTES: Final = BYTES_HEAD + _VALUE + 1 + _LOCATION.size

ABSENT: Final[StoredEntry] = _HEAD.pack(0, 0) + bytes((_NIL,))
"""The entry of a key that was never written."""

TUPLE_BYTES: Final = 64 + NUMBER_BYTES
"""Bytes of a tuple entry with its version, without its value."""

_version_part: Final = itemgetter(slice(8))
_numbers_part: Final = itemgetter(slice(_VALUE))
_value_part: Final = itemgetter(slice(_VALUE, None))


class WalLocation(NamedTuple):
    """Where a value is in the log."""

    segment: int
    begin: int
    length: int
    check: int
    """The lower half of its xxh3."""


def pack_entry(version: int, value: Any, expires_ms: int) -> StoredEntry:
    """Pack an entry for the store."""
    if is_large(value):
        return version, value, expires_ms
    packed = wire.pack(value)
    return _HEAD.pack(version, expires_ms) + packed if len(packed) <= MAX_PACKED_BYTES else (version, value, expires_ms)


def pack_entries(versions: Sequence[int], values: Sequence[Any], expiries: Iterable[int] | None) -> list[StoredEntry]:
    """Pack columns of entries. `expiries`: None if nothing expires. Loops in C if all values are small."""
    until = repeat(0) if expiries is None else expiries
    if values and not is_large(values[0]):
        packed = list(map(wire.reusable_packer(), values))
        if max(map(len, packed)) <= MAX_PACKED_BYTES:
            return list(map(add, map(_HEAD.pack, versions, until), packed))
    return list(map(pack_entry, versions, values, until))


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
    """Whether a value is certainly too long to be packed, so that this need not be tried."""
    if isinstance(value, ExtType):
        value = value.data
    return isinstance(value, bytes | str) and len(value) >= MAX_PACKED_BYTES


def unpack_entry(entry: StoredEntry) -> Entry:
    """Version, value and expiry of an entry."""
    if isinstance(entry, tuple):
        return entry
    version, expires_ms = _HEAD.unpack_from(entry)
    return version, SPILLED if entry[_VALUE] == _SPILLED else wire.unpack(entry[_VALUE:]), expires_ms


def spilled_entry(version: int, expires_ms: int, location: WalLocation) -> bytes:
    """The entry of a value that is not in memory."""
    return _HEAD.pack(version, expires_ms) + bytes((_SPILLED,)) + _LOCATION.pack(*location)


def location_of(entry: StoredEntry) -> WalLocation | None:
    """Where the value of an entry is; None: in memory."""
    if isinstance(entry, tuple) or entry[_VALUE] != _SPILLED:
        return None
    return WalLocation(*_LOCATION.unpack_from(entry, _VALUE + 1))


def spilled_length(entry: StoredEntry) -> int:
    """The length of a value that is not in memory; 0 if it is."""
    location = location_of(entry)
    return 0 if location is None else location.length


def columns_of(entries: Sequence[StoredEntry]) -> tuple[Sequence[int], Sequence[Any], Sequence[int]]:
    """Versions, values and expiries of entries."""
    try:
        numbers = wire.unpack_u64(b"".join(map(_numbers_part, entries)))
    except TypeError:  # some entry is a tuple
        rows = list(map(unpack_entry, entries))
        return [row[0] for row in rows], [row[1] for row in rows], [row[2] for row in rows]
    return numbers[::2], wire.unpack(packed_values(entries)), numbers[1::2]


def versions_of(entries: Sequence[StoredEntry]) -> list[int]:
    """The versions of entries."""
    try:
        return wire.unpack_u64(b"".join(map(_version_part, entries)))
    except TypeError:  # some entry is a tuple
        return list(map(version_of, entries))


def packed_values(entries: Sequence[StoredEntry]) -> bytes:
    """The values of entries as a MessagePack array, as a reply contains them."""
    try:
        return wire.pack_array(map(_value_part, entries), len(entries))
    except TypeError:  # some entry is a tuple
        pieces = [entry[_VALUE:] if isinstance(entry, bytes) else wire.pack(entry[1]) for entry in entries]
        return wire.pack_array(pieces, len(pieces))


def split_entry(entry: bytes) -> tuple[bytes, bytes]:
    """The version of a packed entry, as a column of one number, and its value as MessagePack."""
    return entry[:8], entry[_VALUE:]


def version_of(entry: StoredEntry) -> int:
    """The version of an entry."""
    return entry[0] if isinstance(entry, tuple) else int.from_bytes(entry[:8], "little")


def expires_ms_of(entry: StoredEntry) -> int:
    """The expiry of an entry in cluster time; 0: never."""
    if isinstance(entry, tuple):
        return entry[2]
    until = entry[8:_VALUE]
    return 0 if until == _NEVER else int.from_bytes(until, "little")


def is_tombstone(entry: StoredEntry) -> bool:
    """Whether an entry says that its key does not exist."""
    return entry[1] is None if isinstance(entry, tuple) else entry[_VALUE] == _NIL


def is_live(entry: StoredEntry | None, cluster_ms: int) -> bool:
    """Whether a key exists. An expired entry counts as deleted, because the primary will delete it in a moment."""
    return entry is not None and not is_tombstone(entry) and not 0 < expires_ms_of(entry) <= cluster_ms


def size_of_stored(entry: StoredEntry) -> int:
    """Bytes of an entry, without its key and its slot in the table (`sizes`)."""
    if isinstance(entry, bytes):
        return BYTES_HEAD + len(entry)
    return TUPLE_BYTES + size_of(entry[1]) + (NUMBER_BYTES if entry[2] else 0)


def size_of_all_stored(entries: Sequence[StoredEntry]) -> int:
    """Bytes of entries."""
    if set(map(type, entries)) <= {bytes}:
        return BYTES_HEAD * len(entries) + sum(map(len, entries))
    return sum(map(size_of_stored, entries))
