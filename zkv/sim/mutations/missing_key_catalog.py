"""Define the mutations that overlook a write to a key that is missing before and after it (SAFETY 10, 43)."""

from __future__ import annotations

from zkv.client.transactions import lockless_reads, watched_keys
from zkv.client.transactions.footprint import Share
from zkv.core.node.execution.step_executor import StepExecutor
from zkv.core.node.storage.dropped_tombstones import DroppedTombstones
from zkv.core.node.storage.watch_history import History
from zkv.sim.mutations.catalog import mutation, watched_mutation
from zkv.sim.mutations.patch import Patch


@mutation
def rule_10_dropped_tombstones_forgotten(patch: Patch) -> None:
    """A replica takes a key whose tombstone it has dropped for one that was never written."""
    patch.set(DroppedTombstones, "add_all", lambda self, shards, keys, versions: None)


@mutation
def rule_10_start_of_copy_forgotten(patch: Patch) -> None:
    """A replica assumes that it has seen the deletes from before its backfill or restart."""
    patch.set(History, "start", lambda self, shard: 0)


@watched_mutation
def rule_43_positions_not_validated(patch: Patch) -> None:
    """A primary accepts every read that names a position."""
    patch.set(StepExecutor, "_check_unwritten", lambda self, shard, step: None)


@watched_mutation
def rule_43_missing_keys_watched_by_version(patch: Patch) -> None:
    """A watched key that was missing only has to be missing again at the commit."""
    patch.set(watched_keys, "_since", lambda reply, shard_map, shard: None)


@watched_mutation
def rule_43_lockless_reads_not_confirmed(patch: Patch) -> None:
    """The second round of a transaction without locks names no keys."""
    patch.set(lockless_reads, "_confirmation", lambda share, reply, names_position: Share([], [], [], []))
