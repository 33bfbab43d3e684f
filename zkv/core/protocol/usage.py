"""The results of the operations USAGE and SIZE, which monitoring tools send.

USAGE names any shard of which the receiver is the primary, and an empty key. Its value is a `str` that lists up to
`NAMESPACES_LIMIT` namespaces, separated by commas. It returns a `NodeUsage`, as an array.

SIZE names a key and its shard. It returns the bytes that one replica uses for the key, in memory and on disk, or nil.

Neither needs a lease, waits for a lock or ends idle mode. Both may show uncommitted writes, and miss the writes of a
transaction that has just committed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

NAMESPACES_LIMIT: Final = 16


class Keyspace(NamedTuple):
    """What one namespace has in the shards of a primary."""

    keys: int
    """The number of its keys, without tuple keys."""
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
