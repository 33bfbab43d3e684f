"""Give a simulated cluster what the runtime adds for users: the identities of connections, and the nodes' files."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.simulator.processes import NodeProcess
from tests.simulator.variants.operated_cluster import OperatedCluster
from zkv.core.node.node import Node
from zkv.core.protocol.addresses import DirectRoute, direct_route
from zkv.core.users import UserTable


class UserCluster(OperatedCluster):
    """A cluster with a secret.

    Unlike the runtime, it keeps the connections of removed users open, so that the cores must refuse their requests.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.identities: dict[str, Callable[[bytes], bytes]] = {}
        """Client -> what gives its routes their identity. Other clients have the member secret."""
        self.users_files: dict[str, tuple[int, UserTable]] = {}
        """Node name -> the cluster and the table on its disk."""
        super().__init__(*args, **kwargs)

    def create_node_core(self, name: str, boot: int, endpoint: str) -> Node:
        core = super().create_node_core(name, boot, endpoint)
        core.state.stats.process = core.state.stats.process._replace(secrets=1)
        return core

    def start_node(self, name: str) -> NodeProcess:
        process = super().start_node(name)
        cluster, table = self.users_files.get(name, (0, UserTable()))
        if cluster == process.core.map.cluster:
            process.core.users.merge(table)
        return process

    def from_node(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        if self.has_drives and process.core.users.table.digest:
            self.users_files[process.name] = process.core.map.cluster, process.core.users.table
        super().from_node(process, address, frame)

    def _deliver(self, sender: str, receiver: str, message: Any) -> bool:
        identify = self.identities.get(sender)
        if identify is not None:
            route, frame = message
            message = direct_route(route, identify(b"")) if isinstance(route, DirectRoute) else identify(route), frame
        return super()._deliver(sender, receiver, message)
