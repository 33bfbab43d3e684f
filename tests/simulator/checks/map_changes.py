"""Check that each map that the manager persists is a valid successor of the previous one."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from tests.checkers.linearizability import History
from tests.checkers.violations import Violation
from tests.simulator.checks.committed_state import CommitChecker
from tests.simulator.checks.lease_safety import LeaseChecker
from tests.simulator.checks.write_ledger import WriteLedger
from tests.simulator.network import VirtualClock
from tests.simulator.processes import NodeProcess
from zkv.core.manager.effects import Persist, StoredState
from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, Shard, ShardMap, shard_of


class MapEnvironment(Protocol):
    """What `MapChecker` needs from the simulated cluster."""

    settings: ClusterSettings
    clock: VirtualClock
    counters: Counter[str]
    by_boot: dict[int, NodeProcess]
    history: History
    ledger: WriteLedger | None
    lease_checker: LeaseChecker
    commit_checker: CommitChecker


class LossForgotten(Exception):
    """A shard continues from an outdated replica, and nothing is left that could tell the manager so (SAFETY 30).

    The manual says that a restore goes back in time, and promises nothing about the results that follow.
    """


def is_from_lost_state(old: ShardMap, new: ShardMap, effect: Persist) -> bool:
    """Return whether a manager that lost its state has no map yet, or one that it has recovered from a member."""
    if not old.version or effect.delta is not None:
        return False
    is_abandoned = new.cluster == old.cluster and not new.follows(old)
    return new.version <= old.version or is_abandoned


class MapChecker:
    """Checks the changes of the map, and tells the other checks about new epochs and shards that were reset."""

    def __init__(self, sim: MapEnvironment) -> None:
        self._sim = sim
        self.changes = 0
        """How often the map has changed."""
        self.rebuilt_ms: dict[int, float] = {}
        """Shard -> when it was last reset, or got a replica from a disk instead of a backfill."""
        self._unseen_resets: set[tuple[int, int]] = set()
        """(shard, first epoch) of the resets that no node has installed. A restored manager may still forget them."""

    def check_change(self, old: ShardMap, new: ShardMap, effect: Persist, before: StoredState | None) -> None:
        """Check that map versions and epochs only increase, and that no live node is given up.

        `old` is the newest map that was durable, and `before` is the state to which the manager has applied `effect`.
        Raise `LossForgotten` if the run has left what the manual promises.
        """
        if old.version and new.version and new.cluster != old.cluster:
            self._check_new_cluster(old, new)
            return
        is_branch = new.version and not new.follows(old) and new.version != old.version
        if is_branch and before is not None:
            # Only the lost state had the last change. No member knows it, or the manager would have recovered it.
            old = before.map
            if any(self._is_loss_forgotten(old, shard) for shard in range(len(old.shards))):
                raise LossForgotten
        if new.version < old.version:
            raise Violation("invalid-map", f"the map version decreased from {old.version} to {new.version}")
        self._check_deaths(new)
        self._sim.lease_checker.record_timers(new)
        for shard, learners in effect.backfilled.items():
            self._sim.commit_checker.check_new_replicas(shard, sorted(learners))
        for shard, now in enumerate(new.shards):
            if not old.shards or now.epoch != old.shards[shard].epoch:
                self._sim.lease_checker.record_epoch(shard, now)
        for shard, (was, now) in enumerate(zip(old.shards, new.shards, strict=False)):
            self._check_shard(shard, was, now)
        if new.version > old.version:
            self.changes += 1

    def _is_loss_forgotten(self, recovered: ShardMap, shard: int) -> bool:
        """Return whether a shard has gone on without its surviving replicas, and only dead nodes knew of that."""
        entry = recovered.shards[shard]
        survivors = {boot for boot in entry.replicas if self._sim.by_boot[boot].alive}
        if not survivors:
            return False
        witnesses = []
        for node in self._sim.by_boot.values():
            installed = node.core.map
            if installed.cluster != recovered.cluster or not installed.shards:
                continue
            later = installed.shards[shard]
            is_reset = later.created_epoch > entry.created_epoch
            if is_reset or (later.epoch > entry.epoch and survivors.isdisjoint(later.replicas)):
                witnesses.append(node)
        if not witnesses:
            return False  # the lost change has had no effect
        return not any(node.alive or node.sim.has_drives for node in witnesses)

    def _check_new_cluster(self, old: ShardMap, new: ShardMap) -> None:
        """Check that no replica of the former cluster is alive."""
        for shard, (was, now) in enumerate(zip(old.shards, new.shards, strict=True)):
            self._sim.lease_checker.record_epoch(shard, now)
            self._shard_was_reset(shard, was, now)

    def _check_deaths(self, new: ShardMap) -> None:
        by_boot = self._sim.by_boot
        for member in new.members.values():
            if member.state == DEAD and by_boot[member.boot].alive:
                raise Violation(
                    "false-death", f"{by_boot[member.boot].pid} is alive, but the map lists it as dead (SAFETY 32)"
                )

    def _check_shard(self, shard: int, was: Shard, now: Shard) -> None:
        if now.epoch < was.epoch or (now.epoch == was.epoch and now.replicas != was.replicas):
            raise Violation("invalid-map", f"shard {shard} changed without a higher epoch, from {was} to {now}")
        if not {*was.replicas, *was.learners}.issuperset(now.replicas):
            self.rebuilt_ms[shard] = self._sim.clock.now_ms
        if now.created_epoch > was.created_epoch:
            self._shard_was_reset(shard, was, now)
        elif now.replicas != was.replicas and (shard, now.created_epoch) not in self._unseen_resets:
            self._sim.commit_checker.check_new_replicas(shard, set(now.replicas).difference(was.replicas))

    def _shard_was_reset(self, shard: int, was: Shard, now: Shard) -> None:
        self._sim.counters["shards reset"] += 1
        self.rebuilt_ms[shard] = self._sim.clock.now_ms
        alive = [self._sim.by_boot[boot].pid for boot in was.replicas if self._sim.by_boot[boot].alive]
        if alive:
            raise Violation("false-death", f"shard {shard} was reset although it has live replicas: {', '.join(alive)}")
        self._unseen_resets.add((shard, now.created_epoch))

    def record_resets(self, installed: ShardMap) -> None:
        """Void the earlier writes of the shards whose reset a node is the first to install (SAFETY 33)."""
        if not installed.shards:
            return
        for shard, epoch in sorted(self._unseen_resets):
            if installed.shards[shard].created_epoch >= epoch:
                self._unseen_resets.remove((shard, epoch))
                base = epoch << wire.COUNTER_BITS
                self._sim.commit_checker.reset(shard, base)
                if self._sim.ledger is not None:
                    self._sim.ledger.reset(shard, base, self._sim.clock.now_ms)
                for key in list(self._sim.history.operations):
                    if shard_of(key, self._sim.settings.shards) == shard:
                        self._sim.history.reset(key, base, self._sim.clock.now_ms)
