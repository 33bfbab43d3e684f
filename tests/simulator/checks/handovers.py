"""Check that a stopping node leaves a shard only to an heir (SAFETY 72).

A map is judged in the step that decides it. While a slow state store saves the map, its heir may announce a stop too.
That node then keeps the shard, as it does if its announcement arrives just after the map is saved.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.checkers.violations import Violation
from tests.simulator.checks.replica_counts import CountCheckingManager
from tests.simulator.faults.random_reconfig import RandomManager
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.effects import Effect, Persist
from zkv.core.shardmap import UP, Delta, ShardMap


class CheckedManager(RandomManager, CountCheckingManager):
    """A manager whose handovers and numbers of replicas are checked."""

    def step(
        self,
        frames: Sequence[tuple[bytes, bytes]],
        now_ms: float,
        probes: Sequence[tuple[int, bool]] = (),
        wall_ms: int = 0,
        layout: str | None = None,
    ) -> list[Effect]:
        old = self.map
        effects = super().step(frames, now_ms, probes, wall_ms, layout)
        for effect in effects:
            if isinstance(effect, Persist) and effect.delta is not None:
                _check_handover(self.state, old, effect.delta)
                _check_suspension(self.state, old, effect.delta)
        return effects


def _check_suspension(state: ClusterState, old: ShardMap, delta: Delta) -> None:
    """Check that a suspended node that is up leaves a shard only to a replica that is up too (SAFETY 70)."""
    members = state.map.members
    suspended = {boot for boot in state.roster.suspended if boot in members and members[boot].state == UP}
    for number, entry in delta.shards.items() if suspended else ():
        leaving = suspended.intersection(old.shards[number].replicas).difference(entry.replicas)
        if leaving and not state.map.has_replica_up(entry):
            raise Violation("discarded-copy", f"a suspended node has left shard {number} without a replica: {entry}")


def _check_handover(state: ClusterState, old: ShardMap, delta: Delta) -> None:
    """Check that a map which hands over shards leaves each to a replica that stays, and gives away no last WAL."""
    if delta.version != state.stops.handover_version:
        return
    members = state.map.members
    stopping = state.roster.stopping
    for number, entry in delta.shards.items():
        staying = [members[boot] for boot in entry.replicas if members[boot].state == UP and boot not in stopping]
        needs_wal = any(members[boot].disk for boot in old.shards[number].replicas if boot not in entry.replicas)
        if not any(member.disk or not needs_wal for member in staying):
            raise Violation("discarded-copy", f"a stopping node has left shard {number} without an heir: {entry}")
