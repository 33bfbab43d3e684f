"""Rare situations that chance alone hardly ever brings about: some seeds play a *scene* that makes them likely.

A scene begins once the cluster has formed. It changes the habits of the run, or has one thing happen after the other;
the rest goes on as the seed decides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from zkv.core import operations
from zkv.core.client import sending
from zkv.core.node.replication import backfill, streams
from zkv.core.protocol import wire
from zkv.core.shardmap import DOWN
from zkv.sim.processes import MANAGER_PID

if TYPE_CHECKING:
    from zkv.sim.cluster import SimCluster
    from zkv.sim.run import SimRun

HIGH_LATENCY_MS: Final = (175.0, 190.0)
"""One way. More questions are under way than a few round trips of neighbours would take."""


def _lossy_replies(run: SimRun) -> None:
    """Clients get few answers, shards change hands often, and everybody works on one key: so the operations of one
    request are done by several primaries."""
    vars(sending)["ATTEMPT_MS"] = 20.0
    run.sim.reply_loss = 0.8
    run.sim.set_reconfig_rates(0.1, 0.0, 0.0)
    run.timeout_scale *= 3
    run.keys = run.keys[:1]
    run.kinds = [run.PIPELINE]
    run.mixed = (operations.DELETE, operations.DELETE, operations.PUT_IF_ABSENT)
    run.pause_ms = 5.0


def _hot_expiring_key(run: SimRun) -> None:
    """Everybody reads the same key, which hardly lives until the next write."""
    run.kinds = [run.EXPIRE]
    run.expiring = run.expiring[:1]
    run.ttls_ms = (30,)
    run.read_share = 0.95
    run.pause_ms = 5.0
    run.faults.mean_ms *= 4


def _slow_backfills(run: SimRun) -> None:
    """Nodes leave their sets and come back, which takes long, as it goes entry by entry. Meanwhile one shard is given
    up, and begins anew, while the fill goes on for the others."""
    sim, rng = run.sim, run.rng
    vars(backfill).update(CHUNK_ENTRIES=1, WINDOW_CHUNKS=4)
    sim.network.latency_ms = 2.0, 5.0
    sim.set_reconfig_rates(0.0, 0.0, 0.03)
    run.pause_ms = 5.0
    run.faults.mean_ms *= 4

    def dismiss() -> None:
        if run.in_fault_phase:
            sim.manager.core.backup_to_drop = sim.nodes[rng.choice(sorted(sim.nodes))].boot
            sim.clock.after(2 * sim.settings.lease_ms, dismiss)

    dismiss()


def _partition(sim: SimCluster, pid: str, others: Iterable[str], lasting_ms: float) -> None:
    """Lose all frames between one process and others for a while."""
    links = [link for other in others if other != pid for link in ((pid, other), (other, pid))]
    for link in links:
        sim.network.partition(link, hold=False)
    sim.clock.after(lasting_ms, lambda: sim.network.heal(links))


def _scans_on_isolated_nodes(run: SimRun) -> None:
    """Clients survey all shards again and again. One node after the other is cut off from all but them. So its surveys
    wait for commits that never come, until it learns that all of its shards are others' now."""
    sim, rng = run.sim, run.rng
    lasting_ms = 1.3 * sim.settings.dead_ms
    run.kinds = [run.SCAN]
    run.modes = (wire.SCAN_ENTRIES,)
    run.callers = (8,)
    run.early_ack_share = 1.0
    run.pause_ms = 5.0
    run.faults.mean_ms *= 4

    def cut_off() -> None:
        if run.in_fault_phase:
            pid = sim.nodes[rng.choice(sorted(sim.nodes))].pid
            _partition(sim, pid, [other for other in sim.processes if not other.startswith("client")], lasting_ms)
            sim.clock.after(2 * lasting_ms, cut_off)

    cut_off()


def _callers_time_out(run: SimRun) -> None:
    """Many callers share each client, and all write. Shards change hands, and no client reaches the next node for a
    while. So what the former one has refused waits, until the time of some callers is over, and not that of others."""
    sim, rng = run.sim, run.rng
    run.kinds = [run.WRITE]
    run.callers = (8,)
    run.pause_ms = 5.0
    run.faults.mean_ms *= 4
    sim.set_reconfig_rates(0.05, 0.0, 0.0)

    def cut_off() -> None:
        if run.in_fault_phase:
            pid = rng.choice([node.pid for node in sim.nodes.values()])
            clients = [other for other in sim.processes if other.startswith("client")]
            _partition(sim, pid, clients, rng.uniform(0.5, 2.0) * sim.settings.lease_ms)
            sim.clock.after(2 * sim.settings.lease_ms, cut_off)

    cut_off()


