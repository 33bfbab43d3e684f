"""Follow "Diverged maps" in docs/operating/troubleshooting.md, and check that the sides keep the data (SAFETY 30).

The operator stops the cluster, and starts each side with its own disks. Both sides must come to serve all shards, and
each shard must continue on one of them from a copy with all its commits. Real processes test the dump and the load.
"""

from __future__ import annotations

from collections.abc import Collection

from tests.checkers.violations import Violation
from tests.simulator.checks.kept_copies import complete_copies
from tests.simulator.checks.liveness import HEAL_MS, STABLE_MS
from tests.simulator.cluster import SimCluster
from tests.simulator.unchecked import UncheckedCluster
from zkv.core.manager.effects import StoredState
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD


def check_both_sides(sim: SimCluster, named: Collection[str]) -> None:
    """Stop a cluster whose status has `named` some nodes as diverged, and start each side alone."""
    for process in sim.processes.values():
        process.kill()
    sides = _start_side(sim, named, None), _start_side(sim, sim.nodes.keys() - set(named), sim.manager_state)
    for shard in range(sim.settings.shards):
        if sim.commit_checker.has_commit(shard, max(side[shard] for side in sides), 2**64):
            raise Violation("missing-commit", f"neither side of diverged maps has all commits of shard {shard}")
    sim.counters["diverged maps"] += 1


def _start_side(sim: SimCluster, names: Collection[str], stored: StoredState | None) -> list[int]:
    """Start all nodes, of which only those in `names` have their disks, and adopt or reset the lost shards.

    Return the position from which each shard has continued.
    """
    assert sim.drives is not None
    side = UncheckedCluster(sim.rng.getrandbits(32), sim.settings)
    for process in side.processes.values():
        process.kill()
    side.drives = {name: sim.drives[name] for name in names}
    side.map = sim.map
    side.by_boot.update(sim.by_boot)
    side.restart_manager_on(stored)
    copies = {name: complete_copies(side.start_node(name).core) for name in sim.nodes}
    while side.clock.now_ms < HEAL_MS:
        for name in sim.nodes:
            side.start_node(name)  # a node exits if the manager has refused it for a while
        side.run(side.clock.now_ms + STABLE_MS)
        status = side.manager.core.status()
        if status["health"] == "healthy":
            return [_first_position(side, shard, copies) for shard in range(sim.settings.shards)]
        if side.manager.core.recovery.is_stuck or status["awaited"]:
            members = side.manager.core.roster.members.values()
            gone = [member.boot for member in members if member.state != DEAD and not side.by_boot[member.boot].alive]
            side.send_admin("declare-dead", boots=gone + side.manager.core.recovery.unheard)
        if status["lost_shards"]:
            side.send_admin("adopt" if status.get("stale_copies") else "reset")
    raise Violation("unavailable", f"the side of {sorted(names)} does not recover from diverged maps: {status}")


def _first_position(side: SimCluster, shard: int, copies: dict[str, dict[int, int]]) -> int:
    """Return the newest position that the first live replicas of a shard had on their disks, or 0 after a reset."""
    entries = (state.map.shards[shard] for state in side.state_history if state.map.shards)
    first = next(entry for entry in entries if side.by_boot[entry.primary].alive)
    position = max(copies[side.by_boot[boot].name].get(shard, 0) for boot in first.replicas)
    return position if wire.epoch_of(position) >= side.map.shards[shard].created_epoch else 0
