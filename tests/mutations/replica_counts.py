"""Define the mutations of changes to `replicas` and `min_in_sync`."""

from __future__ import annotations

from tests.mutations.registry import mutation
from tests.simulator.patch import Patch
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.shards import scheduler
from zkv.core.settings import ClusterSettings


@mutation
def rule_74_min_in_sync_rises_before_backfill(patch: Patch) -> None:
    """A higher number of replicas raises `min_in_sync` at once."""
    patch.set(ClusterSettings, "heading_for", lambda self, wanted: wanted.settled())


@mutation
def rule_74_min_in_sync_never_rises(patch: Patch) -> None:
    """`min_in_sync` keeps its former value after the new replicas are filled."""
    patch.set(ClusterState, "are_replicas_filled", lambda self: False)


@mutation
def rule_74_replicas_dropped_before_nodes_confirm(patch: Patch) -> None:
    """The manager drops replicas while a primary still needs them for its writes."""
    patch.set(scheduler, "_is_premature", lambda step, shard, view: False)
