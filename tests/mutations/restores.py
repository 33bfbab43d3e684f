"""Define the mutations that break the recovery from a lost or restored manager or node (SAFETY 30, 33, 35, 67)."""

from __future__ import annotations

from tests.mutations.registry import disk_mutation, mutation
from tests.simulator.patch import Patch
from zkv.core.client.calls import Call
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.shards.disk_rejoin import DiskRejoin
from zkv.core.manager.shards.losses import Losses
from zkv.core.manager.state import map_adoption
from zkv.core.manager.state.diverged_nodes import DivergedNodes
from zkv.core.node.reconfiguration import abandoned_timeline
from zkv.core.node.reconfiguration.copy_keeper import CopyKeeper
from zkv.core.node.state import NodeState
from zkv.core.node.storage.storage import Storage
from zkv.core.node.wal.port import WalPort
from zkv.core.node.wal.recovery import RecoveredShards


@disk_mutation
def rule_30_diverged_map_never_adopted(patch: Patch) -> None:
    """A manager that was restored from an abandoned timeline keeps its map."""
    patch.set(map_adoption, "supersedes", lambda new, state: new.follows(state.map))


@disk_mutation
def rule_30_empty_copy_kept(patch: Patch) -> None:
    """A restarted node keeps an abandoned map for the sake of a copy whose backfill had not begun."""
    patch.set(abandoned_timeline, "matters", lambda *args: True)


@disk_mutation
def rule_30_awaited_copy_withheld(patch: Patch) -> None:
    """The only replica of a shard keeps an abandoned map under which it has written nothing."""
    patch.set(abandoned_timeline, "is_awaited", lambda *args: False)


@disk_mutation
def rule_30_unused_changes_win(patch: Patch) -> None:
    """A restored manager keeps its map because of its version, although no replica has ever installed it."""
    patch.set(map_adoption, "never_took_effect", lambda *args: False)


@disk_mutation
def rule_30_unconfirmed_map_used_at_once(patch: Patch) -> None:
    """A manager that has heard no member serves the first shard that returns, without waiting for a newer map."""
    patch.set(DiskRejoin, "_awaits_newer_map", lambda *args: False)


@mutation
def rule_30_abandoned_batches_resent_unchanged(patch: Patch) -> None:
    """A node that has left an abandoned timeline keeps sending batches that its peers drop."""
    patch.set(abandoned_timeline.BatchRewriter, "rewrite", lambda self, frame: frame)


@mutation
def rule_30_abandoned_rows_resent(patch: Patch) -> None:
    """A node that has left an abandoned timeline sends the rows that it wrote under an abandoned entry."""
    patch.set(abandoned_timeline, "_restricted", lambda part, shards: part)


@mutation
def rule_30_cleared_copy_counts(patch: Patch) -> None:
    """A node installs a map that lists it as a replica of a shard which it has cleared under an abandoned map."""
    patch.set(abandoned_timeline, "relies_on_cleared_copy", lambda *args: False)


@mutation
def rule_30_stale_settings_kept(patch: Patch) -> None:
    """A restored manager gives the nodes the settings of its backup."""
    patch.set(map_adoption, "with_live_settings", lambda settings, join, map: settings)


@disk_mutation
def rule_30_settings_taken_only_with_a_map(patch: Patch) -> None:
    """A restored manager that has run alone keeps its settings if no shard has changed since its backup."""
    patch.set(map_adoption, "has_newer_settings", lambda theirs, state: False)


@disk_mutation
def rule_30_settings_sent_before_comparison(patch: Patch) -> None:
    """A restored manager that has run alone gives a node its stale settings before it has seen the node's map."""
    patch.set(map_adoption, "takes_settings", lambda version, own: False)


@disk_mutation
def rule_30_cluster_version_not_recorded(patch: Patch) -> None:
    """A node that restarts has forgotten the cluster version."""
    patch.set(NodeState, "recorded_settings", lambda self: self.settings.to_wire())


@disk_mutation
def rule_28_lost_machine_awaited_for_ever(patch: Patch) -> None:
    """After a full stop, the manager has no cluster time until every silent member is proven dead."""
    patch.set(ClusterState, "_may_know_time", lambda self: {*self.roster.members} - _dead(self))


def _dead(state: ClusterState) -> set[int]:
    return {boot for boot in state.roster.members if state.roster.is_retired(boot)}


@disk_mutation
def rule_33_reset_despite_diverged_node(patch: Patch) -> None:
    """The manager resets a shard although a running node has its data under another map."""
    patch.set(DivergedNodes, "names", lambda self, awake_ms, settled=False: [])


@disk_mutation
def rule_33_reset_despite_offered_copy(patch: Patch) -> None:
    """The manager resets a shard although a running node offers a copy that waits for the other replicas."""
    patch.set(Losses, "offers_for", lambda self, map, shard: [])


@disk_mutation
def rule_35_restored_copy_does_not_wait(patch: Patch) -> None:
    """A copy from a backup is served after five seconds, although a replica with newer data may still return."""
    patch.set(DiskRejoin, "_has_current_copy", lambda self, boots: bool(boots))


@disk_mutation
def rule_36_copy_forgets_its_originals(patch: Patch) -> None:
    """A header does not record where the data comes from, so a copy claims its original's place after a restart."""
    patch.set(RecoveredShards, "as_settings", lambda self: {})


@disk_mutation
def rule_67_returning_node_clears_its_copy(patch: Patch) -> None:
    """A node clears its copy as soon as it learns that it is out of sync."""
    patch.set(CopyKeeper, "must_keep", lambda *args: False)


@disk_mutation
def rule_67_copy_discarded_before_its_backfill(patch: Patch) -> None:
    """A node keeps its stale copy only until a backfill begins."""
    advance = Storage.advance_position

    def advance_position(self: Storage, shard: int, position: int) -> None:
        if self._context.boot in self._context.map.shards[shard].learners:
            self.drop_stale(shard)
        advance(self, shard, position)

    patch.set(Storage, "advance_position", advance_position)


@disk_mutation
def rule_67_backup_wins_against_newer_disk(patch: Patch) -> None:
    """A restored replica is served although a node that is out of sync has later writes."""
    patch.set(DiskRejoin, "may_be_outdone", lambda *args, **kwargs: False)


@disk_mutation
def rule_67_segments_of_stale_copy_deleted(patch: Patch) -> None:
    """Compaction deletes the segments that hold a stale copy."""
    patch.set(WalPort, "held_segments", lambda self: frozenset())


@mutation
def rule_02_shards_of_another_cluster_read(patch: Patch) -> None:
    """A client sends a scan that it has made from the map of one cluster to the cluster that has replaced it."""
    patch.set(Call, "fits", lambda self, shard_map: True)
