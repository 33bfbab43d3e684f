"""The cluster begins with joint shards, which part and gather again amid the other faults (SAFETY 76)."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import ClassVar, Final

from tests.simulator.run import Part
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import JOINT, PARTING

POLL_MS: Final = 20.0
JOINT_LEASES: Final = (2.0, 5.0, 20.0)
"""The mean times for which the operator leaves the shards joint, as multiples of `lease_ms`."""


class JointPart(Part):
    """Adds an operator who changes `joint_shards`, and drains the nodes that other faults have added."""

    required_counters: ClassVar = ("joint steps", "joint locks", "shards parted", "shards gathered")
    companions: ClassVar = {"transactions": 4, "watched": 2, "gateway": 1, "recipes": 1, "": 1}

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        """Give the cluster several shards, and as many replicas as nodes."""
        nodes = max(settings.replicas, min(settings.nodes, 3))
        return replace(settings, nodes=nodes, replicas=nodes, shards=max(2, settings.shards), joint_shards="auto")

    def start(self) -> None:
        """Start the operator."""
        self._rng = random.Random(f"{self.run.seed} joint")
        self._joint_ms = self._rng.choice(JOINT_LEASES) * self.sim.settings.lease_ms
        self._bond = self.sim.map.bond
        self._count_changes()
        self._later(self._joint_ms, self._part)

    def _later(self, mean_ms: float, action: Callable[[], None]) -> None:
        def act() -> None:
            if self.run.in_fault_phase:
                action()

        self.sim.clock.after(self._rng.uniform(0.0, 2 * mean_ms), act)

    def _part(self) -> None:
        self.sim.send_admin("set", joint_shards="never")
        self._later(self.sim.settings.lease_ms, self._gather)

    def _gather(self) -> None:
        sim = self.sim
        sim.send_admin("set", joint_shards="auto")
        for name in list(sim.nodes)[sim.settings.replicas :]:
            sim.send_admin("drain", name=name, force=False)
        self._later(self._joint_ms, self._part)

    def _count_changes(self) -> None:
        sim = self.sim
        if sim.map.bond != self._bond:
            self._bond = sim.map.bond
            sim.counters["shards parted"] += self._bond == PARTING
            sim.counters["shards gathered"] += self._bond == JOINT
        if self.run.in_fault_phase:
            sim.clock.after(POLL_MS, self._count_changes)

    def check(self) -> None:
        """Check that no joint write was torn."""
        self.sim.commit_checker.check_joint_writes()
