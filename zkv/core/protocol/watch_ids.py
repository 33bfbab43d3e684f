"""Define the id of a watch, and the name of the pin that keeps its events (SAFETY 55).

A pin is normally named by its prefix. No prefix selects just the tuple keys of one namespace, so an id may carry a hash
of its namespace. A watch of all tuple keys then has a pin that keeps only those of the namespaces with that hash.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from zkv.core.keys import TUPLE_PREFIX
from zkv.core.namespaces import Key

RANDOM_BITS: Final = 38
_HASHES: Final = 2**24
"""The random bits follow a hash below this number. The bit before the hash says that there is one."""
NAMESPACE_PIN: Final = TUPLE_PREFIX + b"\xff"
"""The beginning of the names of such pins. No key has it."""


def _mark_of(namespace: bytes) -> int:
    return _HASHES | crc32(namespace) % _HASHES


def watch_id(namespace: str | None, random_bits: int) -> int:
    """Return the id of a watch in a namespace."""
    return _mark_of((namespace or "").encode()) << RANDOM_BITS | random_bits


def pin_name(prefix: Key, watch: int) -> Key:
    """Return the name of the pin of a watch."""
    mark = watch >> RANDOM_BITS
    has_namespace_hash = mark & _HASHES
    if prefix == TUPLE_PREFIX and has_namespace_hash:
        return NAMESPACE_PIN + mark.to_bytes(4)
    return prefix


def namespace_pin_name(namespace: bytes) -> bytes:
    """Return the name of the pin that keeps the tuple keys of a namespace."""
    return NAMESPACE_PIN + _mark_of(namespace).to_bytes(4)


def is_namespace_pin(name: Key) -> bool:
    """Return whether a pin has such a name, and not that of its prefix."""
    return isinstance(name, bytes) and name.startswith(NAMESPACE_PIN)
