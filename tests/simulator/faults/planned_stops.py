"""Ask one node, several or all of them to stop, start them again, and check that they exit in time (SAFETY 72)."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from tests.checkers.violations import Violation
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import NodeProcess
from zkv.core.derived_timers import handover_ms
from zkv.core.protocol.messages import WritesPart

INTERVAL_MS: Final = (100.0, 2500.0)
STAGGER_MS: Final = (0.0, 0.0, 30.0, 300.0)
"""The delays with which the nodes of one stop get their signals."""
AWAY_MS: Final = (5.0, 50.0, 500.0, 2000.0)
REBOOT_SHARE: Final = 0.25
"""The fraction of the exits after which the manager stops too, as it does on a machine that reboots."""


class PlannedStops:
    """The fault that stops nodes in the orderly way."""

    def __init__(
        self, sim: SimCluster, rng: random.Random, may_inject: Callable[[], bool], revive_manager: Callable[[], None]
    ) -> None:
        self._sim = sim
        self._rng = rng
        self._may_inject = may_inject
        self._revive_manager = revive_manager
        self._names = sorted(sim.nodes)
        self._since_ms: dict[int, float] = {}
        """Boot id -> when that node saw the request to stop, on its own clock."""
        sim.node_observers.append(self._observe)

    def begin(self) -> None:
        """Stop some nodes from time to time."""
        self._sim.clock.after(self._rng.uniform(*INTERVAL_MS), self._stop_some)

    def _stop_some(self) -> None:
        if self._may_inject():
            rng = self._rng
            names = self._names
            for name in rng.sample(names, min(len(names), rng.choice((1, 1, 1, 2, len(names))))):
                self._sim.clock.after(rng.choice(STAGGER_MS), partial(self._stop, name))
            self.begin()

    def _stop(self, name: str) -> None:
        if self._may_inject() and self._sim.nodes[name].alive:
            self._sim.counters["planned stops"] += 1
            self._sim.nodes[name].terminate()

    def _observe(self, process: NodeProcess, applied: list[WritesPart]) -> None:
        sim = self._sim
        state = process.core.state
        if not state.is_stopping:
            return
        if process.alive:
            if state.now_ms > self._since_ms.setdefault(process.boot, state.now_ms) + handover_ms(state.settings):
                raise Violation("no-convergence", f"{process.pid} still runs after the deadline of its handover")
            return
        sim.counters["handovers confirmed"] += process.core.planned_stop.is_confirmed
        sim.clock.after(self._rng.choice(AWAY_MS), partial(self._start, process.name))
        if self._rng.random() < REBOOT_SHARE and sim.manager.alive and self._may_inject():
            sim.crash_manager()
            sim.clock.after(self._rng.choice(AWAY_MS), self._revive_manager)

    def _start(self, name: str) -> None:
        if self._may_inject() and not self._sim.nodes[name].alive:
            self._sim.start_node(name)
