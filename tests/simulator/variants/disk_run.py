"""A simulation run in which all nodes repeatedly crash at once (a *full stop*) and recover from their disks.

The usual faults continue, also during recovery. If the manager crashes with the nodes, some of their machines may lose
power too, so that their disks lack the unsynced appends. With the durability "disk" that may happen to all of them, and
otherwise one replica of each shard keeps everything. No write may be lost. At the end, when all nodes have restarted,
every key must be readable.

Managers and nodes are also restored from backups (`tests.simulator.faults.backups`). Some runs have a *long outage*, in
which a restored manager runs alone for long enough to start a timeline of its own before the nodes return.

In every run, nodes are also asked to stop, alone or together, and return later
(`tests.simulator.faults.planned_stops`).

In half of the runs, another program also fills and frees the disks (`tests.simulator.faults.full_disks`). Once they are
free, every node must log again without help, and every shard must accept writes.

After a full stop, cluster time advances by the wall clock. Keys therefore expire only in the runs with correct clocks.

With the durability "disk", writes and syncs also fail, until a node has been restored. The node then exits, and
must return without an operator.

After a restore, the cluster may wait for a process that no longer exists. The simulated operator declares it dead only
if the status asks for that, and only if the restore has erased its data. If the status reports diverged maps, the
operator starts each side alone (`tests.simulator.checks.diverged_sides`).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from tests.checkers.linearizability import LOG
from tests.checkers.violations import Violation
from tests.simulator.checks.diverged_sides import check_both_sides
from tests.simulator.checks.in_step import QUIET_WAL_COUNTERS
from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.cluster import SimCluster
from tests.simulator.faults.backups import Backups
from tests.simulator.faults.full_disks import FullDisks
from tests.simulator.faults.planned_stops import PlannedStops
from tests.simulator.processes import WALL_MS, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from tests.simulator.run import Part, mixes_freely
from tests.simulator.variants.disaster_run import DisasterRun
from tests.simulator.variants.operated_cluster import STATE_LOSSES
from tests.simulator.wal_driver import MAX_LOST_APPENDS
from tests.simulator.workload import APPEND, EXPIRE
from zkv.core import cluster_version
from zkv.core.epochs import MAPS_PER_MS_BITS, ORIGIN_MS
from zkv.core.manager.effects import Persist
from zkv.core.manager.membership import disk_reports
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS
from zkv.core.settings import ClusterSettings

FAULT_PHASE_MS: Final = 6000.0
SPILL_SHARE: Final = 0.5
"""The fraction of runs in which values are spilled to disk."""
FILL_SHARE: Final = 0.5
"""The fraction of runs in which disks fill up."""
SETTLE_MS: Final = 30.0
"""Replaces `disk_reports.SETTLE_MS`, which would outlast most full disks and most managers of a run."""
LIMIT_BYTES: Final = 10**6
CLONE_SHARE: Final = 0.3
"""The fraction of full stops after which a machine is cloned."""
CLONE: Final = "twin"
CLONE_MS: Final = 40.0
"""How long a clone runs."""
PADDING: Final = "." * 300
FULL_STOP_INTERVAL_MS: Final = (500.0, 3500.0)
"""Range of the time between two full stops."""
LONG_OUTAGE_SHARE: Final = 0.5
"""The fraction of runs that have a long outage is this times `RESTORE_SHARE`."""
LONG_OUTAGE_MS: Final = NO_MEMBERS_WAIT_MS + 1500.0
RESTORE_SHARE: Final = 0.4
"""The fraction of the manager's crashes in a full stop after which it is restored. The same holds for a node."""
REJOIN_MS: Final = 20_000.0
"""Time limit after the last fault for every shard to have a live replica again."""
COUNTERS: Final = (
    "crashes of all nodes",
    "nodes restarted with data",
    "power failures",
    "entries expired",
    "nodes started from a copied disk",
    "nodes restored from a backup",
    "managers restored from an abandoned timeline",
    "long outages",
    *RULE_COUNTERS[67],
    *RULE_COUNTERS[72],
    *QUIET_WAL_COUNTERS.values(),
    "segments dropped",
    "values read from disks",
    "offers compared",
    "kept entries removed",
    "appends sent whole for overflow",
    *RULE_COUNTERS[41],
)


