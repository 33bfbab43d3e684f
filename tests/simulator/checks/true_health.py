"""Check that the manager's status reports a stall while it lasts, and no longer (see `zkv.core.stalls`).

Random faults end or cause a failover before they count as stalls. Some runs therefore end with a fault that no failure
detector sees: one link loses all batches, while heartbeats and leases get through.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import ClientProcess, NodeProcess
from zkv.core import operations, stalls
from zkv.core.protocol import wire
from zkv.core.shardmap import UP, shard_of

Wait = Callable[[Callable[[], bool], float], bool]
"""Runs the simulation until a condition holds, for at most a time in milliseconds. Returns whether it holds."""

REPORT_MS: Final = 6000.0
"""Time limit for the beginning or the end of a stall to show in the status."""
SEED_INTERVAL: Final = 16
"""One in this many runs ends with a blocked stream."""


def check_stalls_end(sim: SimCluster, wait: Wait) -> None:
    """Check that no stall remains after all faults were healed, unless it is due to a node that is gone."""

    def unexplained() -> list[str]:
        gone = {name for name, node in sim.nodes.items() if not _runs(node)}
        found = sim.manager.core.state.monitor.stalls.current if sim.manager.alive else []
        if _has_unresolvable_locks(sim):
            found = [stall for stall in found if stall["cause"] != stalls.LOCKS]
        return [stall["text"] for stall in found if gone.isdisjoint((stall["node"], stall["peer"]))]

    if not wait(lambda: not unexplained(), REPORT_MS):
        raise Violation("false-health", f"stalls remain after all faults were healed: {unexplained()}")


def check_blocked_stream(sim: SimCluster, client: ClientProcess, keys: Sequence[str], wait: Wait) -> None:
    """Drop all batches from a primary to a backup, and check that the status names both until that ends."""
    for key in keys:
        replicas = [sim.by_boot[boot] for boot in sim.map.shards[shard_of(key, sim.settings.shards)].replicas]
        if len(replicas) > 1 and all(map(_runs, replicas)):
            break
    else:
        return
    primary, backup = replicas[:2]
    sim.interceptor = lambda kind, sender, receiver, _: (kind, sender, receiver) == (wire.BATCH, primary, backup)
    write = sim.history.begin(client.pid, "put", key, "blocked", sim.clock.now_ms)
    client.submit(operations.PUT, [key], ["blocked"], 1000.0, ([write], lambda: None))
    if wait(lambda: _is_blocked(sim, primary, backup), 1000.0):

        def is_reported() -> bool:
            return _names_stall(sim.manager.core.status(), primary, backup)

        limit_ms = stalls.limit_ms(sim.settings) + REPORT_MS
        if not wait(lambda: not _is_blocked(sim, primary, backup) or is_reported(), limit_ms):
            health = sim.manager.core.status()["health"]
            raise Violation("false-health", f"the stream from {primary.pid} to {backup.pid} is blocked, yet {health}")
        sim.counters["blocked streams reported"] += _is_blocked(sim, primary, backup)
    sim.interceptor = None
    check_stalls_end(sim, wait)


def _runs(node: NodeProcess) -> bool:
    return node.alive and not node.paused


def _has_unresolvable_locks(sim: SimCluster) -> bool:
    """Return whether a running node has locks whose shard or home has too few replicas to accept a write.

    The nodes release locks by a write in each of those two shards, so the locks rightly remain (SAFETY 27, 47).
    """
    running = [sum(_runs(sim.by_boot[boot]) for boot in shard.replicas) for shard in sim.map.shards]
    return any(
        min(running[shard], running[lock.intent.home]) < sim.settings.resolved().min_in_sync
        for node in filter(_runs, sim.nodes.values())
        for shard, locks in node.core.state.storage.store.locks.by_shard.items()
        for lock in locks.values()
    )


def _is_blocked(sim: SimCluster, primary: NodeProcess, backup: NodeProcess) -> bool:
    """Return whether `primary` waits for `backup` to acknowledge a batch, and a running manager lists both as up."""
    peers = primary.core.state.peers
    members = sim.map.members
    stream = peers.outgoing.get(backup.boot)
    are_up = all(_runs(node) and node.boot in members and members[node.boot].state == UP for node in (primary, backup))
    has_unacked = bool(stream and stream.unacked)
    is_waiting = backup.boot in peers.backups and has_unacked
    return sim.manager.alive and are_up and is_waiting


def _names_stall(status: Mapping[str, Any], primary: NodeProcess, backup: NodeProcess) -> bool:
    named = {(stall["node"], stall["peer"]) for stall in status["stalls"]}
    return status["health"] != "healthy" and (primary.name, backup.name) in named
