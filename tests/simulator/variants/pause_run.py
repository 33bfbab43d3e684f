"""Pause machines at random, so that their clocks stop, and check that cluster time survives (SAFETY 28).

The checks of leases assume clocks that keep counting, so these pauses have a cluster and a generator of their own.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from tests.simulator.unchecked import UncheckedCluster
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.settings import ClusterSettings

SEED_INTERVAL: Final = 4
"""One in this many seeds without parts also has a `PauseRun`."""
ROUNDS: Final = 2
PAUSES_MS: Final = (100.0, 400.0, 700.0, 2000.0, 4000.0)
SETTLE_MS: Final = 2500.0
MAX_BEHIND_MS: Final = 500.0
"""A node may be 250 ms behind a peer, which may have followed the manager back by as much."""
MAX_AHEAD_MS: Final = 2.0
WRITE_INTERVAL_MS: Final = 100.0
TTL_MS: Final = 60_000
PAUSE_COUNTERS: Final = ("clocks of nodes stopped", "clocks of managers stopped", "leases checked after a pause")


def time_at(process: NodeProcess | ManagerProcess) -> int:
    """Return the cluster time of a process, or 0 if it has none."""
    return process.core.state.clock.at(process.now_ms())


class PauseRun(UncheckedCluster):
    """A cluster with one writer, whose clocks do not drift. At least one node keeps running during each pause."""

    def __init__(self, seed: int) -> None:
        rng = self._faults = random.Random(f"{seed} pauses")
        super().__init__(seed, ClusterSettings(nodes=3, replicas=rng.choice((1, 2, 3, 3)), shards=4), drift=0.0)
        self._resumed: dict[SimulatedProcess, float] = {}
        """Process of the last pause -> its clock at that pause."""
        self._offsets_ms: list[float] = []
        """The cluster times before that pause, as offsets from true time."""
        self._written: list[str] = []
        self._writer = self.processes["client1"] = ClientProcess(self, "client1", subscribed=True)

    def check(self) -> Counter[str]:
        """Execute the run, and return the counters of its pauses. Raise `Violation` if a check fails."""
        self._write()
        self._advance(SETTLE_MS)
        for _ in range(ROUNDS):
            self._pause_some()
            self._advance(SETTLE_MS)
            for process in self._servers():
                self._check_time(process)
        call = self._writer.submit(operations.GET, list(self._written), None, SETTLE_MS, None)
        while not call.done:
            self._advance(WRITE_INTERVAL_MS)
        if call.failures or None in call.columns()[1]:
            raise Violation("lost-write", f"keys cannot be read after machines were paused: {call.failures}")
        return Counter({name: self.counters[name] for name in PAUSE_COUNTERS})

    def _advance(self, ms: float) -> None:
        self.run(self.clock.now_ms + ms)

    def _servers(self) -> list[NodeProcess | ManagerProcess]:
        return [self.manager, *self.nodes.values()]

    def _write(self) -> None:
        key = f"key{next(self.serials['keys'])}"
        self._writer.submit(operations.PUT, [key], [1], 1000.0, key, ttls=[TTL_MS])
        self.clock.after(WRITE_INTERVAL_MS, self._write)

    def call_finished(self, process: ClientProcess, call: Call, context: Any) -> None:
        if context is not None and not call.failures:
            self._written.append(context)

    def _pause_some(self) -> None:
        """Pause a machine. Its links return one by one, and the manager may restart meanwhile with a wrong date."""
        rng = self._faults
        nodes = rng.sample(list(self.nodes.values()), rng.choice((0, 1, 1, 2)))
        has_manager = not nodes or rng.random() < 0.4
        machine: list[SimulatedProcess] = [*nodes, self.manager] if has_manager else [*nodes]
        self.counters["clocks of nodes stopped"] += len(nodes)
        self.counters["clocks of managers stopped"] += has_manager
        self._offsets_ms = [time_at(process) - self.clock.now_ms for process in self._servers()]
        self._resumed = {process: process.now_ms() for process in machine}
        pause_ms = rng.choice(PAUSES_MS)
        for process in machine:
            process.pause_machine()
            self.clock.after(pause_ms, process.resume)
            for other in self._servers():
                if other not in machine:
                    late_ms = rng.choice((0.0, 50.0, 1000.0 if other.pid == MANAGER_PID else 200.0))
                    self._cut((other.pid, process.pid), pause_ms + late_ms)
        if not has_manager and rng.random() < 0.3:
            self.crash_manager()
            self.clock.after(rng.uniform(0.0, pause_ms), self._restart_manager)
        self._advance(pause_ms)

    def _restart_manager(self) -> None:
        self.start_manager()

    def _cut(self, link: tuple[str, str], lasting_ms: float) -> None:
        self.network.partition(link, hold=self._faults.random() < 0.5)
        self.clock.after(lasting_ms, lambda: self.network.heal([link]))

    def step_process(self, process: SimulatedProcess) -> None:
        process.step()
        if not (self._resumed and isinstance(process, NodeProcess)):
            return
        if process not in self._resumed:
            self._check_time(process)
        elif self._has_new_lease(process):
            self.counters["leases checked after a pause"] += 1
            self._check_time(process)

    def _has_new_lease(self, node: NodeProcess) -> bool:
        """Return whether a peer that kept running has granted a lease that `node` requested after its pause."""
        leases = node.core.state.peers.leases
        peers = set(self.nodes.values()).difference(self._resumed)
        return any(leases.confirmed_ms(peer.boot) > self._resumed[node] for peer in peers)

    def _check_time(self, process: NodeProcess | ManagerProcess) -> None:
        offset_ms = time_at(process) - self.clock.now_ms
        if not min(self._offsets_ms) - MAX_BEHIND_MS <= offset_ms <= max(self._offsets_ms) + MAX_AHEAD_MS:
            error_ms = offset_ms - self._offsets_ms[0]
            raise Violation("clock-skew", f"cluster time at {process.pid} is off by {error_ms:.0f} ms after a pause")
