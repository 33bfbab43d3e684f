"""Choose the first epoch and counter of a new or restored cluster, and define when an epoch's counter is exhausted.

A client can outlive a cluster and continue with a new one at the same address. Versions that it kept from the old
cluster must not match in the new one: a `cas` with an old version must fail, and a lock's fencing token must be greater
than all earlier ones. The first epoch is therefore the wall-clock minute in which the cluster forms, and a node's
counter starts at the time relative to that minute. Versions increase from one cluster to the next unless a shard's
epoch was raised more than once a minute on average, or the clock was set back.

A cluster that resumes from its disks may have been restored from a backup, and does not know which epochs it has used
since. Its epochs therefore catch up with the clock as well, and skip `RESTORE_STEP` more if the data is known to be a
copy.

A primary has 2**39 versions in an epoch, enough for six days at a million writes a second. Before they run out, it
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
RAISED_EPOCH_LIMIT: Final = EPOCH_LIMIT + 2**22
"""Highest epoch that a load may ask for, so that no dump can use up the rest."""
WRITES_PER_MS_BITS: Final = 16
"""Bits of the counter for each millisecond. No node assigns more versions than that in a millisecond."""
MAPS_PER_MS_BITS: Final = 13
"""Bits of the map version for each millisecond. A restart of the manager skips less than 300 ms' worth."""
MAP_VERSION_LIMIT: Final = 2**52
"""Highest map version that the clock gives, reached in 2043. Readers of JSON represent it exactly."""
RESTORE_STEP: Final = 2000
"""The number of epochs that a cluster is assumed to have used, at most, since a backup or a dump was made."""
RECENT_EPOCHS: Final = 60
"""By how much failovers and restarts may have put the epoch of a backup ahead of the clock. This and `RESTORE_STEP` are
even, because `first_counter` recognises the minute of an epoch by its parity.
"""
COUNTER_BASE: Final = 2**39
"""The lowest counter of a new primary. Stored versions and watch tokens can have lower ones."""
COUNTER_LIMIT: Final = COUNTER_MASK - 2**32
"""Counter at which a primary stops accepting writes. The rest is reserved for deleting expired and evicted entries."""
COUNTER_RENEW_AT: Final = COUNTER_LIMIT - 2**36
"""Counter at which a primary requests new epochs: 19 hours before the limit, at a million writes a second."""


def first_epoch(wall_ms: int) -> int:
    """Return the first epoch of all shards of a cluster that forms at `wall_ms`."""
    return min(1 + max(0, wall_ms - ORIGIN_MS) // MINUTE_MS, EPOCH_LIMIT)


def epoch_after_backup(epoch: int, wall_ms: int) -> int:
    """Return an epoch above those that a cluster has used since it was backed up in `epoch`.

    The clock determines it if possible, so that a second restore of the same backup gets higher versions too.
    """
    return max(epoch, first_epoch(wall_ms) + RECENT_EPOCHS) + RESTORE_STEP


def first_map_version(wall_ms: int) -> int:
    """Return the lowest map version for a manager that restarts at `wall_ms`.

    Clients ignore older maps than their own, so those of a restored cluster must exceed the ones that it has lost.
    """
    return min(max(0, wall_ms - ORIGIN_MS) << MAPS_PER_MS_BITS, MAP_VERSION_LIMIT)


def first_counter(cluster_ms: int, map_version: int, epoch: int) -> int:
    """Return the initial counter of a node that becomes a primary in `epoch` at `cluster_ms`.

    A cluster that has just resumed does not know its time yet. The map version then gives it (`first_map_version`).

    The manager has read its clock for the epoch a little earlier or later. The counter therefore rises from half a
    minute before the epoch's minute until half a minute after it.
    """
    # All three times have the unit of a map version.
    if cluster_ms:
        ticks = max(0, cluster_ms - ORIGIN_MS) << MAPS_PER_MS_BITS
    else:
        ticks = map_version
    start = ((epoch - 1) * MINUTE_MS - MINUTE_MS // 2) << MAPS_PER_MS_BITS
    elapsed = (ticks - start) % ((2 * MINUTE_MS) << MAPS_PER_MS_BITS)
    return COUNTER_BASE + (elapsed << (WRITES_PER_MS_BITS - MAPS_PER_MS_BITS))


__all__ = [
    "COUNTER_BASE",
    "COUNTER_LIMIT",
    "COUNTER_RENEW_AT",
    "epoch_after_backup",
    "first_counter",
    "first_epoch",
    "first_map_version",
]
