"""Mutations that break the safety rules of slow, full and failed disks (SAFETY 34, 70, 71)."""

from __future__ import annotations

from math import inf
from typing import Any

from tests.mutations.registry import disk_mutation, mutation
from tests.simulator.patch import Patch
from zkv.core.manager.membership import disk_reports
from zkv.core.manager.shards import reconfigure
from zkv.core.node.memory.disk_budget import DiskBudget
from zkv.core.node.reconfiguration.copy_keeper import CopyKeeper
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.held_replies import HeldReplies
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.promises import Promises
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.node.storage.unlogged import UnloggedKeys


@disk_mutation
def rule_34_primary_commits_before_its_sync(patch: Patch) -> None:
    """A primary commits a batch when the backups have it, although its own disk has not."""
    patch.set(Commits, "_is_logged", lambda self, group, append: group.copies > 0)


@disk_mutation
def rule_34_backup_promises_before_its_sync(patch: Patch) -> None:
    """A backup sends its acknowledgements and tails at once."""
    patch.set(Promises, "make", lambda self, subject, send: send())


@disk_mutation
def rule_34_activation_before_the_sync(patch: Patch) -> None:
    """A new primary serves the reconciled entries before it has logged them."""
    patch.set(Takeovers, "_is_logged", lambda self, takeover: True)


@disk_mutation
def rule_34_early_acknowledgement_before_the_sync(patch: Patch) -> None:
    """A write with `ack="primary"` is acknowledged before the primary has logged it."""
    patch.set(HeldReplies, "hold_until_logged", lambda self, reply: None)


@disk_mutation
def rule_70_replica_without_a_disk_counted(patch: Patch) -> None:
    """A primary counts the replicas whose disks have failed."""
    patch.set(Primary, "copies_among", lambda self, replicas: len(replicas))


@disk_mutation
def rule_70_commit_under_an_older_map(patch: Patch) -> None:
    """A primary counts an acknowledgement although it lacks the map that lists its sender without a disk."""
    patch.set(Commits, "require_map", lambda self, version: None)


@disk_mutation
def rule_70_last_wal_excused(patch: Patch) -> None:
    """The manager lets a paused node drop its records although no other replica logs them."""
    patch.set(disk_reports, "may_excuse", lambda *args: True)


@disk_mutation
def rule_70_last_wal_removed(patch: Patch) -> None:
    """The manager removes the last replica that logs in favour of a silent one that cannot."""

    def survivors(shard: Any, members: Any, fresh: Any, drops: Any, backfilled: Any, *_: Any) -> Any:
        return original(shard, members, fresh, drops, backfilled, frozenset(), frozenset())

    original = patch.set(reconfigure, "survivors", survivors)


@disk_mutation
def rule_71_repair_omits_unlogged_entries(patch: Patch) -> None:
    """A WAL that is repaired in place keeps only the entries that it had."""
    patch.set(UnloggedKeys, "add", lambda self, dropped: None)


@disk_mutation
def rule_71_last_copy_discarded_for_room(patch: Patch) -> None:
    """A node whose disk is short of space discards a stale copy although no replica is up."""
    patch.set(CopyKeeper, "is_logged_elsewhere", lambda self, shard: True)


@mutation
def rule_71_pop_leaves_no_room_for_its_record(patch: Patch) -> None:
    """A full disk accepts every pop, even if it must then refuse the worker's record of the item."""
    patch.set(DiskBudget, "_excess_for", lambda self, demand: inf if demand.pops else demand.excess)
