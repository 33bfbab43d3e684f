"""What processes learn from their operating systems: that a port refuses connections, or that one has broken."""

from __future__ import annotations

import random
from typing import Final, Protocol

from tests.simulator.direct import DirectNetwork
from tests.simulator.network import Network, VirtualClock
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from zkv.core.protocol.addresses import MANAGER

PROBE_MS: Final = (0.5, 5.0)
"""Range of the time that a port probe takes, and that a client needs to notice a broken connection."""


class PortEnvironment(Protocol):
    """What `Ports` needs from the simulated cluster."""

    rng: random.Random
    clock: VirtualClock
    network: Network
    direct: DirectNetwork
    forwarded: bool
    manager: ManagerProcess
    processes: dict[str, SimulatedProcess]
    by_boot: dict[int, NodeProcess]

    def has_manager(self) -> bool: ...


class Ports:
    """Answers the probes of ports, breaks connections, and tells the clients about that."""

    def __init__(self, sim: PortEnvironment) -> None:
        self._sim = sim

    def probe(self, manager: ManagerProcess, boot: int) -> None:
        """Probe a node's port for the manager. Only a dead process or a forwarder refuses the connection."""
        process = self._sim.by_boot.get(boot)
        link = (manager.pid, process.pid if process else "")

        def complete() -> None:
            refuses = process is not None and (self._sim.forwarded or not process.alive)
            if manager.alive and refuses and link not in self._sim.network.partitioned:
                manager.probes.append((boot, True))
                manager.wake_in(0.0)

        self._sim.clock.after(self._sim.rng.uniform(*PROBE_MS), complete)

    def probe_for_client(self, client: ClientProcess, peer: int) -> None:
        """Probe a peer's port for a client. Only a dead process refuses the connection."""
        process = self._sim.manager if peer == MANAGER else self._sim.by_boot[peer]

        def complete() -> None:
            if (client.pid, process.pid) not in self._sim.network.partitioned:
                alive = self._sim.has_manager() if peer == MANAGER else process.alive
                client.probe_results.append((peer, None if alive else "connection refused"))
                client.wake_in(0.0)

        self._sim.clock.after(self._sim.rng.uniform(*PROBE_MS), complete)

    def reset(self, first: str, other: str) -> None:
        """Break the connection between two processes."""
        self._sim.network.reset((first, other))
        self._sim.network.reset((other, first))
        self._sim.direct.reset(first, other)
        ends = self._sim.processes[first], self._sim.processes[other]
        for client, peer in (ends, ends[::-1]):
            if isinstance(client, ClientProcess) and not isinstance(peer, ClientProcess):
                self._disconnect(client, peer.boot if isinstance(peer, NodeProcess) else MANAGER)

    def disconnect_clients(self, peer: int) -> None:
        """Break the connections of all clients to a process that has exited."""
        for client in [process for process in self._sim.processes.values() if isinstance(process, ClientProcess)]:
            self._disconnect(client, peer)

    def _disconnect(self, client: ClientProcess, peer: int) -> None:
        """Tell a client that its connection broke, unless it is partitioned from the peer.

        The notice may overtake frames that are in flight.
        """
        pid = MANAGER_PID if peer == MANAGER else self._sim.by_boot[peer].pid

        def notify() -> None:
            if (pid, client.pid) not in self._sim.network.partitioned:
                client.broken.append(peer)
                client.wake_in(0.0)

        self._sim.clock.after(self._sim.rng.uniform(*PROBE_MS), notify)
