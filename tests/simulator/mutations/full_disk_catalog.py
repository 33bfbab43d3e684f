"""Mutations that break the safety rules of full and failed disks (SAFETY 70, 71)."""

from __future__ import annotations

from tests.simulator.mutations.catalog import disk_mutation
from tests.simulator.mutations.patch import Patch
from zkv.core.manager.membership import disk_reports
from zkv.core.node.copy_keeper import CopyKeeper
from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.unlogged import UnloggedKeys
from zkv.core.node.wal.port import WalPort


@disk_mutation
def rule_70_reply_of_unlogged_step_sent(patch: Patch) -> None:
    """A node sends the frames of the step whose records have found no room."""
    patch.set(WalPort, "sendable", lambda self, frames: frames)


@disk_mutation
def rule_70_unlogged_write_stays_committed(patch: Patch) -> None:
    """A sole replica lets clients read a write that waits for room in its WAL."""
    patch.set(Primary, "retract", lambda self, unlogged: None)


@disk_mutation
def rule_70_last_wal_excused(patch: Patch) -> None:
    """The manager lets a paused node drop its records although no other replica logs them."""
    patch.set(disk_reports, "may_excuse", lambda *args: True)


@disk_mutation
def rule_71_repair_omits_unlogged_entries(patch: Patch) -> None:
    """A WAL that is repaired in place keeps only the entries that it had."""
    patch.set(UnloggedKeys, "add", lambda self, dropped: None)


@disk_mutation
def rule_71_last_copy_discarded_for_room(patch: Patch) -> None:
    """A node whose disk is short of space discards a stale copy although no replica is up."""
    patch.set(CopyKeeper, "is_logged_elsewhere", lambda self, shard: True)
