"""Say which keys a user may read and write."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final

from zkv.core.namespaces import common_owner, owner_of, prefix_of
from zkv.core.protocol.access import Forbidden
from zkv.core.users import UNNAMED, User, describe_namespace

TAG_BYTES: Final = 8
CACHED_CLIENTS: Final = 1024
MANY_KEYS: Final = 8
"""Fewer keys are checked faster one by one."""
FEW_NAMESPACES: Final = 32
"""A key is compared with the prefixes of this many namespaces faster than its own namespace is looked up."""
SHOWN_CHARS: Final = 65
"""A refusal shows this much of a namespace. That is more than a valid name has, but a forged key can have any."""


class Denied(Forbidden):
    """A client lacks the right to make a request. Unlike other forbidden frames, this leaves its connection open."""


class LockDenied(Denied):
    """A step that only reads may not take its locks. A client expects that, and then reads without locks."""


class Rights:
    """The rights of one user, in the form in which requests are compared with them."""

    __slots__ = ("_client_ids", "_prefixes", "name", "readable", "tag", "writable")

    def __init__(self, user: User) -> None:
        self.name = user.name
        self.tag = user.id.to_bytes(TAG_BYTES)
        """Differs from that of any other user, past or present."""
        self.readable = frozenset(user.grants)
        self.writable = frozenset(namespace for namespace, writes in user.grants.items() if writes)
        self._prefixes = [
            tuple(map(prefix_of, names - {UNNAMED})) if len(names) <= FEW_NAMESPACES else ()
            for names in (self.readable, self.writable)
        ]
        """The prefixes of the readable and of the writable namespaces, so that `writes` is the index."""
        self._client_ids: dict[int, int] = {}

    def covers(self, key: str | bytes, writes: bool) -> bool:
        """Return whether the user may read a stored key, or write it if `writes`."""
        if type(key) is str and key.startswith(self._prefixes[writes]):
            return True
        return owner_of(key) in (self.writable if writes else self.readable)

    def check_keys(self, keys: Sequence[Any], writes: bool) -> None:
        """Raise `Denied` unless `covers` holds for all keys."""
        if len(keys) >= MANY_KEYS and common_owner(keys) in (self.writable if writes else self.readable):
            return
        for key in keys:
            if not self.covers(key, writes):
                self.check_namespace(owner_of(key), writes)

    def check_namespace(self, namespace: str | None, writes: bool) -> None:
        """Raise `Denied` unless the user has the right to a namespace. None stands for keys of several."""
        if namespace is None:
            raise Denied(f"the user {self.name} may not use keys of all namespaces at once: name one namespace")
        if namespace not in (self.writable if writes else self.readable):
            shown = describe_namespace(namespace[:SHOWN_CHARS])
            raise Denied(f"the user {self.name} may not {'write' if writes else 'read'} {shown}")

    def check_writer(self) -> None:
        """Raise `Denied` if the user may write nothing."""
        if not self.writable:
            readable = min(self.readable, default=None)
            where = "" if readable is None else f" in {describe_namespace(readable)}"
            raise Denied(
                f"the user {self.name} may not take the locks of a transaction{where}, because it cannot write"
            )

    def client_id(self, claimed: int) -> int:
        """Return `client_id_of` for this user, from a cache."""
        own = self._client_ids.get(claimed)
        if own is None:
            if len(self._client_ids) >= CACHED_CLIENTS:
                self._client_ids.clear()
            own = self._client_ids[claimed] = client_id_of(int.from_bytes(self.tag), claimed)
        return own


def client_id_of(user: int, claimed: int) -> int:
    """Return the id under which the nodes know the client of a user that calls itself `claimed`.

    The hash cannot be inverted, so no user can choose an id that leads to the session or the waits of another.
    """
    digest = blake2b(user.to_bytes(8) + claimed.to_bytes(8), digest_size=8).digest()
    return 2**32 + int.from_bytes(digest) % (2**63 - 2**32)
