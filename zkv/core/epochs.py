"""Chooses the first epoch and counter of a new cluster's versions, and defines when an epoch's counter is used up.

A client can outlive a cluster and go on with a new one in its place. Versions that it kept from the old cluster must
not match in the new one: a `cas` with an old version has to fail, and a lock's fencing token has to be greater than all
earlier ones. So the first epoch is the minute in which the cluster forms, and a node's counter begins with the
milliseconds within the minute, both by the wall clock. (Versions grow from one cluster to the next, unless a shard's
epoch was raised more than once a minute on average, or the clock was set back.)

A primary has 2**40 versions in an epoch, enough for twelve days at a million writes a second. Before they are used up
it asks the manager for new epochs for all its shards, and its counter starts again.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol.wire import COUNTER_MASK

ORIGIN_MS: Final = 1_767_225_600_000
"""The beginning of 2026, UTC. A clock that shows less was never set, and counts as this."""
MINUTE_MS: Final = 60_000
EPOCH_LIMIT: Final = 2**23
"""Highest first epoch, reached in 2041. The other half of all epochs is left for changes."""
WRITES_PER_MS_BITS: Final = 16
"""Counter values for each millisecond, in bits. No node makes more versions than that."""
COUNTER_LIMIT: Final = COUNTER_MASK - 2**32
"""From here on a primary takes no writes. The rest is for deletes of expired and evicted entries."""
COUNTER_RENEW_AT: Final = COUNTER_LIMIT - 2**36
"""From here on a primary asks for new epochs: 19 hours before it needs them, at a million writes a second."""


def first_epoch(wall_ms: int) -> int:
    """The first epoch of all shards of a cluster that forms now."""
    return min(1 + max(0, wall_ms - ORIGIN_MS) // MINUTE_MS, EPOCH_LIMIT)


def first_counter(cluster_ms: int) -> int:
    """The first counter of a node that becomes a primary."""
    return max(0, cluster_ms - ORIGIN_MS) % MINUTE_MS << WRITES_PER_MS_BITS


__all__ = ["COUNTER_LIMIT", "COUNTER_RENEW_AT", "first_counter", "first_epoch"]
