"""Give the nodes' disks a size, let some nodes share one, and have another program fill and free them (SAFETY 71)."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from tests.simulator.cluster import SimCluster
from tests.simulator.disk import THRESHOLDS, Volume

VOLUME_BYTES: Final = 50_000_000
RESERVES_BYTES: Final = (0, 1500, 6000)
"""A copy-on-write file system has no working reserve."""
FILL_INTERVAL_MS: Final = (200.0, 2500.0)
FULL_MS: Final = (30.0, 300.0, 1000.0, 3000.0)


class FullDisks:
    """The volumes of one run, and the fault that fills them."""

    def __init__(self, sim: SimCluster, rng: random.Random, may_inject: Callable[[], bool]) -> None:
        assert sim.drives is not None
        self._sim = sim
        self._rng = rng
        self._may_inject = may_inject
        names = sorted(sim.nodes)
        reserve_bytes = rng.choice(RESERVES_BYTES)
        count = rng.choice((1, 2, len(names)))
        for sharing in (names[first::count] for first in range(count)):
            sim.volumes |= dict.fromkeys(sharing, Volume(VOLUME_BYTES, sim.drives, sharing, reserve_bytes))

    def begin(self) -> None:
        """Fill a volume from time to time, and free it again."""
        self._sim.clock.after(self._rng.uniform(*FILL_INTERVAL_MS), self._fill)

    def _fill(self) -> None:
        if self._may_inject():
            sim = self._sim
            rng = self._rng
            volume = sim.volumes[rng.choice(sorted(sim.volumes))]
            volume.fill(leave_bytes=rng.choice((0, 0, 0, THRESHOLDS.writes_bytes // 2, THRESHOLDS.copies_bytes)))
            sim.counters["disks filled"] += 1
            sim.clock.after(rng.choice(FULL_MS), volume.free)
            self.begin()
