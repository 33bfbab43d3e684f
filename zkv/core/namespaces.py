"""Define the stored form of a key in a namespace: MARKER, the name, a colon, and the key. This format never changes.

A bytes key has the same prefix, as bytes. Two invariants keep applications apart:

1. A stored key belongs to at most one namespace. A name has no colon, so no prefix begins with another, and clients
   refuse keys that begin with MARKER.
2. A scan or a watch selects keys of a namespace only if its own prefix begins with MARKER (`hidden_from`). The one
   exception is the scan of a dump, which reads every key, or all that belong to the namespace that its prefix names.

The namespace with the empty name holds tuple keys and internal keys (`zkv.core.keys`). Only a tuple prefix selects the
former, and nothing selects the latter. A tuple key has the prefix of its namespace before its partition, and the two
invariants hold for partitions, except that the bare `keys.TUPLE_PREFIX` selects the tuple keys of all namespaces.

A name that begins with text in braces, its *tag*, names a *one-shard namespace*: only the tag of its keys is hashed
(`zkv.core.shardmap.shard_of`).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from zkv.core import keys

MARKER: Final = "\0zkv:ns:"
"""ASCII, so that keys stay compact in memory. No command line can contain its NUL, and a random binary key begins with
these eight bytes with a probability of 2**-64."""
MARKER_BYTES: Final = MARKER.encode()
TAGGED: Final = MARKER + "{"
"""The beginning of every key in a one-shard namespace, and of the partition of every tuple key in one."""
TAGGED_BYTES: Final = TAGGED.encode()
_NAMESPACED_TUPLES: Final = tuple(keys.with_partition_prefix(start, MARKER_BYTES) for start in keys.PARTITION_TYPES)
_TAGGED_STARTS: Final = (TAGGED_BYTES, *(start + b"{" for start in _NAMESPACED_TUPLES))

Key = str | bytes


def prefix_of(namespace: str) -> str:
    """Return the stored prefix of a namespace whose name has been checked."""
    return f"{MARKER}{namespace}:"


def is_one_shard(namespace: str | None) -> bool:
    """Return whether all keys of a namespace are in one shard, because its name begins with a tag."""
    return namespace is not None and namespace.startswith("{")


def is_tagged(stored: Key) -> bool:
    """Return whether a stored key or prefix is in a one-shard namespace."""
    return stored.startswith(TAGGED) if isinstance(stored, str) else stored.startswith(_TAGGED_STARTS)


def any_tagged(stored: Sequence[Any]) -> bool:
    """Return whether a column has a key of a one-shard namespace. For most columns this is one pass in C."""
    with suppress(TypeError):  # str and bytes keys are mixed
        if stored:
            if type(stored[0]) is str:
                has_brace = "{" in "".join(stored)
            else:
                has_brace = ord("{") in b"".join(stored)
            if not has_brace:
                return False
    return any(map(is_tagged, stored))


def is_reserved(key: Key) -> bool:
    """Return whether a key or a prefix begins with the marker."""
    return key.startswith(MARKER) if isinstance(key, str) else key.startswith(MARKER_BYTES)


def split(stored: Key) -> tuple[str | None, Key]:
    """Return the namespace of a stored key or prefix (None if it has none), and the rest of it.

    The rest of a tuple key is the packed tuple without the namespace.
    """
    if not is_reserved(stored):
        return None, stored
    if isinstance(stored, bytes) and stored.startswith(keys.PREFIX):
        if not stored.startswith(_NAMESPACED_TUPLES):
            return None, stored
        name = stored[len(_NAMESPACED_TUPLES[0]) :].partition(b":")[0].decode("latin-1")
        return name, keys.without_partition_prefix(stored, prefix_of(name).encode())
    text = stored if isinstance(stored, str) else stored.decode("latin-1")
    end = text.find(":", len(MARKER))
    return (None, stored) if end < 0 else (text[len(MARKER) : end], stored[end + 1 :])


def owner_of(stored: Key) -> str | None:
    """Return the namespace of a stored key, "" if it has none, or None if no application can have written it.

    If the result is not None for the `keys.partition_prefix` of a tuple key, all keys with that prefix have the same.
    """
    if isinstance(stored, str):  # without `split`, because a node may need this for each write
        if not stored.startswith(MARKER):
            return ""
        end = stored.find(":", len(MARKER))
        return stored[len(MARKER) : end] if end > len(MARKER) else None
    if not is_reserved(stored):
        return ""
    if stored.startswith(keys.TUPLE_PREFIX):
        if not stored.startswith(_NAMESPACED_TUPLES):
            return None if any(start.startswith(stored) for start in _NAMESPACED_TUPLES) else ""
        if b":" not in stored[len(_NAMESPACED_TUPLES[0]) :]:
            return None  # the name is incomplete, so it is also the beginning of other names
    return split(stored)[0] or None


def common_owner(stored: Sequence[Any]) -> str | None:
    """Return the `owner_of` all these keys if the least and the greatest prove that it is the same, or else None."""
    try:
        least = min(stored)
        greatest = max(stored)
    except TypeError:  # there are both str and bytes keys
        return None
    above_marker = "\1" if isinstance(least, str) else b"\1"
    if least >= above_marker:  # so no key begins with the marker
        return ""
    colon = ":" if isinstance(least, str) else b":"
    start = least[: least.find(colon, len(keys.PREFIX)) + 1]
    if not greatest.startswith(start):
        return None
    return owner_of(start) or None


def tuples_by_namespace(stored: Sequence[Key]) -> dict[bytes, list[int]]:
    """Return the positions of the tuple keys in a column by their namespace, which is b"" if they have none."""
    found: dict[bytes, list[int]] = {}
    start = len(_NAMESPACED_TUPLES[0])
    for row, key in enumerate(stored):
        if isinstance(key, bytes) and key.startswith(keys.TUPLE_PREFIX):
            namespace = key[start : key.find(b":", start)] if key.startswith(_NAMESPACED_TUPLES) else b""
            found.setdefault(namespace, []).append(row)
    return found


def owner_of_prefix(prefix: Key) -> str | None:
    """Return the `owner_of` all keys that a scan or watch of `prefix` selects, or None if they may have several."""
    return "" if prefix in keys.PARTITION_TYPES or prefix == prefix_of("") else owner_of(prefix)


class QualifiedKey(bytes):
    """A tuple key in stored form, to which a client does not add its own namespace.

    With it, a transaction of a gateway writes to a second namespace. Nodes check the user's grants for each key.
    """


class ConfinedPrefix(bytes):
    """A prefix that spans namespaces, of whose keys a node must show only those in some (SAFETY 56)."""

    namespaces: frozenset[str]

    @classmethod
    def of(cls, prefix: bytes, namespaces: frozenset[str]) -> ConfinedPrefix:
        """Return `prefix`, confined to `namespaces`."""
        confined = cls(prefix)
        confined.namespaces = namespaces
        return confined


def identity_of(prefix: Key) -> tuple[Key, frozenset[str] | None]:
    """Return a value that two prefixes share if they are equal, and confined to the same namespaces if at all."""
    return prefix, getattr(prefix, "namespaces", None)


def is_same_prefix(prefix: Key, other: Key) -> bool:
    """Return whether two prefixes select the same keys."""
    return identity_of(prefix) == identity_of(other)


def is_shown(prefix: Key, stored: Key) -> bool:
    """Return False if `prefix` is confined to other namespaces than that of the key."""
    return not isinstance(prefix, ConfinedPrefix) or owner_of(stored) in prefix.namespaces


def hidden_from(prefix: Key) -> tuple[Any, ...]:
    """Return the argument for `startswith` that matches the keys which begin with `prefix` but must be left out."""
    if isinstance(prefix, str):
        return (MARKER,) if len(prefix) < len(MARKER) and MARKER.startswith(prefix) else ()
    if len(prefix) < len(MARKER_BYTES) and MARKER_BYTES.startswith(prefix):
        return (MARKER_BYTES,)
    if prefix in keys.PARTITION_TYPES:
        return _NAMESPACED_TUPLES
    return (keys.PREFIX,) if keys.PREFIX.startswith(prefix) or keys.is_internal(prefix) else ()
