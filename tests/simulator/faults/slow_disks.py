"""Make the disks of single nodes or of all nodes slow, stall them, and let their syncs fail (SAFETY 34, 70)."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from tests.simulator.cluster import SimCluster
from tests.simulator.disk import SimDisk

INTERVAL_MS: Final = (200.0, 2500.0)
STALL_MS: Final = (20.0, 100.0, 400.0, 1200.0)
SLOWNESS: Final = (1.0, 1.0, 10.0, 40.0)
"""The factors by which the disks of a run may be slower than usual."""
SHARED_SHARE: Final = 0.3
"""The fraction of faults that reach all disks at once."""
FAILURE_SHARE: Final = 0.3
"""The fraction of stalls that end in an error, in the runs that allow errors."""


class SlowDisks:
    """The faults of one run's disks, other than a lack of room."""

    def __init__(self, sim: SimCluster, may_inject: Callable[[], bool]) -> None:
        self._sim = sim
        self._rng = random.Random(f"{sim.seed} slow disks")
        self._may_inject = may_inject
        self.may_fail: Callable[[], bool] = lambda: False
        """Returns whether a disk may report errors now."""
        self._touched: list[SimDisk] = []

    def begin(self) -> None:
        """Inject a fault from time to time."""
        self._sim.clock.after(self._rng.uniform(*INTERVAL_MS), self._stall)

    def _stall(self) -> None:
        sim = self._sim
        rng = self._rng
        drives = [node.drive for _, node in sorted(sim.nodes.items()) if node.drive is not None]
        if not drives or not self._may_inject():
            return
        duration_ms = rng.choice(STALL_MS)
        fails = self.may_fail() and rng.random() < FAILURE_SHARE
        for drive in drives if rng.random() < SHARED_SHARE else [rng.choice(drives)]:
            self._touched.append(drive)
            drive.slowness = rng.choice(SLOWNESS)
            drive.stalls_until_ms = sim.clock.now_ms + duration_ms
            drive.stalls_writes = rng.random() < 0.5
            if fails:
                drive.is_failing = True
                sim.clock.after(duration_ms + rng.choice(STALL_MS), partial(_repair, drive))
        sim.counters["disks stalled"] += 1
        self.begin()

    def heal(self) -> None:
        """Make all disks fast again."""
        for drive in self._touched:
            drive.slowness = 1.0
            drive.stalls_until_ms = 0.0
            _repair(drive)


def _repair(drive: SimDisk) -> None:
    drive.is_failing = False
