"""Choose the first epoch and counter of a new cluster, and define when an epoch's counter is exhausted.

A client can outlive a cluster and continue with a new one at the same address. Versions that it kept from the old
cluster must not match in the new one: a `cas` with an old version must fail, and a lock's fencing token must be greater
than all earlier ones. The first epoch is therefore the wall-clock minute in which the cluster forms, and a node's
counter starts at the milliseconds within the minute. Versions increase from one cluster to the next unless a shard's
epoch was raised more than once a minute on average, or the clock was set back.

A primary has 2**40 versions in an epoch, enough for twelve days at a million writes a second. Before they run out, it
asks the manager for new epochs for all its shards, and its counter starts again.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol.wire import COUNTER_MASK

ORIGIN_MS: Final = 1_767_225_600_000
"""The start of 2026, UTC. A clock that shows an earlier time was never set, and is treated as showing this time."""
MINUTE_MS: Final = 60_000
EPOCH_LIMIT: Final = 2**23
"""Highest first epoch, reached in 2041. The upper half of the epoch range is reserved for reconfigurations."""
WRITES_PER_MS_BITS: Final = 16
"""Bits of the counter for each millisecond. No node assigns more versions than that in a millisecond."""
COUNTER_LIMIT: Final = COUNTER_MASK - 2**32
"""Counter at which a primary stops accepting writes. The rest is reserved for deleting expired and evicted entries."""
COUNTER_RENEW_AT: Final = COUNTER_LIMIT - 2**36
"""Counter at which a primary requests new epochs: 19 hours before the limit, at a million writes a second."""


def first_epoch(wall_ms: int) -> int:
    """Return the first epoch of all shards of a cluster that forms at `wall_ms`."""
    return min(1 + max(0, wall_ms - ORIGIN_MS) // MINUTE_MS, EPOCH_LIMIT)


def first_counter(cluster_ms: int) -> int:
    """Return the initial counter of a node that becomes a primary at `cluster_ms`."""
    return max(0, cluster_ms - ORIGIN_MS) % MINUTE_MS << WRITES_PER_MS_BITS


__all__ = ["COUNTER_LIMIT", "COUNTER_RENEW_AT", "first_counter", "first_epoch"]
