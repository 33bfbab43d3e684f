"""The results of the operations USAGE, SIZE, WAITERS and ROOM, which monitoring tools and loads send.

USAGE names any shard of which the receiver is the primary, and an empty key. Its value is a `str` that lists up to
`NAMESPACES_LIMIT` namespaces, separated by commas. It returns a `NodeUsage`, as an array.

SIZE names a key and its shard. It returns the bytes that one replica uses for the key, in memory and on disk, or nil.
WAITERS is sent like SIZE. It returns the number of clients that wait to take an item from the key.
A client that has died counts until its subscription ends.

ROOM names any shard of which the receiver is the primary, and any key of a namespace. It returns a `Room`, as an array.

None needs a lease, waits for a lock or ends idle mode. All may show uncommitted writes, and miss the writes of a
transaction that has just committed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

NAMESPACES_LIMIT: Final = 16


class Keyspace(NamedTuple):
    """What one namespace has in the shards of a primary."""

    keys: int
    """The number of its keys, without those that Redis clients cannot name: tuples, and bytes that are UTF-8."""
    expiring: int
    """How many of those have a TTL."""
    total_ttl_s: int
    """The sum of their TTLs."""
    size_bytes: int
    """The memory of all its keys."""


class NodeTotals(NamedTuple):
    """The figures of a node for all namespaces and replicas."""

    used_bytes: int
    peak_bytes: int
    expired: int
    evicted: int


class Room(NamedTuple):
    """The result of ROOM."""

    quota_bytes: int
    """The quota of the whole namespace. If it has none, this and the next three fields are 0."""
    namespace_bytes: int
    """What the namespace has in the shards of this primary."""
    namespace_evicts: bool
    namespace_evicted: int
    max_bytes: int
    """The memory up to which the node admits writes, or 0 if it has no limit or spills values to disk."""
    used_bytes: int
    """Its memory without what is about to be freed, or 0 for a user."""
    node_evicts: bool
    node_evicted: int | None
    """The number of keys that it has evicted from all namespaces, or nil for a user."""
    namespace_expired: int
    """The number of the namespace's keys that have expired at this primary, or 0 if it has no quota."""
    eviction: str
    """The eviction policy that applies to the namespace."""


class NodeUsage(NamedTuple):
    """The result of USAGE."""

    limit_bytes: int
    eviction: str
    """The eviction policy of the first of the namespaces that the sender may read."""
    totals: Sequence[int] | None
    """`NodeTotals`, or nil for a user."""
    shards: int
    """The number of shards that `keyspaces` covers. It is 0 while the node has no census of its present shards."""
    keyspaces: Sequence[Sequence[int] | None]
    """A `Keyspace` for each namespace, or nil if the sender may not read that namespace."""
    is_exact: bool
    """False if `keyspaces` is estimated from a sample."""
    age_ms: int
    """The time since the census began."""
    is_counting: bool
    """Whether a newer census is running."""
