"""Define the stored form of a key in a namespace: MARKER, the name, a colon, and the key. This format never changes.

A bytes key has the same prefix, as bytes. Two invariants keep applications apart:

1. A stored key belongs to at most one namespace. A name has no colon, so no prefix begins with another, and clients
   refuse keys that begin with MARKER.
2. A scan or a watch selects keys of a namespace only if its own prefix begins with MARKER (`hidden_from`). The one
   exception is the frozen scan with an empty prefix, which a dump uses to read every key.
"""

from __future__ import annotations

from typing import Any, Final

MARKER: Final = "\0zkv:ns:"
"""ASCII, so that keys stay compact in memory. No command line can contain its NUL, and a random binary key begins with
these eight bytes with a probability of 2**-64."""
MARKER_BYTES: Final = MARKER.encode()

Key = str | bytes


def prefix_of(namespace: str) -> str:
    """Return the stored prefix of a namespace whose name has been checked."""
    return f"{MARKER}{namespace}:"


def is_reserved(key: Key) -> bool:
    """Return whether a key or a prefix begins with the marker."""
    return key.startswith(MARKER) if isinstance(key, str) else key.startswith(MARKER_BYTES)


def split(stored: Key) -> tuple[str | None, Key]:
    """Return the namespace of a stored key or prefix (None if it has none), and the rest of it."""
    if not is_reserved(stored):
        return None, stored
    text = stored if isinstance(stored, str) else stored.decode("latin-1")
    end = text.find(":", len(MARKER))
    return (None, stored) if end < 0 else (text[len(MARKER) : end], stored[end + 1 :])


def hidden_from(prefix: Key) -> tuple[Any, ...]:
    """Return the argument for `startswith` that matches the keys which begin with `prefix` but must be left out."""
    marker: Any = MARKER if isinstance(prefix, str) else MARKER_BYTES
    return (marker,) if len(prefix) < len(marker) and marker.startswith(prefix) else ()
