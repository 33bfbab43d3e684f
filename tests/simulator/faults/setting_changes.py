"""An operator who changes `replicas` and `min_in_sync` while the other faults go on (SAFETY 74)."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from tests.simulator.cluster import SimCluster

SEED_SHARE: Final = 0.25
"""The fraction of the seeds that have this fault."""
INTERVAL_LEASES: Final = (0.2, 2.0, 2.0, 5.0)
"""The mean times between two commands, as multiples of `lease_ms`. The shortest overtakes a change in progress."""


class SettingChanges:
    """The fault that sends `zkv admin set` with random values. The manager may refuse them."""

    def __init__(self, sim: SimCluster, may_inject: Callable[[], bool]) -> None:
        self._sim = sim
        self._may_inject = may_inject
        self._rng = random.Random(f"{sim.seed} settings")
        self._most_replicas = min(sim.settings.nodes, sim.settings.scatter_width + 1)

    def begin(self) -> None:
        """Start sending commands, if the seed has this fault."""
        if self._rng.random() < SEED_SHARE:
            self._schedule()

    def _schedule(self) -> None:
        mean_ms = self._rng.choice(INTERVAL_LEASES) * self._sim.settings.lease_ms
        self._sim.clock.after(self._rng.uniform(0.0, 2 * mean_ms), self._send)

    def _send(self) -> None:
        if not self._may_inject():
            return
        rng = self._rng
        replicas = rng.randint(1, self._most_replicas)
        min_in_sync = rng.choice((0, 0, rng.randint(1, replicas)))
        changes = rng.choice(
            (
                {"replicas": replicas},
                {"replicas": replicas, "min_in_sync": min_in_sync},
                {"min_in_sync": rng.randint(0, self._sim.settings.replicas)},
            )
        )
        self._sim.send_admin("set", **changes)
        self._schedule()
