"""Follow "Diverged maps" in docs/operating/troubleshooting.md, and check that the sides keep the data (SAFETY 30).

The operator stops the cluster, and starts each side with its own disks. Both sides must come to serve all shards, and
one of them must have the committed writes of each shard. A test with real processes covers the dump and the load.
"""

from __future__ import annotations

from collections.abc import Collection

from zkv.checkers.violations import Violation
from zkv.core.manager.effects import StoredState
from zkv.sim.checks.liveness import HEAL_MS, STABLE_MS
from zkv.sim.cluster import SimCluster
from zkv.sim.unchecked import UncheckedCluster


def check_both_sides(sim: SimCluster, named: Collection[str]) -> None:
    """Stop a cluster whose status has `named` some nodes as diverged, and start each side alone."""
    for process in sim.processes.values():
        process.kill()
    sides = _start_side(sim, named, None), _start_side(sim, sim.nodes.keys() - set(named), sim.manager_state)
    for shard in range(sim.settings.shards):
        primaries = (side.by_boot[side.map.shards[shard].primary] for side in sides)
        if all(sim.commit_checker.missing_commit(primary.core, shard) for primary in primaries):
            raise Violation("missing-commit", f"neither side of diverged maps has all commits of shard {shard}")
    sim.counters["diverged maps"] += 1


def _start_side(sim: SimCluster, names: Collection[str], stored: StoredState | None) -> SimCluster:
    """Start all nodes, of which only those in `names` have their disks, and adopt or reset the lost shards."""
    assert sim.drives is not None
    side = UncheckedCluster(sim.rng.getrandbits(32), sim.settings)
    for process in side.processes.values():
        process.kill()
    side.drives, side.map = {name: sim.drives[name] for name in names}, sim.map
    side.by_boot.update(sim.by_boot)
    side.restart_manager_on(stored)
    while side.clock.now_ms < HEAL_MS:
        for name in sim.nodes:
            side.start_node(name)
        side.run(side.clock.now_ms + STABLE_MS)
        status = side.manager.core.status()
        if status["health"] == "healthy":
            return side
        if status["lost_shards"]:
            side.send_admin("adopt" if status.get("stale_copies") else "reset")
    raise Violation("unavailable", f"the side of {sorted(names)} does not recover from diverged maps: {status}")
