"""Defragment the stores of simulated nodes between their steps, as `zkv.runtime.node.resident_memory` does."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from tests.simulator.cluster import SimCluster
from tests.simulator.processes import NodeProcess

PASS_PAUSE_MS: Final = 300.0
"""Mean time between the end of a pass over one node and the start of the next pass."""
PORTION_PAUSE_MS: Final = 3.0
"""Mean time between two portions of a pass, in which the node may take steps."""
DEFRAGMENTED: Final = "bytes moved by defragmentation"


class Defragmenter:
    """Defragments one random node after another while `is_active()` is true."""

    def __init__(self, sim: SimCluster, is_active: Callable[[], bool]) -> None:
        self._sim = sim
        self._is_active = is_active
        self._rng = random.Random(f"{sim.seed} defragmentation")

    def schedule_pass(self) -> None:
        """Start the next pass after a pause."""
        self._sim.clock.after(self._rng.expovariate(1 / PASS_PAUSE_MS), self._start_pass)

    def _start_pass(self) -> None:
        if self._is_active():
            node = self._sim.nodes[self._rng.choice(sorted(self._sim.nodes))]
            self._move_portion(node, node.core.heap.defragment())

    def _move_portion(self, node: NodeProcess, portions: Iterator[int]) -> None:
        if not node.alive:
            self.schedule_pass()
            return
        moved_bytes = 0 if node.paused else next(portions, None)
        if moved_bytes is None:
            self.schedule_pass()
            return
        self._sim.counters[DEFRAGMENTED] += moved_bytes
        self._sim.clock.after(self._rng.expovariate(1 / PORTION_PAUSE_MS), partial(self._move_portion, node, portions))
