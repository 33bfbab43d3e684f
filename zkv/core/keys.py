"""Define the stored form of tuple keys and internal keys. These formats never change.

Both are bytes keys that begin with `PREFIX`. It lies in the range that `zkv.core.namespaces` reserves, so they equal no
key of an application, and a scan or watch of plain keys never selects them. Replication, the WAL and dumps treat them
like any other key.

A tuple is encoded so that the order of the bytes is the order of the tuples, as in FoundationDB's tuple layer. Each
element is a type code followed by its contents:

- `bytes` and `str` (as UTF-8): the data with each 00 written as 00 FF, and then 00 00. The encoding of a tuple is
  therefore a prefix of another only if the tuple is.
- `int` and `float`: the nearest double in 8 bytes that sort numerically, and the difference from it in 2 bytes. Numbers
  are thus ordered together, and 1 and 1.0 are the same element, as in a dict.

The first element is the *partition*. It alone determines the shard, which is that of the equal plain key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import groupby, repeat
from numbers import Integral
from operator import itemgetter
from struct import Struct, error
from typing import Any, Final

Element = str | bytes | int | float
TupleKey = tuple[Element, ...]

PREFIX: Final = b"\0zkv:ns::"
"""The stored prefix of the namespace with the empty name, which no client can open."""
TUPLE_PREFIX: Final = PREFIX + b"t"
INTERNAL_PREFIX: Final = PREFIX + b"x"
MEMBER_PREFIX: Final = PREFIX + b"m"
INTERNAL_PREFIXES: Final = (INTERNAL_PREFIX, MEMBER_PREFIX)
"""Of the keys of transactions, and of the members of collections. Both continue with the number of their shard."""
EPHEMERAL_LIST: Final = PREFIX + b"e"
"""No key begins with this. A frozen scan of it lists the ephemeral keys of a shard."""
PARTITION_TYPES: Final = (TUPLE_PREFIX + b"\2", TUPLE_PREFIX + b"\1")
"""The prefixes of the tuple keys whose partition is a str, and of those whose partition is bytes."""
MAX_ELEMENTS: Final = 32
TRANSACTION_ID_BYTES: Final = 64
"""Maximum length of the transaction id in an internal key."""
END: Final = b"\xff"
"""Appended to an encoded tuple, this gives a bound above all tuples that begin with it."""

_BYTES: Final = 1
_TEXT: Final = 2
_NUMBER: Final = 3
_PACKED_NUMBER: Final = bytes((_NUMBER,))
_TERMINATOR: Final = b"\0\0"
_BETWEEN_TEXTS: Final = _TERMINATOR.decode() + chr(_TEXT)
_PARTITION_AT: Final = len(TUPLE_PREFIX) + 1
_DOUBLE: Final = Struct(">d")
_ORDERED: Final = Struct(">QH")
_SIGN: Final = 2**63
_ALL_BITS: Final = 2**64 - 1
_NO_DIFFERENCE: Final = 2**15
_SHARD_BYTES: Final = 2
_GENERATION_BYTES: Final = 8
_ANCHOR_BYTES: Final = len(MEMBER_PREFIX) + _SHARD_BYTES + _GENERATION_BYTES
_JOINED_KEYS: Final = 128
NUMBER_BYTES: Final = 1 + _ORDERED.size
"""Length of a packed number."""


def pack_tuple(key: TupleKey) -> bytes:
    """Return the stored form of a tuple key. Raises ValueError, with the reason, if the tuple is not a valid key."""
    if not key or not isinstance(key[0], (str, bytes)):
        raise ValueError("its first element, the partition, must be str or bytes")
    if len(key) > MAX_ELEMENTS:
        raise ValueError(f"it has {len(key)} elements, but the limit is {MAX_ELEMENTS}")
    return TUPLE_PREFIX + pack_elements(key)


def pack_elements(elements: Iterable[Element]) -> bytes:
    """Return the encoding of elements, which may be appended to that of a tuple. Raises ValueError."""
    return b"".join(map(pack_element, elements))


def pack_element(element: object) -> bytes:
    """Return the encoding of one element. Raises ValueError."""
    if isinstance(element, str):
        return b"%c%b\0\0" % (_TEXT, str.encode(element).replace(b"\0", b"\0\xff"))
    if type(element) is int and -_SIGN <= element <= _ALL_BITS:
        return pack_number(element)
    if isinstance(element, bytes):
        return b"%c%b\0\0" % (_BYTES, _escaped(element))
    if type(element) not in (int, float, bool) and isinstance(element, Integral):
        element = int(element)  # such as a numpy integer
    if isinstance(element, bool) or not isinstance(element, int | float):
        raise ValueError(f"an element must be str, bytes, int or float, not {type(element).__name__}")
    if element != element:
        raise ValueError("NaN cannot be ordered")
    if isinstance(element, int) and not -_SIGN <= element <= _ALL_BITS:
        raise ValueError("an int must fit into 64 bits")
    return pack_number(element)


def pack_number(element: float) -> bytes:
    """Return the encoding of an int of up to 64 bits, or of a float other than NaN."""
    nearest = float(element) + 0.0  # the addition turns -0.0 into 0.0
    bits = int.from_bytes(_DOUBLE.pack(nearest))
    difference = element - int(nearest) if isinstance(element, int) else 0
    # Doubles sort as integers once a negative one has all its bits inverted, and a positive one its sign.
    inverted = _ALL_BITS if bits & _SIGN else _SIGN
    return _PACKED_NUMBER + _ORDERED.pack(bits ^ inverted, _NO_DIFFERENCE + difference)


def _escaped(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff")


def unpack_tuple(stored: bytes) -> TupleKey:
    """Return the tuple of a stored key. Whole numbers of up to 64 bits become ints. Raises ValueError."""
    return unpack_elements(stored, len(TUPLE_PREFIX))


def unpack_elements(stored: bytes, at: int = 0) -> TupleKey:
    """Return the packed elements that begin at the offset `at`. Raises ValueError."""
    elements: list[Element] = []
    while at < len(stored):
        code = stored[at]
        if code == _NUMBER:
            elements.append(_unpack_number(stored, at + 1))
            at += NUMBER_BYTES
        elif code in (_BYTES, _TEXT):
            end = stored.index(_TERMINATOR, at)
            data = stored[at + 1 : end].replace(b"\0\xff", b"\0")
            elements.append(data.decode() if code == _TEXT else data)
            at = end + len(_TERMINATOR)
        else:
            raise ValueError(f"invalid tuple key: unknown type code {code}")
    return tuple(elements)


def unpack_element(packed: bytes) -> Element:
    """Return the only element that `packed` encodes. This is faster than `unpack_elements`."""
    if packed[0] == _TEXT:
        return packed[1 : -len(_TERMINATOR)].replace(b"\0\xff", b"\0").decode()
    if packed[0] == _NUMBER:
        return _unpack_number(packed, 1)
    return unpack_elements(packed)[0]


def unpack_column(packed: Sequence[bytes]) -> list[Any]:
    """Return the element in each of some encodings, each of which has exactly one. Raises ValueError."""
    joined = b"".join(packed)
    # Without escaped NULs, a column of str has NULs only in its terminators, so it can be decoded at once.
    if joined and min(packed)[0] == max(packed)[0] == _TEXT and b"\0\xff" not in joined:
        return joined[1 : -len(_TERMINATOR)].decode().split(_BETWEEN_TEXTS)
    return list(map(unpack_element, packed))


def unpack_numbers(packed: Iterable[bytes]) -> list[int | float]:
    """Return the number with which each of some encodings begins. Raises ValueError."""
    return list(map(_unpack_number, packed, repeat(1)))


def _unpack_number(stored: bytes, at: int) -> int | float:
    try:
        bits, difference = _ORDERED.unpack_from(stored, at)
    except error:
        raise ValueError("invalid tuple key: a number is truncated") from None
    inverted = _SIGN if bits & _SIGN else _ALL_BITS  # see `pack_number`
    nearest: float = _DOUBLE.unpack((bits ^ inverted).to_bytes(8))[0]
    if nearest.is_integer():
        whole = int(nearest) + difference - _NO_DIFFERENCE
        if -_SIGN <= whole <= _ALL_BITS:
            return int(whole)
    return nearest


def is_tuple(key: Any) -> bool:
    """Return whether `key` is the stored form of a tuple key, or a bound or prefix of such keys."""
    return type(key) is bytes and key.startswith(TUPLE_PREFIX)


def is_internal(key: Any) -> bool:
    """Return whether `key` is an internal key, which clients can neither read nor write."""
    return type(key) is bytes and key.startswith(INTERNAL_PREFIXES)


def is_member(key: Any) -> bool:
    """Return whether `key` is the internal key of a member of a collection."""
    return type(key) is bytes and key.startswith(MEMBER_PREFIX)


def any_special(keys: Sequence[Any]) -> bool:
    """Return whether a column has a tuple key or an internal key. For most columns this is one pass in C."""
    try:
        lowest = min(keys, default="")
        # Keys in a namespace, and some of many random keys, begin with a NUL too.
        if isinstance(lowest, str) or lowest[:1] > b"\0" or PREFIX not in b"".join(keys):
            return False
    except TypeError:
        pass  # str and bytes keys are mixed
    return any(type(key) is bytes and key.startswith(PREFIX) for key in keys)


def are_plain(keys: Sequence[Any], limit_bytes: int, markers: Sequence[bytes] = (PREFIX,)) -> bool:
    """Return True if the keys, all str or all bytes, certainly have at most `limit_bytes` and lack the `markers`.

    False means that each key must be examined. Joining the keys is three times as fast as two passes over them.
    """
    try:
        for start in range(0, len(keys), _JOINED_KEYS):
            some = keys[start : start + _JOINED_KEYS]
            joined = "".join(some).encode() if type(some[0]) is str else b"".join(some)
            if len(joined) > limit_bytes and 4 * max(map(len, some)) > limit_bytes:  # UTF-8 has up to 4 bytes for each
                return False
            for marker in markers:
                if marker[0] in joined and marker[-1] in joined and marker in joined:  # one byte is found much faster
                    return False
    except (TypeError, UnicodeEncodeError):
        return False
    return True


def partition_prefix(stored: bytes) -> bytes:
    """Return the leading part of a stored tuple key that all keys of its partition share."""
    end = stored.find(_TERMINATOR, _PARTITION_AT)
    return stored if end < 0 else stored[: end + len(_TERMINATOR)]


def has_whole_partition(prefix: bytes) -> bool:
    """Return whether a prefix of stored tuple keys includes all of their partition."""
    return prefix.find(_TERMINATOR, _PARTITION_AT) >= 0


def partitions_starting_with(start: str | bytes) -> bytes:
    """Return the prefix of the stored tuple keys whose partition has the type of `start` and begins with it."""
    return pack_tuple((start,))[: -len(_TERMINATOR)]


def partition_bytes(stored: bytes) -> bytes:
    """Return the partition of a stored tuple key as the bytes that are hashed."""
    return partition_prefix(stored)[_PARTITION_AT : -len(_TERMINATOR)].replace(b"\0\xff", b"\0")


def with_partition_prefix(stored: bytes, prefix: bytes) -> bytes:
    """Return a stored tuple key with `prefix` put before its partition."""
    return stored[:_PARTITION_AT] + _escaped(prefix) + stored[_PARTITION_AT:]


def without_partition_prefix(stored: bytes, prefix: bytes) -> bytes:
    """Return a stored tuple key whose partition begins with `prefix`, without that prefix."""
    return stored[:_PARTITION_AT] + stored[_PARTITION_AT + len(_escaped(prefix)) :]


def internal_key(shard: int, transaction: bytes = b"") -> bytes:
    """Return the key of a transaction's record or intent in `shard`. Without a transaction, it only names the shard."""
    return INTERNAL_PREFIX + shard.to_bytes(_SHARD_BYTES) + transaction


