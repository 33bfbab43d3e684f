"""Clients that start while they cannot reach the manager, and get their first map from a node (SAFETY 75)."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, Final

from tests.simulator.cluster import MANAGER_ENDPOINT, SimCluster
from tests.simulator.processes import ClientProcess
from zkv.core.client.client import ClientCore
from zkv.core.mapsync.leader_discovery import LeaderDiscovery
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER

STARTED: Final = "clients started without a manager"
STARTED_STALE: Final = "clients started from an outdated map"
CAUGHT_UP: Final = "failovers followed without a manager"
NEWCOMER_COUNTERS: Final = STARTED, STARTED_STALE, CAUGHT_UP


class Newcomer(ClientProcess):
    """A client whose addresses name nodes. It searches among them as `zkv.runtime.transport.links` does."""

    sim: SimCluster

    def __init__(self, sim: SimCluster, pid: str, names: Sequence[str | None]) -> None:
        """`names` are those of the listed nodes, in order. None stands for the manager."""
        self._names = {f"tcp://{name}:1": name for name in names if name is not None}
        self._listed = [MANAGER_ENDPOINT if name is None else f"tcp://{name}:1" for name in names]
        self.is_cut_off = True
        """Whether its frames for the manager are lost."""
        super().__init__(sim, pid, subscribed=False)
        sim.processes[pid] = self

    @classmethod
    def with_random_list(cls, sim: SimCluster, pid: str, rng: random.Random) -> Newcomer:
        """Start a client that knows some nodes, of which one is running if any is, and perhaps the manager."""
        running = [name for name, node in sim.nodes.items() if node.alive] or list(sim.nodes)
        names = list(dict.fromkeys([rng.choice(running), *rng.sample([None, *sim.nodes], rng.randrange(3))]))
        rng.shuffle(names)
        return cls(sim, pid, names)

    def _new_core(self) -> ClientCore:
        self.leaders = LeaderDiscovery(self._listed, is_member=False)
        return super()._new_core()

    def send(self, address: int | bytes, frame: bytes) -> None:
        if address != MANAGER:
            super().send(address, frame)
            return
        for endpoint, request in [*self.leaders.requests(self.now_ms(), frame), (self.leaders.current, frame)]:
            if endpoint in self._names:
                if node := self.sim.nodes.get(self._names[endpoint]):
                    self.sim.network.send(self.pid, node.pid, (self.pid.encode(), request))
            elif not self.is_cut_off:
                super().send(MANAGER, request)

    def receive(self, source: Any, frame: bytes) -> None:
        if source == MANAGER:
            endpoint = MANAGER_ENDPOINT
        elif frame[wire.KIND_OFFSET] == wire.INTRODUCTION and not self.core.map.version:
            endpoint = f"tcp://{self.sim.by_boot[source].name}:1"
        else:
            super().receive(source, frame)
            return
        former = self.leaders.current
        if self.leaders.receive(endpoint, frame, self.now_ms()):
            super().receive(MANAGER, frame)
        if self.leaders.current != former:
            self.core.liveness.on_manager_changed()
            self.wake_in(0.0)

    def step(self) -> None:
        had_map = bool(self.core.map.version)
        if not had_map and self._has_running_source():  # the runtime probes the nodes together with the manager
            self.probe_results = [(peer, None) for peer, _ in self.probe_results]
        super().step()
        if not had_map and self.core.liveness.lacks_welcome:
            self.sim.counters[STARTED] += 1
            self.sim.counters[STARTED_STALE] += self.core.map.version < self.sim.map.version

    def _has_running_source(self) -> bool:
        sources = self.leaders.map_sources
        running = {name for name, node in self.sim.nodes.items() if node.alive}  # a listed node may have been removed
        return any(name in running for endpoint, name in self._names.items() if endpoint in sources)
