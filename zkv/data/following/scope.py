"""Says which keys are followed, and converts between their *names* in Redis and their stored keys in the cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from zkv.client.internal.keys import stored_key
from zkv.core.key_names import KeyName
from zkv.core.keys import is_tuple
from zkv.core.namespaces import Key, is_reserved, split

OWN_PREFIX: Final = "zkv:"
"""Begins the keys of zkv's queues, locks and caches, which a follower neither writes nor deletes."""


class Scope(NamedTuple):
    """The options of an import that select and rename keys."""

    namespace: str | None = None
    prefix: str = ""
    binary: bool = False
    pattern: str | None = None
    matches: Callable[[bytes], bool] = lambda _: True
    """Tells whether Redis's SCAN would return a name for `pattern`."""

    def key_of(self, name: bytes) -> Key:
        """Return the key of a name within the namespace."""
        return self.prefix.encode() + name if self.binary else self._prefixed(name)

    def stored_key_of(self, name: bytes) -> Key:
        """Return the stored key of a name that is not reserved."""
        return stored_key(self.namespace, self.key_of(name))

    def is_reserved(self, name: bytes) -> bool:
        """Return whether the key of a name would be one of zkv's own."""
        key = self.key_of(name)
        return is_reserved(key) or (isinstance(key, str) and key.startswith(OWN_PREFIX))

    def name_of(self, stored: Key) -> bytes | None:
        """Return the name whose copy a stored key would be, or None if there is no such name among those followed."""
        if is_tuple(stored):
            return None
        name = as_bytes(split(stored)[1]).removeprefix(self.prefix.encode())
        if self.is_reserved(name) or not self.matches(name):
            return None
        return name if self.stored_key_of(name) == stored else None

    def _prefixed(self, name: bytes) -> Key:
        key = _as_text(name)
        return self.prefix + key if isinstance(key, str) else self.prefix.encode() + key


def as_bytes(key: Key) -> bytes:
    """Return a key as Redis would name it."""
    return key.encode() if isinstance(key, str) else key


def describe(name: bytes) -> str:
    """Return a name for a message."""
    return KeyName(None, _as_text(name)).describe()


def _as_text(name: bytes) -> Key:
    with suppress(UnicodeDecodeError):
        return name.decode()
    return name
