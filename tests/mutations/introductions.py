"""Define the mutations of clients that get their map from nodes."""

from __future__ import annotations

from tests.mutations.registry import mutation
from tests.simulator.patch import Patch
from zkv.core.client.liveness import Liveness
from zkv.core.node.cluster.introductions import Introductions


@mutation
def rule_75_nodes_offer_no_map(patch: Patch) -> None:
    """A node names its managers, but hands out no map."""
    patch.set(Introductions, "has_map_to_offer", lambda self: False)


@mutation
def rule_75_clients_ask_only_the_manager(patch: Patch) -> None:
    """A client whose manager is silent does not ask the nodes in its map for a newer one."""
    patch.set(Liveness, "_ask_next_node", lambda self: None)
