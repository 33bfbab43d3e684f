"""Restore the manager and single nodes from older copies of their files (SAFETY 30, 35).

Every state that a manager has ever stored is a backup. Some of them belong to abandoned timelines, because their
manager is crashed before it publishes its first map, and is replaced by one that starts from the previous state.

A node is restored only if every shard has a replica on another, intact disk. No acknowledged write may then be lost,
and the history stays linearizable. `tests.simulator.variants.disaster_run` loses and restores disks without that
restriction.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Final

from tests.simulator.cluster import SimCluster
from tests.simulator.disk import SimDisk

BACKUP_INTERVAL_MS: Final = (100.0, 1500.0)
"""Range of the time between two backups of all nodes."""
ABANDON_SHARE: Final = 0.25
"""The fraction of timelines that are abandoned before they are published."""


class Backups:
    """The backups of one run, and the faults that restore them."""

    def __init__(self, sim: SimCluster, rng: random.Random, may_inject: Callable[[], bool]) -> None:
        self._sim = sim
        self._rng = rng
        self._may_inject = may_inject
        self._disks: dict[str, list[tuple[float, SimDisk]]] = {}
        """Node name -> the copies of its disk, each with the time at which it was made."""
        self.erased: set[int] = set()
        """The boot ids that started after a backup which has since replaced their disk."""
        self._damaged: set[int] = set()
        """The boot ids whose disks have lost some of their writes."""

    def begin(self) -> None:
        """Copy the disks of all nodes now, and again from time to time."""
        if self._may_inject():
            for name, drive in (self._sim.drives or {}).items():
                self._disks.setdefault(name, []).append((self._sim.clock.now_ms, drive.backup()))
            self._sim.clock.after(self._rng.uniform(*BACKUP_INTERVAL_MS), self.begin)

    def on_new_timeline(self) -> None:
        """Sometimes lose the first map of a timeline, which the manager has just stored."""
        sim = self._sim
        if self._may_inject() and self._rng.random() < ABANDON_SHARE:
            previous = sim.state_history[-2]
            sim.crash_manager()
            sim.clock.after(1.0, lambda: None if sim.manager.alive else sim.restart_manager_on(previous))

    def restore_manager(self) -> None:
        """Start the manager without a state or on an older one, if possible one of an abandoned timeline."""
        sim = self._sim
        rng = self._rng
        if sim.manager.alive:
            return
        formed = [state for state in sim.state_history if state.map.version]
        abandoned = [state for state in formed if not sim.map.descends_from(state.map.version)]
        if abandoned:
            sim.counters["managers restored from an abandoned timeline"] += 1
        sim.restart_manager_on(rng.choice(abandoned or formed) if abandoned or rng.random() < 0.8 else None)

    def restore_node(self, name: str) -> bool:
        """Replace the disk of a stopped node with an older copy, unless it has the only intact copy of a shard.

        Return whether the disk was replaced.
        """
        sim = self._sim
        assert sim.drives is not None
        # A restored manager may continue from the map of any node.
        maps = [sim.map, *(process.core.map for process in sim.nodes.values())]
        entries = {shard.replicas for map in maps for shard in map.shards}
        if name in self._disks and all(
            any(sim.by_boot[boot].name != name for boot in self.intact(replicas)) for replicas in entries
        ):
            made_ms, copy = self._rng.choice(self._disks[name])
            later = (node for node in sim.by_boot.values() if node.name == name and node.born_ms > made_ms)
            self.erased.update(node.boot for node in later)
            drive = sim.drives[name] = copy.backup()
            drive.is_restored = True
            self.record_loss(name)
            sim.counters["nodes restored from a backup"] += 1
            return True
        return False

    def record_loss(self, name: str) -> None:
        """Record that the disk of a node lacks writes of its earlier boots."""
        self._damaged.update(boot for boot, process in self._sim.by_boot.items() if process.name == name)

    def intact(self, boots: Iterable[int]) -> list[int]:
        """Return those of `boots` whose disks have everything that they wrote."""
        return [boot for boot in boots if boot not in self._damaged and self._has_complete_wal(boot)]

    def _has_complete_wal(self, boot: int) -> bool:
        """Return whether the WAL of a process is not marked as incomplete (SAFETY 35)."""
        node = self._sim.by_boot[boot]
        return node.drive is not None and not node.drive.is_marked


__all__ = ["Backups"]
