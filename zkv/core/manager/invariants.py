"""Check the invariants of the manager's shard map. Each function raises AssertionError if one is violated."""

from __future__ import annotations

from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.reconfigure import referenced, subset_violation
from zkv.core.shardmap import ShardMap


def check_entries(map: ShardMap, reports: PrimaryReports) -> None:
    """Check that the entries of all shards agree with the members of `map`, and with the primaries' reports."""
    active = reports.active
    # Ignore wait lists. They may name a member that was removed, and a restarted manager does not know that the
    # wait for it is over.
    named = referenced(map, [shard.epoch for shard in map.shards])
    assert named <= set(map.members), "a shard refers to an unknown member"
    for number, shard in enumerate(map.shards):
        replicas = set(shard.replicas)
        learners = set(shard.learners)
        assert len(replicas) == len(shard.replicas) > 0, f"shard {number}: {shard}"
        assert not learners & replicas, f"shard {number} has a replica that is also a learner: {shard}"
        assert not set(shard.wait_list) & replicas, f"shard {number} has a replica in its wait list: {shard}"
        assert shard.epoch >= 1, f"shard {number}: {shard}"
        assert 1 <= shard.created_epoch <= shard.epoch, f"shard {number}: {shard}"
        assert 1 <= shard.changed <= map.version, f"shard {number}: {shard}"
        assert active[number] <= shard.epoch, f"shard {number} is active in a future epoch"
        assert reports.backfilled.get(number, set()) <= learners, f"shard {number}: backfill of a non-learner"


def check_change(before: ShardMap, after: ShardMap) -> None:
    """Check that the map `after` may follow the map `before`."""
    assert after.version >= before.version, "the map's version decreased"
    if after.bond:
        entries = {(shard.epoch, shard.changed, shard.replicas, shard.learners) for shard in after.shards}
        assert len(entries) == 1, "joint shards have different entries"
    for number, (old, new) in enumerate(zip(before.shards, after.shards, strict=False)):
        violation = subset_violation(old, new, after.members)
        assert violation is None, f"shard {number}: {violation}"
