"""Define the table of users, which the manager and every node keep (SAFETY 57).

The manager makes the changes, but it may have lost its state, or a node may have missed some. Two copies are therefore
never ranked, but merged: a removal wins over every other change of that user, and otherwise the later change wins.

The packed form is stored, by the manager and by the nodes:

    [1, [[name, id, version, grants], …], [[removed id, version], …], [shared secrets are on, version]]

The first field is the format, and the grants are `[[namespace, may write], …]`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from heapq import nlargest
from typing import Any, Final, NamedTuple

import xxhash

from zkv.core.locations import NAME
from zkv.core.protocol import wire

FORMAT: Final = 1
UNNAMED: Final = ""
"""In grants, the namespace of the keys that have none."""
MAX_USERS: Final = 4096
MAX_TABLE_BYTES: Final = 512 * 1024
"""No user or grant is added beyond this size of the packed table, which must fit into one request to etcd."""
REMEMBERED_REMOVALS: Final = 4096
"""The number of removals that a table records. Only a copy that has missed more could bring a user back."""
ID_LIMIT: Final = 2**63 - 1
UNDECIDED: Final = -1
"""Stands for the digest while a manager may not know all changes yet."""
SETTING: Final = "users"
"""The entry with the digest in the settings of a WELCOME. It is absent if that is 0."""


class User(NamedTuple):
    """One application's access."""

    name: str
    id: int
    """Random, and the salt of the user's key. A name that is added again gets another."""
    version: int
    """The version of the table in which the user was last changed."""
    grants: Mapping[str, bool]
    """For each namespace that the user may read, whether it may also write."""


@dataclass(frozen=True)
class UserTable:
    """The users of a cluster. A table is never modified."""

    users: Mapping[str, User] = field(default_factory=dict)
    """By name."""
    removed: Mapping[int, int] = field(default_factory=dict)
    """The id of each removed user, and the version of its removal."""
    shared_secrets: bool = True
    """Whether the client secrets that belong to no user are accepted."""
    shared_version: int = 0

    @cached_property
    def version(self) -> int:
        """The version of the last change, or 0 if there has been none."""
        return max(0, self.shared_version, *self.removed.values(), *(user.version for user in self.users.values()))

    @cached_property
    def packed(self) -> bytes:
        """The stored form. Equal tables have the same."""
        users = [(*user[:3], sorted(user.grants.items())) for _, user in sorted(self.users.items())]
        return wire.pack((FORMAT, users, sorted(self.removed.items()), (self.shared_secrets, self.shared_version)))

    @cached_property
    def digest(self) -> int:
        """A number that identifies the content. It is 0 for a cluster that has never changed its table."""
        return self.version and 1 + (xxhash.xxh3_64_intdigest(self.packed) >> 2)

    def with_user(self, user: User) -> UserTable:
        """Return the table with a new or changed user."""
        return replace(self, users={**self.users, user.name: user})

    def without_user(self, name: str, version: int) -> UserTable:
        """Return the table in which a user has been removed in `version`."""
        users = dict(self.users)
        removed = _latest({**self.removed, users.pop(name).id: version})
        return replace(self, users=users, removed=removed)

    def merged(self, other: UserTable) -> UserTable:
        """Return the table with the changes of both. The result does not depend on which is which."""
        if other.digest == self.digest:
            return self
        removed = dict(sorted([*self.removed.items(), *other.removed.items()]))
        users: dict[str, User] = {}
        for user in sorted([*self.users.values(), *other.users.values()], key=_rank):
            if user.id not in removed:
                if (earlier := users.get(user.name)) is not None and earlier.id != user.id:
                    removed[earlier.id] = user.version  # two managers have added the same name
                users[user.name] = user
        shared_version, is_off = max((table.shared_version, not table.shared_secrets) for table in (self, other))
        return UserTable(users, _latest(removed), not is_off, shared_version)

    @classmethod
    def unpacked(cls, packed: bytes) -> UserTable:
        """Return the table that has this stored form. Raises one of `wire.UNPARSABLE`."""
        number, *parts = wire.unpack_foreign(packed)
        if number != FORMAT:
            raise wire.Malformed(f"the table of users has format {number!r}, but this version of zkv reads {FORMAT}")
        rows, removals, (shared_secrets, shared_version) = parts
        users = [User(name, _number(salt), _number(version), dict(grants)) for name, salt, version, grants in rows]
        if not all(is_name(user.name) and are_grants(user.grants) for user in users):
            raise wire.Malformed("the table of users has an invalid name or grant")
        removed = {_number(salt): _number(version) for salt, version in removals}
        return cls({user.name: user for user in users}, removed, bool(shared_secrets), _number(shared_version))


def is_name(name: Any) -> bool:
    """Return whether a user may have this name. The rules are those for namespaces."""
    return type(name) is str and NAME.fullmatch(name) is not None


def are_grants(grants: Any) -> bool:
    """Return whether `grants` is valid as `User.grants`."""
    return type(grants) is dict and all(
        (namespace == UNNAMED or is_name(namespace)) and type(writes) is bool for namespace, writes in grants.items()
    )


def describe_namespace(namespace: str) -> str:
    """Return a namespace of a grant for use in a sentence."""
    return "the keys without a namespace" if namespace == UNNAMED else f"the namespace {namespace!r}"


def _number(item: object) -> int:
    return wire.number(item, ID_LIMIT)


def _rank(user: User) -> tuple[Any, ...]:
    return user.version, user.id, sorted(user.grants.items())


def _latest(removed: dict[int, int]) -> dict[int, int]:
    if len(removed) <= REMEMBERED_REMOVALS:
        return removed
    return dict(nlargest(REMEMBERED_REMOVALS, removed.items(), key=lambda removal: removal[::-1]))
