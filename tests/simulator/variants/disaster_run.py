"""A run in which nodes stop in any order, and any of their disks are lost or restored from backups (SAFETY 67).

Acknowledged writes can then be lost, so the history is not linearizable, and the run checks this instead: after an
operator has done what the status advises, every shard has all committed writes that any remaining disk had. Each seed
that restores backups ends with such a run, on a cluster of its own.

The nodes return in any order. Meanwhile they may crash again, also while they load an adopted copy, and the source of a
backfill may be lost with its disk.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.checks.kept_copies import complete_copies
from tests.simulator.cluster import SimCluster
from tests.simulator.disk import SimDisk
from tests.simulator.processes import ClientProcess
from zkv.core import operations
from zkv.core.manager.effects import Persist
from zkv.core.node.node import Node
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Shard

KEYS: Final = [f"key{number}" for number in range(12)]
WRITES: Final = (operations.PUT, operations.APPEND, operations.APPEND, operations.DELETE)
RECOVERY_MS: Final = 40_000.0
"""Time limit for the cluster to become healthy once all nodes run."""
ADVICE_MS: Final = 300.0
"""Interval at which the operator reads the status."""


class DisasterCluster(SimCluster):
    """A cluster whose shards may continue from copies that lack committed writes."""

    has_drives = True
    drives: dict[str, SimDisk]

    def persist(self, effect: Persist) -> None:
        if effect.delta is not None and self.map.version:
            for shard, entry in effect.delta.shards.items():
                was = self.map.shards[shard]
                if entry.created_epoch != was.created_epoch:
                    self._check_newest(shard, 0)
                elif not any(self.by_boot[boot].alive for boot in was.replicas) and entry.primary not in was.replicas:
                    self._roll_back(shard, entry)
        super().persist(effect)

    def _roll_back(self, shard: int, entry: Shard) -> None:
        """Check the copy from which a lost shard continues, and forget the commits that it lacks."""
        core = self.by_boot[entry.primary].core
        recovered = core.wal.recovered_positions()
        position = (recovered | complete_copies(core)).get(shard)
        if position is None:
            raise Violation("missing-commit", f"shard {shard} continues on {core.name}, which has no copy of it")
        self._check_newest(shard, position)
        self.commit_checker.adopted.add((shard, core.boot))
        self.commit_checker.roll_back(shard, position, self.copy_checker.contents(core, shard))

    def _check_newest(self, shard: int, position: int) -> None:
        for name in self.drives:
            if self.commit_checker.has_commit(shard, position, self.copies_on(name).get(shard, 0)):
                raise Violation("missing-commit", f"shard {shard} continues without writes that {name} has on its disk")

    def copies_on(self, name: str) -> dict[int, int]:
        """Return the positions of the complete copies on the disk of a node."""
        if self.nodes[name].alive:
            return complete_copies(self.nodes[name].core)
        core = Node(name, 2**32, "", disk=True)
        self.drives[name].replay(core, 0.0, is_torn=False)
        return complete_copies(core)


class DisasterRun:
    """One disaster, and the recovery from it."""

    def __init__(self, seed: int, settings: ClusterSettings) -> None:
        self.rng = rng = random.Random(seed ^ 0xD15A)
        # Most of this run is waiting, which takes fewer steps with long timeouts.
        timings: dict[str, Any] = {"heartbeat_ms": 250, "suspect_ms": 1000, "dead_ms": 2000, "lease_ms": 1500}
        self.sim = sim = DisasterCluster(seed, replace(settings, min_in_sync=1, **timings))
        sim.copy_checker.expects_adoptions = True
        sim.supervised = rng.random() < 0.5
        sim.spill_bytes = rng.choice((1, 6000))
        sim.network.drop = rng.choice((0.0, 0.01))
        sim.network.duplicate = rng.choice((0.0, 0.05))
        self.client = sim.processes["client"] = ClientProcess(sim, "client", subscribed=True)
        self.backups: dict[str, list[SimDisk]] = {name: [] for name in sim.nodes}
        self.surviving: list[dict[int, int]] = []
        """The copies on each disk, after the last loss of a disk."""
        self._writes = 0

    def run(self) -> SimCluster:
        """Execute the run and return the cluster. Raise `Violation` if a check fails."""
        sim = self.sim
        rng = self.rng
        self._follow_advice()
        self._write(rng.choice((3, 40)))
        for name in self._shuffled():
            self._write(rng.choice((0, 0, 6)))
            self._stop(name)
        with_manager = rng.random() < 0.5
        if with_manager:
            sim.crash_manager()
        self._damage(rng.sample(sorted(sim.nodes), rng.randrange(len(sim.nodes))))
        if with_manager:
            sim.start_manager()
        self._restart_nodes()
        self._follow_advice()
        self._check_contents()
        for process in sim.nodes.values():
            sim.collect_counters(process)
        return sim

    def _shuffled(self) -> list[str]:
        return self.rng.sample(sorted(self.sim.nodes), len(self.sim.nodes))

    def _wait(self, limit_ms: float, is_over: Callable[[], object] = bool) -> bool:
        end_ms = self.sim.clock.now_ms + limit_ms
        while not is_over():
            if not self.sim.clock.next(end_ms):
                return False
        return True

    def _write(self, calls: int) -> None:
        """Make some calls, which may fail, and sometimes back up a disk after one."""
        rng = self.rng
        for _ in range(calls):
            op = rng.choice(WRITES)
            keys = rng.sample(KEYS, rng.choice((1, 4)))
            self._writes += 1
            values = None if op == operations.DELETE else [str(self._writes).ljust(rng.choice((1, 700)))] * len(keys)
            self.client.submit(op, keys, values, 300.0, ([], None))
            self._wait(rng.choice((1.0, 400.0)), lambda: not self.client.calls)
            if rng.random() < 0.5:
                name = rng.choice(sorted(self.backups))
                self.backups[name].append(self.sim.drives[name].backup())

    def _stop(self, name: str) -> None:
        """Stop a node, at once or after a pause in which it falls out of sync."""
        process = self.sim.nodes[name]
        if self.rng.random() < 0.2:
            process.pause()
            self._wait(3000.0)
            process.resume()
            self._write(self.rng.choice((1, 20)))
        self.sim.crash_node(name)
        self._wait(self.rng.choice((0.0, 100.0, 100.0, 1500.0)))

    def _damage(self, names: list[str]) -> None:
        """Empty the disks of stopped nodes, or replace them with backups."""
        sim = self.sim
        self._wait(1000.0)  # no frame is in flight for as long as it takes to change a disk
        for name in names:
            is_restored = bool(self.backups[name]) and self.rng.random() < 0.5
            sim.drives[name] = self.rng.choice(self.backups[name]).backup() if is_restored else SimDisk()
            sim.drives[name].is_restored = is_restored
            sim.counters["disks restored in a disaster" if is_restored else "disks lost"] += 1
        self.surviving = [sim.copies_on(name) for name in sim.drives]

    def _restart_nodes(self) -> None:
        sim = self.sim
        rng = self.rng
        for name in self._shuffled():
            sim.start_node(name)
            if self._wait(rng.choice((50.0, 3000.0, 8000.0)), self._source) and rng.random() < 0.6:
                source = self._source()
                self._wait(rng.uniform(0.0, 20.0))
                sim.crash_node(source)
                sim.counters["sources of backfills lost"] += 1
                self._damage([source])
                sim.start_node(source)
            elif rng.random() < 0.3:
                sim.crash_node(name)
                sim.start_node(name)

    def _source(self) -> str:
        """Return the name of a node that is running a backfill, or ""."""
        return next((name for name, node in self.sim.nodes.items() if node.alive and node.core.backfills.running), "")

    def _loader(self) -> str:
        """Return the name of a node that is loading an adopted copy, or ""."""
        return next((name for name, node in self.sim.nodes.items() if node.core.state.storage.stale.loading), "")

    def _follow_advice(self) -> None:
        """Act on the status until the cluster is healthy."""
        sim = self.sim
        interrupts = self.rng.random() < 0.3
        end_ms = sim.clock.now_ms + RECOVERY_MS
        self._wait(2000.0)
        while (status := sim.manager.core.status())["health"] != "healthy":
            if sim.clock.now_ms > end_ms:
                raise Violation("unavailable", f"the cluster does not recover from a disaster: {status}")
            if status.get("stale_copies"):
                sim.send_admin("adopt", confirmed=status["stale_copies"])
            elif status["lost_shards"]:
                sim.send_admin("reset")
            if self._wait(ADVICE_MS, self._loader if interrupts else bool):
                name = self._loader()
                interrupts = False
                self._wait(self.rng.uniform(0.0, 3.0))
                sim.crash_node(name)
                sim.start_node(name)
                sim.counters["loads of stale copies interrupted"] += 1
                self._wait(2000.0)
            for name in sim.nodes:
                sim.start_node(name)  # a node exits if the manager has refused it for a while

    def _check_contents(self) -> None:
        sim = self.sim
        for shard, entry in enumerate(sim.map.shards):
            served = sim.by_boot[entry.primary].core.state.storage.store.positions[shard]
            newest = max(copies.get(shard, 0) for copies in self.surviving)
            if sim.commit_checker.has_commit(shard, served, newest):
                raise Violation("missing-commit", f"shard {shard} lacks writes that a disk had after the disaster")