class DiskCluster(SimCluster):
    """A simulated cluster whose nodes have disks."""

    has_drives = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.clones: dict[bytes, int] = {}
        """Route of a node on a cloned machine -> boot id of the original node."""
        self.is_in_outage = False
        """Whether no node can be started."""
        self.on_new_timeline: Callable[[], None] | None = None
        """Called when the first map of a timeline is durable, and not yet published."""
        self.restored_pids: set[str] = set()
        """The node processes whose disks have since been replaced by a backup."""
        super().__init__(*args, **kwargs)

    def start_node(self, name: str) -> NodeProcess:
        if self.is_in_outage:
            return self.nodes.get(name) or next(iter(self.nodes.values()))
        return super().start_node(name)

    def persist(self, effect: Persist) -> None:
        changed = effect.delta.shards if effect.delta else {}
        for shard, entry in changed.items():
            copy = self.by_boot[entry.primary].core.state.storage.stale.copies.get(shard)
            if copy:
                self.commit_checker.resume_from(shard, entry.primary, copy.report.position)
        for boot in self.manager.core.roster.suspended:
            self.counters["nodes suspended"] += any(
                boot in self.map.shards[shard].replicas and boot not in entry.replicas
                for shard, entry in changed.items()
            )
        super().persist(effect)
        if self.on_new_timeline and effect.delta is not None and effect.delta.version != effect.delta.base + 1:
            self.on_new_timeline()

    def _deliver(self, sender: str, receiver: str, message: Any) -> bool:
        """Deliver a frame, unless it has outlived the restore of its sender's disk, which takes far longer.

        Such frames could make the manager keep that node as the only replica, after its data is gone.
        """
        return sender not in self.restored_pids and super()._deliver(sender, receiver, message)

    def step_process(self, process: SimulatedProcess) -> None:
        """Run a step, but let the manager hear a clone only while it also hears the original.

        Otherwise the clone could not be told from a restart of the original (SAFETY 36).
        """
        if self.clones and isinstance(process, ManagerProcess):
            detector = process.core.roster._detector
            soon_ms = self.settings.suspect_ms / 2
            lately = {
                boot for boot, sign_ms in detector._last_frame_ms.items() if detector.awake_ms - sign_ms < soon_ms
            }
            lately = {boot for boot in lately if self.by_boot[boot].alive}
            process.inbox = [
                received
                for received in process.inbox
                if received[0] not in self.clones or self.clones[received[0]] in lately
            ]
        super().step_process(process)

    def start_manager(self) -> ManagerProcess:
        manager = super().start_manager()  # with standbys, this is the leader, which may have been running for long
        manager.advance_date(int(self.clock.now_ms) + WALL_MS)
        # Clients ignore lower versions, so the clock must not be behind that of a manager whose map they have.
        seen = (process.core.map.version for process in self.processes.values() if isinstance(process, ClientProcess))
        version = max(seen, default=0)
        if version > manager.core.map.version:
            manager.advance_date(ORIGIN_MS + (version >> MAPS_PER_MS_BITS) + 1)
        return manager


