"""Define the table of users, which the manager and every node keep (SAFETY 57).

The manager makes the changes, but it may have lost its state, or a node may have missed some. Two copies are therefore
never ranked, but merged: a removal wins over every other change of that user, and otherwise the later change wins. If
two managers have added the same name, the user that was added later replaces the other, even if it has been removed.

The packed form is stored, by the manager and by the nodes:

    [2, [[name, id, version, added, grants], …], [[name, id, version, added], …], [shared secrets are on, version]]

The fields are the format, the users, the removals and one setting. The grants are `[[namespace, may write], …]`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from heapq import nlargest
from typing import Any, Final, NamedTuple

import xxhash

from zkv.core.locations import NAME, NAMESPACE
from zkv.core.namespaces import is_one_shard
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import SHARED, UNIDENTIFIED
from zkv.migrations import old_formats

FORMAT: Final = 2
UNNAMED: Final = ""
"""In grants, the namespace of the keys that have none."""
MAX_USERS: Final = 4096
MAX_GRANTS: Final = 4096
"""For each user. `wire.unpack_foreign` limits the length of a list."""
MAX_TABLE_BYTES: Final = 512 * 1024
"""The limit on `UserTable.users_bytes`. With the removals, the table must still fit into one request to etcd."""
REMEMBERED_REMOVALS: Final = 4096
"""The number of removals that a table records. See `UserTable.has_forgotten` for a copy that has missed more."""
ID_LIMIT: Final = 2**63 - 1
UNDECIDED: Final = -1
"""Stands for the digest while a manager may not know all changes yet."""
SETTING: Final = "users"
"""The entry with the digest in the settings of a WELCOME. It is absent if that is 0."""


class NewerFormat(wire.Malformed):
    """A table was packed by a later release."""


class User(NamedTuple):
    """One application's access."""

    name: str
    id: int
    """Random, and the salt of the user's key. A name that is added again gets another."""
    version: int
    """The version of the table in which the user was last changed."""
    grants: Mapping[str, bool]
    """For each namespace that the user may read, whether it may also write."""
    added: int = 0
    """The version of the table in which the user was added."""


class Removal(NamedTuple):
    """The record of a removed user. The fields are those of `User`, and `version` is that of the removal."""

    name: str
    id: int
    version: int
    added: int


