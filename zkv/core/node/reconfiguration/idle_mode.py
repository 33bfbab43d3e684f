"""End a node's idle mode, in which it renews no leases. `manager_link` enters the mode when the manager sends REST."""

from __future__ import annotations

from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.state import NodeState
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Awake


class IdleMode:
    """Wakes the components of an idle node."""

    def __init__(self, state: NodeState, manager_link: ManagerLink) -> None:
        self.state = state
        self.manager_link = manager_link

    def leave(self) -> None:
        """Leave idle mode, if the node is in it. The next tick requests the leases that have lapsed."""
        if self.manager_link.is_idle:
            state = self.state
            self.manager_link.leave_idle(state.now_ms)
            state.timer.request()

    def on_client_activity(self) -> None:
        """Note that a client needs this node. If the node is idle, wake it and tell the manager."""
        self.manager_link.last_request_ms = self.state.now_ms
        if self.manager_link.is_idle:
            self.state.counters["idle periods ended by clients"] += 1
            self.state.outbox.send(MANAGER, Awake())
            self.leave()
