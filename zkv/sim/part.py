"""The interface of a *part*, which adds one feature to a simulation run: its workload, its faults and its checks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, ClassVar

from zkv.core.settings import ClusterSettings
from zkv.sim.cluster import SimCluster

if TYPE_CHECKING:
    from zkv.sim.run import SimRun


class Part:
    """One part of a run, which calls these methods in the order of their definition.

    Any parts can meet in a run. Each therefore needs its own keys, names of processes and random generator.
    """

    required_counters: ClassVar[Sequence[str]] = ()
    """Counters that must be nonzero after many seeds. Otherwise the part has not tested what it is meant to test."""
    companions: ClassVar[Mapping[str, int]] = {"": 1}
    """The parts of which the seed adds one to this part, with their weights. "" stands for none."""
    cluster_class: ClassVar[type[SimCluster]] = SimCluster
    """The cluster of a run derives from the classes of all its parts."""

    sim: SimCluster
    """The cluster, which exists from `prepare` on."""

    def __init__(self, run: SimRun) -> None:
        self.run = run

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        """Return the randomly drawn settings, adjusted for this part."""
        return settings

    def prepare(self) -> None:
        """Adjust the run's workload and faults, and add observers, before any process has taken a step."""

    def overrides(self) -> AbstractContextManager[object]:
        """Return a context in which the rest of the run takes place."""
        return nullcontext()

    def start(self) -> None:
        """Start the clients and faults, once the cluster has formed. They act while `run.in_fault_phase` is true."""

    def heal(self) -> None:
        """End the faults of this part, just before the run ends its own."""

    def check_recovery(self) -> None:
        """Wait for what must happen before the healed cluster can serve reads."""

    def keys(self) -> list[str]:
        """Return the keys of this part that are in the history, and that the run reads after healing."""
        return []

    def check_healed(self) -> None:
        """Check the cluster once the surviving shards have all their replicas. Not called if no cluster is left."""

    def check_settled(self) -> None:
        """Check the cluster after all other checks of liveness, before the run stops a node for good."""

    def check(self) -> None:
        """Check what has been recorded during the whole run."""
