"""A campaign whose nodes have disks. Again and again all of them end at once, and come back with their data.

The rest is as in other campaigns, and faults hit while the nodes return, too. If the manager ends with them some of
their machines may do so as well: then their disks lack what was written in the last moments. As long as one member of
each set has everything, nothing may be lost; and at the end, when all nodes are back, every key must be readable.

(Nothing here expires: after a full stop cluster time goes on by the wall clock, and the clocks of the simulation differ
by far more than real ones.)
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import Any, Final

from zkv.core.settings import ClusterSettings
from zkv.linearizability import Violation
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import MAX_LOST_APPENDS, WALL_MS, ClientProcess, ManagerProcess, Process, SimDisk
from zkv.sim.run import SimRun

FAULT_PHASE_MS: Final = 6000.0
SPILL_SHARE: Final = 0.5
"""Part of the runs in which values leave memory."""
LIMIT_BYTES: Final = 10**6
CLONE_SHARE: Final = 0.3
"""After how many full stops somebody copies a machine."""
CLONE: Final = "twin"
CLONE_MS: Final = 40.0
PADDING: Final = "." * 300
FULL_STOP_INTERVAL_MS: Final = (500.0, 3500.0)
"""Time between two full stops."""
REJOIN_MS: Final = 20_000.0
"""Within this time after the last fault every shard has a living member again."""


class DiskCluster(SimCluster):
    """A world whose nodes have disks."""

    has_drives = True

    def __init__(self, *given: Any, **named: Any) -> None:
        self.clones: dict[bytes, int] = {}
        """Route of a node on a copied machine -> boot id of the original."""
        super().__init__(*given, **named)

    def step_process(self, process: Process) -> None:
        """A copy is heard only while its original is: nobody could tell it from the next start (SAFETY 36)."""
        if self.clones and isinstance(process, ManagerProcess):
            detector, soon_ms = process.core.roster._detector, self.settings.suspect_ms / 2
            lately = {
                boot for boot, sign_ms in detector._last_frame_ms.items() if detector.awake_ms - sign_ms < soon_ms
            }
            lately = {boot for boot in lately if self.by_boot[boot].alive}
            process.inbox = [one for one in process.inbox if one[0] not in self.clones or self.clones[one[0]] in lately]
        super().step_process(process)

    def start_manager(self) -> ManagerProcess:
        manager = super().start_manager()
        manager.wall_ms = max(manager.wall_ms, int(self.clock.now_ms) + WALL_MS)
        return manager


class DiskRun(SimRun):
    """A run from one seed in which all nodes end at once, several times."""

    def __init__(self, seed: int, cluster_class: type[SimCluster] = DiskCluster) -> None:
        super().__init__(seed, cluster_class)
        self.variant_rng = random.Random(seed ^ 0xD15C)
        self.fault_phase_ms = FAULT_PHASE_MS
        self.sim.supervised = False  # whoever starts the nodes ends with them
        self.logs = self.counters = []  # a machine may take the last moments with it
        self.pads_values = self.sim.settings.overflow == "disk"
        """Whether values are long enough to leave memory."""
        self.sim.spill_bytes = self.variant_rng.choice((1, 2000, 6000))

    def _adjust_settings(self, settings: ClusterSettings) -> ClusterSettings:
        settings = replace(settings, on_loss="keep", memory_limit_bytes=0)
        if self.rng.random() < SPILL_SHARE:
            settings = replace(settings, overflow="disk", memory_limit_bytes=LIMIT_BYTES, eviction="none")
        return settings

    def _value(self, op: int) -> Any:
        value = super()._value(op)
        return value + PADDING if self.pads_values and isinstance(value, str) else value

    def _form(self) -> None:
        super()._form()
        self._schedule_full_stop()

    def _expire(self, client: ClientProcess, keys: list[str]) -> None:
        self._read(client, keys)

    # --- full stops ------------------------------------------------------------------------------------------------

    def _schedule_full_stop(self) -> None:
        self.sim.clock.after(self.variant_rng.uniform(*FULL_STOP_INTERVAL_MS), self._full_stop)

    def _start_clone(self) -> None:
        """Start a node on a copy of the machine of another one, which goes on (SAFETY 36)."""
        sim, roster = self.sim, self.sim.manager.core.roster
        running = [name for name, process in sorted(sim.nodes.items()) if roster.is_responsive(process.boot)]
        if self.in_fault_phase and running and sim.manager.alive and sim.drives is not None:
            name = self.variant_rng.choice(running)
            original = sim.drives[name]
            copy = sim.drives[CLONE] = SimDisk()
            copy += original
            copy.segments += original.segments
            sim.start_node(CLONE)
            assert isinstance(sim, DiskCluster)
            sim.clones[sim.nodes[CLONE].pid.encode()] = sim.nodes[name].boot
            sim.counters["machines copied"] += 1
            sim.clock.after(CLONE_MS, self._stop_clone)

    def _stop_clone(self) -> None:
        """If the original fell silent its copy would be taken for its next start."""
        sim = self.sim
        if CLONE in sim.nodes and sim.drives is not None:
            if sim.nodes[CLONE].alive:
                sim.crash_node(CLONE)
            del sim.nodes[CLONE], sim.drives[CLONE]

    def _full_stop(self) -> None:
        """End all nodes at once, and mostly the manager."""
        self._stop_clone()
        if not self.in_fault_phase:
            return
        if self.variant_rng.random() < CLONE_SHARE:
            self.sim.clock.after(self.variant_rng.uniform(*FULL_STOP_INTERVAL_MS), self._start_clone)
        sim, rng = self.sim, self.variant_rng
        sim.counters["full stops"] += 1
        at_once = sim.manager.alive and rng.random() < 0.7
        if at_once:
            sim.crash_manager()
            sim.clock.after(rng.choice((1.0, 100.0, 1000.0)), self.faults.revive_manager)
        dead = [name for name, process in sorted(sim.nodes.items()) if process.alive]
        for name in dead:
            sim.crash_node(name)
        if at_once:
            self._cut_power(dead)
        for name in dead:
            if not sim.torn or rng.random() < 0.9:  # else another fault may start it again, or the end
                sim.clock.after(rng.choice((5.0, 50.0, 500.0, 3500.0)), partial(self._start, name))
        self._schedule_full_stop()

    def _cut_power(self, names: list[str]) -> None:
        """Have some disks lose what was written last, and leave one member of each set with everything."""
        sim, rng = self.sim, self.variant_rng
        assert sim.drives is not None
        spared: set[int] = set()
        for shard in sim.map.shards:
            spared.add(rng.choice(shard.replicas))
        for name in names:
            if sim.nodes[name].boot not in spared and rng.random() < 0.5:
                drive, lost = sim.drives[name], rng.randrange(MAX_LOST_APPENDS)
                drive.lose(max(sim.nodes[name].synced, len(drive) - lost))
                sim.torn.add(name)
                sim.counters["machines that ended"] += 1

    def _start(self, name: str) -> None:
        if not self.sim.nodes[name].alive:
            self.sim.start_node(name)

    def _stop_faults(self) -> None:
        """All nodes come back in the end."""
        self._stop_clone()
        for name in sorted(self.sim.nodes):
            self._start(name)
        super()._stop_faults()

    def _declare_dead(self) -> None:
        """No operator says that a node is gone for good: all come back."""

    def _check_liveness(self) -> None:
        if not self._wait(lambda: not self._lost_shards(), REJOIN_MS):
            raise Violation(
                f"all nodes are back with their data, and shards {self._lost_shards()} are lost: {self._describe_cluster()}"
            )
        super()._check_liveness()

    def _lost_shards(self) -> list[int]:
        """Shards without a living member."""
        sim = self.sim
        alive = {boot for boot, process in sim.by_boot.items() if process.alive}
        return [number for number, shard in enumerate(sim.map.shards) if alive.isdisjoint(shard.replicas)]


__all__ = ["DiskRun"]
