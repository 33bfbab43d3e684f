"""A simulated cluster without the global checks, for histories that those checks forbid."""

from __future__ import annotations

from tests.simulator.cluster import SimCluster
from tests.simulator.processes import NodeProcess, SimulatedProcess
from zkv.core.client.client import ClientCore
from zkv.core.manager.effects import Persist, apply_persist
from zkv.core.node.node import Node


class UncheckedCluster(SimCluster):
    """A cluster that may continue from any state of the manager and from any disks."""

    node_class = Node
    client_class = ClientCore

    def persist(self, effect: Persist) -> None:
        self.manager_state = apply_persist(self.manager_state, effect)
        self.state_history.append(self.manager_state)
        self.map = self.manager_state.map

    def check_frame(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        """Check nothing."""

    def step_process(self, process: SimulatedProcess) -> None:
        process.step()
