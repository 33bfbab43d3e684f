"""Mutations that break the safety rules of slow, full and failed disks (SAFETY 34, 35, 60, 70, 71)."""

from __future__ import annotations

from math import inf

from tests.mutations.registry import disk_mutation, mutation
from tests.simulator.patch import Patch
from zkv.core.manager.membership import disk_reports
from zkv.core.node.memory.budget import Budget
from zkv.core.node.memory.disk_budget import DiskBudget
from zkv.core.node.reconfiguration.copy_keeper import CopyKeeper
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.held_replies import HeldReplies
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.promises import Promises
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.node.wal.port import WalPort
from zkv.runtime.wal import previous_run
from zkv.runtime.wal.writer import WalWriter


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
    """A primary counts the replicas of zkv 0.8 whose disks have failed."""
    patch.set(Primary, "copies_among", lambda self, replicas: len(replicas))


@disk_mutation
def rule_70_commit_under_an_older_map(patch: Patch) -> None:
    """A primary counts an acknowledgement although it lacks the map that lists its sender without a disk."""
    patch.set(Commits, "require_map", lambda self, version: None)


@disk_mutation
def rule_70_hung_node_keeps_its_shards(patch: Patch) -> None:
    """The manager leaves a node in its shards although its disk holds up their writes."""
    patch.set(disk_reports, "may_suspend", lambda *args: False)


@disk_mutation
def rule_70_shared_disk_moves_shards(patch: Patch) -> None:
    """The manager suspends the nodes that have noticed a hung disk, although the idle ones share it."""
    patch.set(disk_reports, "may_suspend", lambda *args: True)


@disk_mutation
def rule_70_disqualified_node_keeps_running(patch: Patch) -> None:
    """A node that a manager of zkv 0.8 has listed without its disk goes on waiting for that disk."""
    patch.set(WalPort, "is_disqualified", False)


@disk_mutation
def rule_70_node_continues_after_an_error(patch: Patch) -> None:
    """A node keeps running after an error of its disk."""
    patch.set(WalWriter, "raise_if_failed", lambda self: None)


@disk_mutation
def rule_34_start_trusts_the_page_cache(patch: Patch) -> None:
    """A node replays the end of its WAL without writing it again, although its sync may have failed."""
    patch.set(previous_run, "_write_tail_again", lambda directory: None)


@disk_mutation
def rule_35_mark_removed_before_the_gaps(patch: Patch) -> None:
    """A node removes the mark of an incomplete WAL while the segments with gaps are still needed."""

    def begin(self: WalWriter, header: bytes) -> None:
        self._last_with_gaps = 0
        original(self, header)

    original = patch.set(WalWriter, "begin", begin)


@disk_mutation
def rule_71_last_copy_discarded_for_room(patch: Patch) -> None:
    """A node whose disk is short of space discards a stale copy although no replica is up."""
    patch.set(CopyKeeper, "is_logged_elsewhere", lambda self, shard: True)


@mutation
def rule_71_pop_leaves_no_room_for_its_record(patch: Patch) -> None:
    """A full disk accepts every pop, even if it must then refuse the worker's record of the item."""
    patch.set(DiskBudget, "_excess_for", lambda self, demand: inf if demand.pops else demand.excess)


@mutation
def rule_60_pop_leaves_no_room_for_its_record(patch: Patch) -> None:
    """A full node or quota accepts every pop of a gateway, even if it must then refuse the worker's record."""
    patch.set(Budget, "has_room_for_record", lambda self: True)


@mutation
def rule_71_pops_share_the_room_for_one_record(patch: Patch) -> None:
    """A full disk admits each of many simultaneous pops as if it were the only one."""
    patch.set(DiskBudget, "_owed_bytes", lambda self, demand: 0)