@cache
def mark_key(shard: int) -> bytes:
    """Return the internal key whose version tells a dump whether a transaction has entered `shard` (SAFETY 49)."""
    return internal_key(shard, b"mark")


@cache
def ended_streams_key(shard: int) -> bytes:
    """Return the internal key under which `shard` remembers the streams that no longer exist (SAFETY 54)."""
    return internal_key(shard, b"ended")


def moved_to(shard: int, key: bytes) -> bytes:
    """Return the internal key that has the same name as `key`, in `shard`."""
    return internal_key(shard, split_internal(key)[1])


def split_internal(key: bytes) -> tuple[int, bytes]:
    """Return the shard and the transaction id of an internal key."""
    end = len(INTERNAL_PREFIX) + _SHARD_BYTES
    return int.from_bytes(key[len(INTERNAL_PREFIX) : end]), key[end:]


def member_prefix(shard: int, generation: int) -> bytes:
    """Return the prefix of the keys of a collection's members. The prefix itself is the key of their *anchor*."""
    return MEMBER_PREFIX + shard.to_bytes(_SHARD_BYTES) + generation.to_bytes(_GENERATION_BYTES)


def split_member(key: bytes) -> tuple[int, bytes]:
    """Return the generation of a member, and the rest of its key, which is empty for an anchor."""
    return int.from_bytes(key[_ANCHOR_BYTES - _GENERATION_BYTES : _ANCHOR_BYTES]), key[_ANCHOR_BYTES:]


def are_members(keys: Sequence[Any]) -> bool:
    """Return whether `is_member` holds for a whole column."""
    try:
        return is_member(min(keys, default="")) and is_member(max(keys))
    except TypeError:  # str and bytes keys are mixed
        return False


def by_generation(members: Iterable[bytes]) -> Iterator[tuple[bytes, Iterator[bytes]]]:
    """Group adjacent members by their anchor."""
    return groupby(members, itemgetter(slice(_ANCHOR_BYTES)))


def is_anchor(key: bytes) -> bool:
    """Return whether the key of a member is that of an anchor."""
    return len(key) == _ANCHOR_BYTES


def anchor_of(member: bytes) -> bytes:
    """Return the key of the anchor of a member's generation."""
    return member[:_ANCHOR_BYTES]