def _high_latency(run: SimRun) -> None:
    """A round trip takes most of a lease, so that many questions are under way."""
    run.sim.network.latency_ms = HIGH_LATENCY_MS
    vars(streams)["RESEND_BATCHES"] = 64  # one at a time would take a round trip each
    run.faults.mean_ms = 5 * run.sim.settings.dead_ms
    run.fault_phase_ms *= 2
    node, settings, clock = run.sim.nodes["server1"], run.sim.settings, run.sim.clock
    clock.after(settings.dead_ms, node.pause)
    clock.after(settings.dead_ms + 1.1 * settings.lease_ms, node.resume)


def _manager_forgets_rejoin(run: SimRun) -> None:
    """A node that counted as down comes back, and nobody else learns of that. It falls silent once more, the manager
    loses the change, and then the node is there again (SAFETY 30)."""
    sim, when = run.sim, run.when
    run.faults.mean_ms = 10 * run.fault_phase_ms
    node = sim.nodes["server1"]
    others = [(MANAGER_PID, pid) for pid in sim.processes if pid not in (MANAGER_PID, node.pid)]

    def forget() -> None:
        before = sim.manager_state
        for link in others:
            sim.network.partition(link, hold=False)
        node.resume()

        def lose() -> None:
            assert before is not None
            if sim.map.shards == before.map.shards:  # else the node may hold data by what nobody else knows
                node.pause()
                sim.crash_manager()
                sim.restart_manager_on(before)
                when(lambda: sim.manager.core.recovery.is_done, node.resume)
            sim.network.heal(others)

        when(lambda: before is not None and node.core.map.version > before.map.version, lose)

    node.pause()
    when(lambda: sim.map.members[node.boot].state == DOWN, forget)


def _only_learner_survives(run: SimRun) -> None:
    """All members of a set die but one, and another node is filled in their place. The manager has just noted that, and
    falls silent; when it is back the last member is dead, too. Only the learner has the data (SAFETY 22)."""
    sim, rng, when = run.sim, run.rng, run.when
    run.faults.mean_ms *= 4
    lasting_ms = 1.3 * sim.settings.dead_ms

    def crash(boot: int) -> None:
        """Kill a node, unless it has the last copy of something. It comes back empty."""
        name = sim.by_boot[boot].name

        def start() -> None:
            sim.start_node(name)

        if sim.nodes[name].boot == boot and sim.may_crash(name):
            sim.crash_node(name)
            sim.clock.after(lasting_ms, start)

    def orphaned() -> list[int]:
        """Last members of sets whose learner is filled."""
        assert sim.manager_state is not None
        shards = sim.manager_state.map.shards
        return [shards[number].primary for number in sim.manager_state.backfilled if len(shards[number].replicas) == 1]

    def strike() -> None:
        for boot in rng.choice(sim.map.shards).replicas[1:]:
            crash(boot)
        when(lambda: bool(orphaned()), orphan)

    def orphan() -> None:
        if sim.manager.alive:
            sim.crash_manager()
            sim.clock.after(lasting_ms, run.faults.revive_manager)
        crash(orphaned()[0])
        sim.clock.after(3 * lasting_ms, strike)

    strike()


SCHEDULES: Final[dict[int, Callable[[SimRun], None]]] = {
    3: _lossy_replies,
    5: _hot_expiring_key,
    9: _slow_backfills,
    11: _scans_on_isolated_nodes,
    13: _only_learner_survives,
    15: _high_latency,
    17: _callers_time_out,
    21: _manager_forgets_rejoin,
}
"""Seed modulo 24 -> its scene."""


def start_schedule(run: SimRun) -> None:
    """Begin the scene of this run, if it has one."""
    if (schedule := SCHEDULES.get(run.sim.seed % 24)) is not None:
        run.sim.counters["scenes"] += 1
        schedule(run)


def has_high_latency(seed: int) -> bool:
    """Whether round trips take so long that leases must not be short."""
    return SCHEDULES.get(seed % 24) is _high_latency


__all__ = ["start_schedule", "has_high_latency"]
