"""Give a node's map, settings and managers to a process that has no manager, so that a client can start (SAFETY 75).

The caller gets only what a manager would give it. `Intake` has already checked its secret against the table of users.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from zkv import __version__
from zkv.core import cluster_version
from zkv.core.endpoints import LOCAL_NODES
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import Introduction
from zkv.core.transport.token_bucket import TokenBuckets


@dataclass
class Introductions:
    """Replies with INTRODUCTION."""

    state: NodeState
    manager_link: ManagerLink
    limiter: TokenBuckets
    list_managers: Callable[[], Sequence[str]]

    def on_request(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Reply to a frame that was meant for a manager. Only a HELLO asks for the map."""
        state = self.state
        if not self.limiter.take(source, state.now_ms):
            return
        managers = list(self.list_managers())
        if not self.has_map_to_offer():
            state.outbox.send(source, Introduction(managers, {}))
            return
        settings = state.recorded_settings() | {cluster_version.MANAGER_RELEASE: __version__}
        if self.manager_link.has_local_nodes:
            settings[LOCAL_NODES] = True
        needs_map = header.kind == wire.HELLO and header.map_version < state.map.version
        state.outbox.send(source, Introduction(managers, settings, state.map.to_wire() if needs_map else None))

    def has_map_to_offer(self) -> bool:
        """Return whether the node has a map, and no sign that another cluster has taken the place of its own."""
        return bool(self.state.map.version) and self.manager_link.trouble is None
