"""Give a simulated cluster an operator, whose commands change a table that the manager and all nodes keep."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from tests.simulator.cluster import SimCluster
from tests.simulator.processes import ManagerProcess, NodeProcess, SimulatedProcess
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Admin, AdminReply, encode, read
from zkv.core.shardmap import UP

REPEAT_MS: Final = 30.0
STATE_LOSSES: Final = ("managers with an old state", "managers without a state")


class OperatedCluster(SimCluster):
    """A cluster with an operator."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.unconfirmed: dict[str, Callable[[Mapping[str, Any]], None]] = {}
        """The route of each command that is not confirmed yet -> the function to call when it is."""
        self.witnesses: dict[str, set[str]] = {}
        """Table -> the nodes that have confirmed its last change: by name if they have disks, or else by process."""
        self._commands = 0
        self._wall_offset_ms = 0
        super().__init__(*args, **kwargs)

    def command(self, verb: str, arguments: dict[str, Any], on_confirmed: Callable[[Mapping[str, Any]], None]) -> None:
        """Repeat a command until the manager replies that all nodes that are up have the change."""
        self._commands += 1
        route = f"operator{self._commands}"
        self.unconfirmed[route] = on_confirmed
        self._repeat(route, encode(Admin(verb, arguments), 0, 1, 0, 0))

    def _repeat(self, route: str, frame: bytes) -> None:
        """Send a command. It bypasses the network, which could deliver it after the next one."""
        if route in self.unconfirmed:
            if not self.manager.paused:
                self.manager.receive(route.encode(), frame)
            self.clock.after(REPEAT_MS, partial(self._repeat, route, frame))

    def _deliver(self, sender: str, receiver: str, message: Any) -> bool:
        if receiver in self.unconfirmed and message[1][wire.KIND_OFFSET] == wire.ADMIN_REPLY:
            is_done, progress = read(AdminReply, message[1])
            if is_done and progress["is_decided"] and not progress["behind"]:
                self.unconfirmed.pop(receiver)(progress)
        return super()._deliver(sender, receiver, message)

    def record_witnesses(self, table: str, has_change: Callable[[NodeProcess], bool]) -> None:
        """Remember which nodes have the change that has just been confirmed."""
        nodes = filter(has_change, self.nodes.values())
        self.witnesses[table] = set(map(self._witness_name, nodes)) or {"the manager"}

    def may_have_lost_change(self, table: str, manager: ManagerProcess) -> bool:
        """Return whether a state has been lost, and no node that this manager considers up has the last change."""
        up = [self.by_boot[boot] for boot, member in manager.core.roster.members.items() if member.state == UP]
        is_forgotten = table in self.witnesses and self.witnesses[table].isdisjoint(map(self._witness_name, up))
        return is_forgotten and any(self.counters[loss] for loss in STATE_LOSSES)

    def _witness_name(self, node: NodeProcess) -> str:
        return node.name if self.has_drives else node.pid

    def start_manager(self) -> ManagerProcess:
        """Start a manager whose wall clock is not behind its predecessor's, because the clock orders changes."""
        manager = super().start_manager()
        self._wall_offset_ms = max(self._wall_offset_ms, manager.wall_ms - int(manager.born_ms))
        manager.wall_ms = self._wall_offset_ms + int(manager.born_ms)
        return manager

    def _broadcast_targets(self) -> list[SimulatedProcess]:
        """Leave out the many clients and nodes that have exited, whose beacons would fill a throttled link."""
        return [process for process in self.processes.values() if process.alive]
