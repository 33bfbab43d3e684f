"""The versions of a new cluster are higher than those of earlier clusters."""

from __future__ import annotations

import pytest

from zkv.core.epochs import (
    COUNTER_BASE,
    EPOCH_LIMIT,
    MINUTE_MS,
    ORIGIN_MS,
    epoch_after_backup,
    first_counter,
    first_epoch,
    first_map_version,
)
from zkv.core.protocol import wire

MOMENT_MS = ORIGIN_MS + 500_000 * MINUTE_MS + 12_345


def version_of(wall_ms: int) -> int:
    """Return the first version of a cluster that forms at `wall_ms`."""
    epoch = first_epoch(wall_ms)
    return epoch << wire.COUNTER_BITS | first_counter(wall_ms, 0, epoch) + 1


@pytest.mark.parametrize("later_ms", [1, 1000, MINUTE_MS - 12_345, MINUTE_MS, 10**9])
def test_versions_grow_from_cluster_to_cluster(later_ms: int) -> None:
    written = 65_000  # versions assigned in the first millisecond of the older cluster
    assert version_of(MOMENT_MS) + written < version_of(MOMENT_MS + later_ms)


def test_unset_clock_gives_first_epoch_and_counter() -> None:
    for wall_ms in (0, ORIGIN_MS - 1, ORIGIN_MS):
        assert (first_epoch(wall_ms), first_counter(wall_ms, 0, 1)) == (1, first_counter(ORIGIN_MS, 0, 1))


def test_first_epoch_and_counter_leave_room_for_growth() -> None:
    assert first_epoch(10**16) == EPOCH_LIMIT
    assert EPOCH_LIMIT << wire.COUNTER_BITS <= 2**63
    assert max(first_counter(ORIGIN_MS + ms, 0, 1) for ms in range(0, 2 * MINUTE_MS, 999)) < COUNTER_BASE + 2**33


def test_map_version_gives_the_counter_while_cluster_time_is_unknown() -> None:
    assert first_counter(0, first_map_version(MOMENT_MS), 7) == first_counter(MOMENT_MS, 1, 7) > COUNTER_BASE


@pytest.mark.parametrize("failovers", [0, 1, 20])
@pytest.mark.parametrize("counter_after_ms", [-900, 0, 900])
def test_versions_grow_from_restore_to_restore_at_any_second(failovers, counter_after_ms):
    """The manager reads its clock for the epoch, and the node for the counter, at different times."""
    versions = []
    for wall_ms in range(MOMENT_MS, MOMENT_MS + 5 * MINUTE_MS, 500):
        epoch = epoch_after_backup(first_epoch(MOMENT_MS) + failovers, wall_ms)
        versions.append((epoch, first_counter(wall_ms + counter_after_ms, 0, epoch)))
    assert versions == sorted(set(versions))