class DiskPart(Part):
    """Disks, and several full stops."""

    sim: DiskCluster
    cluster_class = DiskCluster
    required_counters = COUNTERS

    def prepare(self) -> None:
        self.rng = random.Random(self.run.seed ^ 0xD15C)
        restores = mixes_freely(self.run.seed) or all(part.allows_restores for part in self.run.parts.values())
        self.restore_share = RESTORE_SHARE if restores else 0.0
        self.backups = Backups(self.sim, self.rng, lambda: self.run.in_fault_phase)
        self.sim.on_new_timeline = self.backups.on_new_timeline if self.restore_share else None
        self._is_outage_due = self._draw_restore() and self.rng.random() < LONG_OUTAGE_SHARE
        self.run.fault_phase_ms = FAULT_PHASE_MS
        if self._is_outage_due:
            self.run.fault_phase_ms += LONG_OUTAGE_MS
        self.sim.supervised = False  # the supervisor crashes with the nodes
        self.run.workload.counter_keys = []
        self.run.workload.log_keys = [f"{LOG}{number}" for number in range(2)]
        self.run.workload.kinds += [APPEND] * 2
        if self.sim.has_wrong_clocks:
            self.run.expires = False
            self.run.kinds[EXPIRE] = self.run.read
        self.run.declarable_boots = self.backups.erased  # the restart of any other node proves its death
        if self.sim.settings.overflow == "disk":
            self.run.workload.padding = PADDING  # smaller values are not spilled
        self.sim.spill_bytes = self.rng.choice((1, 2000, 6000))

    @contextmanager
    def overrides(self) -> Iterator[None]:
        """Shorten the manager's wait for disks. Add a disaster once the run has restored the limits of the cores."""
        settle_ms = vars(disk_reports)["SETTLE_MS"]
        vars(disk_reports)["SETTLE_MS"] = SETTLE_MS
        try:
            yield
        finally:
            vars(disk_reports)["SETTLE_MS"] = settle_ms
        if self.restore_share:
            self.sim.counters.update(DisasterRun(self.sim.seed, self.sim.settings).run().counters)

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        settings = replace(settings, on_loss="keep", memory_limit_bytes=0)
        if self.run.rng.random() < SPILL_SHARE:
            settings = replace(settings, overflow="disk", memory_limit_bytes=LIMIT_BYTES, eviction="none")
        return settings

    def start(self) -> None:
        if self.restore_share:
            self.backups.begin()
        self.sim.copy_checker.expects_adoptions = True
        # A power failure without syncs, and a restore, each rely on one intact replica, whose disk must keep working.
        self.run.slow_disks.may_fail = lambda: self.sim.durability == "disk" and not self.sim.restored_pids
        rng = random.Random(f"{self.run.seed} full")
        if rng.random() < FILL_SHARE:
            FullDisks(self.sim, rng, lambda: self.run.in_fault_phase).begin()
        rng = random.Random(f"{self.run.seed} stops")
        PlannedStops(self.sim, rng, lambda: self.run.in_fault_phase, self.run.faults.revive_manager).begin()
        self._schedule_full_stop()

    # --- Full stops ---------------------------------------------------------------------------------------------------

    def _schedule_full_stop(self) -> None:
        self.sim.clock.after(self.rng.uniform(*FULL_STOP_INTERVAL_MS), self._full_stop)

    def _start_clone(self) -> None:
        """Start a node on a copy of the disk of another node, which keeps running (SAFETY 36)."""
        sim = self.sim
        roster = self.sim.manager.core.roster
        running = [name for name, process in sorted(sim.nodes.items()) if roster.is_responsive(process.boot)]
        if not self.run.in_fault_phase or sim.is_in_outage:
            return
        if running and sim.manager.alive and sim.drives is not None:
            name = self.rng.choice(running)
            sim.drives[CLONE] = sim.drives[name].backup()
            sim.start_node(CLONE)
            sim.clones[sim.nodes[CLONE].pid.encode()] = sim.nodes[name].boot
            sim.counters["nodes started from a copied disk"] += 1
            sim.clock.after(CLONE_MS, self._stop_clone)

    def _stop_clone(self) -> None:
        """Stop the clone. If the original stopped responding, the clone would be taken for its restart."""
        sim = self.sim
        if CLONE in sim.nodes and sim.drives is not None:
            if sim.nodes[CLONE].alive:
                sim.crash_node(CLONE)
            del sim.nodes[CLONE], sim.drives[CLONE]

    def _full_stop(self) -> None:
        """Crash all nodes at once, and usually the manager too."""
        self._stop_clone()
        if not self.run.in_fault_phase:
            return
        if self.rng.random() < CLONE_SHARE:
            self.sim.clock.after(self.rng.uniform(*FULL_STOP_INTERVAL_MS), self._start_clone)
        sim = self.sim
        rng = self.rng
        sim.counters["crashes of all nodes"] += 1
        sim.is_in_outage = self._is_outage_due
        self._is_outage_due = False
        outage_ms = LONG_OUTAGE_MS if sim.is_in_outage else 0.0
        at_once = sim.manager.alive and (sim.is_in_outage or rng.random() < 0.7)
        if at_once:
            sim.crash_manager()
            is_restored = sim.is_in_outage or self._draw_restore()
            start = self.backups.restore_manager if is_restored else self.run.faults.revive_manager
            sim.clock.after(rng.choice((1.0, 100.0, 1000.0)), start)
        dead = [name for name, process in sorted(sim.nodes.items()) if process.alive]
        for name in dead:
            sim.crash_node(name)
        if at_once:
            self._cut_power(dead)
            if dead and self._draw_restore():
                name = rng.choice(dead)
                if self.backups.restore_node(name):
                    sim.restored_pids.update(node.pid for node in sim.by_boot.values() if node.name == name)
        sim.counters["long outages"] += sim.is_in_outage
        sim.clock.after(outage_ms, partial(self._end_full_stop, sorted(sim.nodes) if sim.is_in_outage else dead))

    def _draw_restore(self) -> bool:
        return self.restore_share > 0 and self.rng.random() < self.restore_share

    def _end_full_stop(self, names: list[str]) -> None:
        """Restart the nodes, each after its own delay."""
        sim = self.sim
        rng = self.rng
        sim.is_in_outage = False
        for name in names:
            if not sim.torn or rng.random() < 0.9:  # otherwise it is restarted by another fault or at the end
                sim.clock.after(rng.choice((5.0, 50.0, 500.0, 3500.0)), partial(self._start, name))
        self._schedule_full_stop()

    def _cut_power(self, names: list[str]) -> None:
        """Discard the last unsynced appends on some disks, but leave each shard a replica with all commits."""
        sim = self.sim
        rng = self.rng
        assert sim.drives is not None
        if sim.durability == "disk":
            for name in names:
                drive = sim.drives[name]
                sim.counters["unsynced appends lost"] += len(drive) > sim.nodes[name].synced
                drive.lose(sim.nodes[name].synced)
            sim.counters["power failures"] += 1
            return
        spared: set[int] = set()
        for shard in sim.map.shards:
            spared.add(rng.choice(self.backups.intact(shard.replicas) or shard.replicas))
        for name in names:
            if sim.nodes[name].boot not in spared and rng.random() < 0.5:
                drive = sim.drives[name]
                lost = rng.randrange(MAX_LOST_APPENDS)
                drive.lose(max(sim.nodes[name].synced, len(drive) - lost))
                sim.torn.add(name)
                self.backups.record_loss(name)
                sim.counters["power failures"] += 1

    def _start(self, name: str) -> None:
        if not self.sim.nodes[name].alive:
            self.sim.start_node(name)

    def heal(self) -> None:
        """Free all disks, and restart all nodes."""
        for volume in self.sim.volumes.values():
            volume.free()
        self._stop_clone()
        self.sim.is_in_outage = False
        for name, process in sorted(self.sim.nodes.items()):
            if process.alive and process.is_terminated:
                self.sim.crash_node(name)
            self._start(name)

    def check_recovery(self) -> None:
        sim = self.sim
        if not self.run.wait(self._have_rejoined, REJOIN_MS):
            # Managers that were restored from different states may each have led some nodes (SAFETY 30).
            named = sim.manager.core.status().get("diverged")
            if named and sum(sim.counters[loss] for loss in STATE_LOSSES) > 1:
                check_both_sides(sim, named)
                return
            raise Violation("unavailable", f"nodes with their data do not rejoin: {self.run.describe_cluster()}")
        if not self.run.wait(lambda: not self._troubles(), REJOIN_MS):
            raise Violation("no-convergence", f"nodes do not log although their disks are free: {self._troubles()}")
        # The earlier boot of a restored node is not proven dead, so the manager awaits it for a while (SAFETY 28).
        if sim.restored_pids and not self.run.wait(lambda: sim.manager.core.clock.is_known, NO_MEMBERS_WAIT_MS):
            raise Violation("unavailable", f"the manager has not recovered cluster time: {self.run.describe_cluster()}")

    def check_settled(self) -> None:
        status = self.sim.manager.core.status()
        left = status.get("diverged")
        if status["cluster_version"] != cluster_version.CURRENT:  # all simulated nodes support it
            left = "the cluster version"
        if left:
            raise Violation("no-convergence", f"the manager has not recovered {left}: {self.run.describe_cluster()}")

    def _troubles(self) -> dict[str, str]:
        nodes = (node for node in self.sim.nodes.values() if node.alive)
        troubles = {node.pid: node.core.state.wal.disk.trouble for node in nodes}
        return {pid: trouble for pid, trouble in troubles.items() if trouble}

    def _have_rejoined(self) -> bool:
        """Return whether every shard has a live replica, and every live node has the newest map."""
        newest = self.sim.map
        versions = {boot: node.core.map.version for boot, node in self.sim.by_boot.items() if node.alive}
        is_lost = any(versions.keys().isdisjoint(shard.replicas) for shard in newest.shards)
        return not is_lost and set(versions.values()) == {newest.version}