@dataclass(frozen=True)
class UserTable:
    """The users of a cluster. A table is never modified."""

    users: Mapping[str, User] = field(default_factory=dict)
    """By name."""
    removed: Mapping[int, Removal] = field(default_factory=dict)
    """By id."""
    shared_secrets: bool = True
    """Whether the client secrets that belong to no user are accepted."""
    shared_version: int = 0

    @cached_property
    def version(self) -> int:
        """The version of the last change, or 0 if there has been none."""
        changes: list[User | Removal] = [*self.users.values(), *self.removed.values()]
        return max([self.shared_version, *(change.version for change in changes)])

    @property
    def has_several(self) -> bool:
        """Whether there are several users, so that each is limited to its share of a pool (`zkv.core.shares`)."""
        return len(self.users) > 1

    @cached_property
    def packed(self) -> bytes:
        """The stored form. Equal tables have the same."""
        return self._pack(FORMAT)

    def _pack(self, first: int) -> bytes:
        setting = self.shared_secrets, self.shared_version
        return wire.pack((first, self._rows, sorted(self.removed.values()), setting))

    @cached_property
    def _rows(self) -> list[tuple[Any, ...]]:
        return [(*user[:3], user.added, sorted(user.grants.items())) for _, user in sorted(self.users.items())]

    @property
    def users_bytes(self) -> int:
        """The size of the users in `packed`. It excludes the removals, of which an operator cannot get rid."""
        return len(wire.pack(self._rows))

    @cached_property
    def digest(self) -> int:
        """A number that identifies the content. It is 0 for a cluster that has never changed its table."""
        if self == UserTable():
            return 0
        has_tags = any(is_one_shard(namespace) for user in self.users.values() for namespace in user.grants)
        prefix = old_formats.users_digest_prefix(has_one_shard_grants=has_tags)
        return 1 + (xxhash.xxh3_64_intdigest(self._pack(prefix)) >> 2)

    def with_user(self, user: User) -> UserTable:
        """Return the table with a new or changed user."""
        return replace(self, users={**self.users, user.name: user})

    def without_user(self, name: str, version: int) -> UserTable:
        """Return the table in which a user has been removed in `version`."""
        users = dict(self.users)
        user = users.pop(name)
        removal = Removal(name, user.id, version, user.added)
        return replace(self, users=users, removed=_latest({**self.removed, user.id: removal}))

    def has_forgotten(self, user: User) -> bool:
        """Return whether a user of another copy is missing here, and older than every recorded removal."""
        own = self.users.get(user.name)
        return user.version < self._complete_since and (own is None or own.id != user.id)

    @cached_property
    def _complete_since(self) -> int:
        """The version from which on all removals are recorded."""
        if len(self.removed) < REMEMBERED_REMOVALS:
            return 0
        return min(removal.version for removal in self.removed.values())

    def merged(self, other: UserTable) -> UserTable:
        """Return the table with the changes of both. The result does not depend on the order of any merges.

        The exception is a user of which a table `has_forgotten` the removal. That user is dropped by any merge with it.
        """
        if other.digest == self.digest:
            return self
        users = [user for user in self.users.values() if not other.has_forgotten(user)]
        users += [user for user in other.users.values() if not self.has_forgotten(user)]
        removals = [*self.removed.values(), *other.removed.values()]
        shared_version, is_off = max((table.shared_version, not table.shared_secrets) for table in (self, other))
        return UserTable(*_resolved(users, removals), not is_off, shared_version)

    @classmethod
    def unpacked(cls, packed: bytes) -> UserTable:
        """Return the table that has this stored form. Raises `NewerFormat`, or another of `wire.UNPARSABLE`."""
        number, *parts = wire.unpack_foreign(packed)
        if old_formats.users_format(number) != FORMAT:
            error = NewerFormat if wire.number(number) > FORMAT else wire.Malformed
            raise error(f"the table of users has format {number}, but this version of zkv reads format {FORMAT}")
        rows, removed, (shared_secrets, shared_version) = parts
        users = [User(name, salt, version, dict(grants), added) for name, salt, version, added, grants in rows]
        removals = [Removal(*row) for row in removed]
        changes: list[User | Removal] = [*users, *removals]
        is_valid = all(map(_is_valid, changes)) and all(are_grants(user.grants) for user in users)
        if not is_valid or type(shared_secrets) is not bool:
            raise wire.Malformed("the table of users has an invalid field")
        return cls(*_resolved(users, removals), shared_secrets, wire.number(shared_version, ID_LIMIT))


def is_name(name: Any) -> bool:
    """Return whether a user may have this name."""
    return type(name) is str and NAME.fullmatch(name) is not None


def are_grants(grants: Any) -> bool:
    """Return whether `grants` is valid as `User.grants`."""
    return type(grants) is dict and all(
        type(namespace) is str and (namespace == UNNAMED or NAMESPACE.fullmatch(namespace)) and type(writes) is bool
        for namespace, writes in grants.items()
    )


def describe_namespace(namespace: str) -> str:
    """Return a namespace of a grant for use in a sentence."""
    return "the keys without a namespace" if namespace == UNNAMED else f"the namespace {namespace!r}"


def _is_valid(entry: User | Removal) -> bool:
    are_numbers = all(type(item) is int and 0 <= item <= ID_LIMIT for item in (entry.id, entry.version, entry.added))
    return are_numbers and is_name(entry.name) and entry.id not in (SHARED, UNIDENTIFIED)


def _resolved(users: Iterable[User], removals: Iterable[Removal]) -> tuple[dict[str, User], dict[int, Removal]]:
    """Return the users and removals of a table that has all of these changes."""
    removed = {removal.id: removal for removal in sorted(removals)}
    changes: list[User | Removal] = [*users, *removed.values()]
    winners = {change.name: change for change in sorted(changes, key=_rank)}
    return {name: user for name, user in winners.items() if isinstance(user, User)}, _latest(removed)


def _rank(change: User | Removal) -> tuple[Any, ...]:
    """Order the changes of one name. The last one wins."""
    if isinstance(change, Removal):
        return change.added, change.id, True
    return change.added, change.id, False, change.version, sorted(change.grants.items())


def _latest(removed: dict[int, Removal]) -> dict[int, Removal]:
    if len(removed) <= REMEMBERED_REMOVALS:
        return removed
    kept = nlargest(REMEMBERED_REMOVALS, removed.values(), key=lambda removal: (removal.version, removal.id))
    return {removal.id: removal for removal in kept}
