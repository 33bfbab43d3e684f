"""Define the policies of namespaces, and the table of them that the manager and every node keep (SAFETY 60).

A *policy* gives a namespace a quota, an eviction policy of its own, or both. It applies to exactly that name. A quota
counts the bytes of one replica, in memory and on disk, without tombstones and garbage.

Like the table of users (`zkv.core.users`), two copies of the table are never ranked, but merged: for each name, the
later change wins. A removal is a change to the empty policy, and stays in the table. The packed form is stored:

    [1, [[name, version, quota in bytes or nil, eviction or nil], …]]
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from heapq import nlargest
from typing import Final, NamedTuple

import xxhash

from zkv.core.locations import checked_namespace
from zkv.core.protocol import wire
from zkv.core.units import exact_size
from zkv.core.users import NewerFormat
from zkv.errors import SettingError

FORMAT: Final = 1
EVICTIONS: Final = ("none", "lru", "ttl")
MAX_POLICIES: Final = 256
"""The number of policies that an operator can set. Every node keeps a count for each of them."""
REMEMBERED_REMOVALS: Final = 512
"""The number of removals that a table records. Only a copy that has missed more could bring a policy back."""
MAX_QUOTA_BYTES: Final = 2**50
SETTING: Final = "policies"
"""The entry with the packed table among the settings in a node's WAL. It is absent if the table is empty."""
_MAX_VERSION: Final = 2**63 - 1


class Policy(NamedTuple):
    """The limits of one namespace. The empty policy, `NO_POLICY`, is that of every namespace that has none."""

    quota_bytes: int | None = None
    eviction: str | None = None
    """One of `EVICTIONS`, or None for the cluster's setting."""


NO_POLICY: Final = Policy()


class Allowance(NamedTuple):
    """One node's part of a quota."""

    allowed_bytes: int
    """What the namespace may hold in all the shards whose primary this node is."""
    others_bytes: int = 0
    """What it holds in the other shards, according to the manager's last message."""


class Usage(NamedTuple):
    """What one namespace has in the shards of one primary."""

    counted: int
    """1 if the primary has finished counting, and otherwise 0."""
    keys: int
    used_bytes: int
    allowed_bytes: int
    """The allowance that is in force, or 0 if the namespace has no quota."""
    needed_bytes: int
    """The allowance that a recent write has needed and not found, or 0."""
    refused: int
    """A counter of the writes that the quota has refused."""


class Change(NamedTuple):
    """The last change of one namespace's policy."""

    name: str
    version: int
    policy: Policy


@dataclass(frozen=True)
class PolicyTable:
    """The policies of a cluster. A table is never modified."""

    changes: Mapping[str, Change] = field(default_factory=dict)
    """By name, including the removals."""

    @cached_property
    def policies(self) -> Mapping[str, Policy]:
        """The namespaces that have a policy, in the order of their names."""
        return {name: change.policy for name, change in sorted(self.changes.items()) if change.policy != NO_POLICY}

    @cached_property
    def quotas(self) -> Mapping[str, int]:
        """The namespaces that have a quota, and its bytes."""
        return {name: policy.quota_bytes for name, policy in self.policies.items() if policy.quota_bytes is not None}

    @cached_property
    def version(self) -> int:
        """The version of the last change, or 0 if there has been none."""
        return max((change.version for change in self.changes.values()), default=0)

    @cached_property
    def packed(self) -> bytes:
        """The stored form. Equal tables have the same."""
        rows = [(name, change.version, *change.policy) for name, change in sorted(self.changes.items())]
        return wire.pack((FORMAT, rows))

    @cached_property
    def digest(self) -> int:
        """A number that identifies the content. It is 0 for a cluster that has never had a policy."""
        return 1 + (xxhash.xxh3_64_intdigest(self.packed) >> 2) if self.changes else 0

    def with_policy(self, name: str, policy: Policy, version: int) -> PolicyTable:
        """Return the table in which a namespace has got `policy` in `version`. `NO_POLICY` removes its policy."""
        return _resolved([*self.changes.values(), Change(name, version, policy)])

    def merged(self, other: PolicyTable) -> PolicyTable:
        """Return the table with the changes of both. The result does not depend on the order of any merges."""
        return self if other.digest == self.digest else _resolved([*self.changes.values(), *other.changes.values()])

    @classmethod
    def unpacked(cls, packed: bytes) -> PolicyTable:
        """Return the table that has this stored form. Raises `NewerFormat`, or another of `wire.UNPARSABLE`."""
        number, *parts = wire.unpack_foreign(packed)
        if number != FORMAT:
            error = NewerFormat if wire.number(number) > FORMAT else wire.Malformed
            raise error(f"the table of policies has format {number}, but this version of zkv reads {FORMAT}")
        (rows,) = parts
        changes = [Change(name, wire.number(version, _MAX_VERSION), Policy(*policy)) for name, version, *policy in rows]
        try:
            for change in changes:
                checked_namespace(change.name)
                check_policy(change.policy)
        except SettingError as invalid:
            raise wire.Malformed("the table of policies has an invalid field") from invalid
        return _resolved(changes)


def check_policy(policy: Policy) -> None:
    """Raise SettingError unless the fields of a policy have the right types and ranges."""
    quota_bytes, eviction = policy
    if quota_bytes is not None and (type(quota_bytes) is not int or not 0 < quota_bytes <= MAX_QUOTA_BYTES):
        raise SettingError(f"the quota is {quota_bytes!r}, but must be from 1 to {MAX_QUOTA_BYTES} bytes")
    if eviction is not None and eviction not in EVICTIONS:
        raise SettingError(f"the eviction policy is {eviction!r}, but must be one of {', '.join(EVICTIONS)}")


def describe_quota(quota_bytes: int) -> str:
    """Return a quota as the operator may have written it."""
    text = exact_size(quota_bytes)
    return f"{text} bytes" if text.isdigit() else text


def describe_policy(policy: Policy) -> str:
    """Return a policy for use in a sentence."""
    quota = "no quota" if policy.quota_bytes is None else f"a quota of {describe_quota(policy.quota_bytes)}"
    eviction = "the cluster's eviction policy" if policy.eviction is None else f"the eviction policy {policy.eviction}"
    return f"{quota} and {eviction}"


def _rank(change: Change) -> tuple[int, int, str, str]:
    """Order changes. Of those with one name, the last wins."""
    return change.version, change.policy.quota_bytes or 0, change.policy.eviction or "", change.name


def _resolved(changes: Iterable[Change]) -> PolicyTable:
    latest = {change.name: change for change in sorted(changes, key=_rank)}.values()
    removals = nlargest(REMEMBERED_REMOVALS, (change for change in latest if change.policy == NO_POLICY), key=_rank)
    kept = [*(change for change in latest if change.policy != NO_POLICY), *removals]
    return PolicyTable({change.name: change for change in kept})
