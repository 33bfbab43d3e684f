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
    from zkv.sim.cluster import World
    from zkv.sim.run import Campaign

FAR_MS: Final = (175.0, 190.0)
"""One way. More questions are under way than a few round trips of neighbours would take."""


def _answers_get_lost(campaign: Campaign) -> None:
    """Clients get few answers, shards change hands often, and everybody works on one key: so the operations of one
    request are done by several primaries."""
    vars(sending)["TRY_MS"] = 20.0
    campaign.world.lost_answers = 0.8
    campaign.world.make_restless(0.1, 0.0, 0.0)
    campaign.pace *= 3
    campaign.keys = campaign.keys[:1]
    campaign.kinds = [campaign.PIPELINE]
    campaign.mixed = (operations.DELETE, operations.DELETE, operations.PUT_IF_ABSENT)
    campaign.pause_ms = 5.0


def _one_key_expires(campaign: Campaign) -> None:
    """Everybody reads the same key, which hardly lives until the next write."""
    campaign.kinds = [campaign.EXPIRE]
    campaign.expiring = campaign.expiring[:1]
    campaign.ttls_ms = (30,)
    campaign.reading = 0.95
    campaign.pause_ms = 5.0
    campaign.faults.mean_ms *= 4


def _a_long_past(campaign: Campaign) -> None:
    """Nodes leave their sets and come back, which takes long, as it goes entry by entry. Meanwhile one shard is given
    up, and begins anew, while the fill goes on for the others."""
    world, rng = campaign.world, campaign.rng
    vars(backfill).update(CHUNK_ENTRIES=1, WINDOW_CHUNKS=4)
    world.network.latency_ms = 2.0, 5.0
    world.make_restless(0.0, 0.0, 0.03)
    campaign.pause_ms = 5.0
    campaign.faults.mean_ms *= 4

    def dismiss() -> None:
        if campaign.storm:
            world.manager.core.dismissed = world.nodes[rng.choice(sorted(world.nodes))].boot
            world.clockwork.after(2 * world.settings.lease_ms, dismiss)

    dismiss()


def _part(world: World, pid: str, others: Iterable[str], lasting_ms: float) -> None:
    """Lose all frames between one process and others for a while."""
    links = [link for other in others if other != pid for link in ((pid, other), (other, pid))]
    for link in links:
        world.network.sever(link, hold=False)
    world.clockwork.after(lasting_ms, lambda: world.network.heal(links))


def _all_look_at_everything(campaign: Campaign) -> None:
    """Clients survey all shards again and again. One node after the other is cut off from all but them. So its surveys
    wait for commits that never come, until it learns that all of its shards are others' now."""
    world, rng = campaign.world, campaign.rng
    lasting_ms = 1.3 * world.settings.dead_ms
    campaign.kinds = [campaign.WALK]
    campaign.modes = (wire.SCAN_ENTRIES,)
    campaign.callers = (8,)
    campaign.early = 1.0
    campaign.pause_ms = 5.0
    campaign.faults.mean_ms *= 4

    def cut_off() -> None:
        if campaign.storm:
            pid = world.nodes[rng.choice(sorted(world.nodes))].pid
            _part(world, pid, [other for other in world.processes if not other.startswith("client")], lasting_ms)
            world.clockwork.after(2 * lasting_ms, cut_off)

    cut_off()


def _callers_give_up(campaign: Campaign) -> None:
    """Many callers share each client, and all write. Shards change hands, and no client reaches the next node for a
    while. So what the former one has refused waits, until the time of some callers is over, and not that of others."""
    world, rng = campaign.world, campaign.rng
    campaign.kinds = [campaign.WRITE]
    campaign.callers = (8,)
    campaign.pause_ms = 5.0
    campaign.faults.mean_ms *= 4
    world.make_restless(0.05, 0.0, 0.0)

    def cut_off() -> None:
        if campaign.storm:
            pid = rng.choice([node.pid for node in world.nodes.values()])
            clients = [other for other in world.processes if other.startswith("client")]
            _part(world, pid, clients, rng.uniform(0.5, 2.0) * world.settings.lease_ms)
            world.clockwork.after(2 * world.settings.lease_ms, cut_off)

    cut_off()


def _far_apart(campaign: Campaign) -> None:
    """A round trip takes most of a lease, so that many questions are under way."""
    campaign.world.network.latency_ms = FAR_MS
    vars(streams)["RESEND_BATCHES"] = 64  # one at a time would take a round trip each
    campaign.faults.mean_ms = 5 * campaign.world.settings.dead_ms
    campaign.storm_ms *= 2
    node, settings, clockwork = campaign.world.nodes["server1"], campaign.world.settings, campaign.world.clockwork
    clockwork.after(settings.dead_ms, node.pause)
    clockwork.after(settings.dead_ms + 1.1 * settings.lease_ms, node.resume)


def _a_return_is_forgotten(campaign: Campaign) -> None:
    """A node that counted as down comes back, and nobody else learns of that. It falls silent once more, the manager
    loses the change, and then the node is there again (SAFETY 30)."""
    world, when = campaign.world, campaign.when
    campaign.faults.mean_ms = 10 * campaign.storm_ms
    node = world.nodes["server1"]
    others = [(MANAGER_PID, pid) for pid in world.processes if pid not in (MANAGER_PID, node.pid)]

    def forget() -> None:
        before = world.disk
        for link in others:
            world.network.sever(link, hold=False)
        node.resume()

        def lose() -> None:
            assert before is not None
            if world.map.shards == before.map.shards:  # else the node may hold data by what nobody else knows
                node.pause()
                world.crash_manager()
                world.restart_manager_on(before)
                when(lambda: world.manager.core.recovery.over, node.resume)
            world.network.heal(others)

        when(lambda: before is not None and node.core.map.version > before.map.version, lose)

    node.pause()
    when(lambda: world.map.members[node.boot].state == DOWN, forget)


def _only_a_learner_is_left(campaign: Campaign) -> None:
    """All members of a set die but one, and another node is filled in their place. The manager has just noted that, and
    falls silent; when it is back the last member is dead, too. Only the learner has the data (SAFETY 22)."""
    world, rng, when = campaign.world, campaign.rng, campaign.when
    campaign.faults.mean_ms *= 4
    lasting_ms = 1.3 * world.settings.dead_ms

    def crash(boot: int) -> None:
        """Kill a node, unless it has the last copy of something. It comes back empty."""
        name = world.by_boot[boot].name

        def start() -> None:
            world.start_node(name)

        if world.nodes[name].boot == boot and world.may_crash(name):
            world.crash_node(name)
            world.clockwork.after(lasting_ms, start)

    def orphaned() -> list[int]:
        """Last members of sets whose learner is filled."""
        assert world.disk is not None
        shards = world.disk.map.shards
        return [shards[number].primary for number in world.disk.filled if len(shards[number].replicas) == 1]

    def strike() -> None:
        for boot in rng.choice(world.map.shards).replicas[1:]:
            crash(boot)
        when(lambda: bool(orphaned()), orphan)

    def orphan() -> None:
        if world.manager.alive:
            world.crash_manager()
            world.clockwork.after(lasting_ms, campaign.faults.revive_manager)
        crash(orphaned()[0])
        world.clockwork.after(3 * lasting_ms, strike)

    strike()


SCENES: Final[dict[int, Callable[[Campaign], None]]] = {
    3: _answers_get_lost,
    5: _one_key_expires,
    9: _a_long_past,
    11: _all_look_at_everything,
    13: _only_a_learner_is_left,
    15: _far_apart,
    17: _callers_give_up,
    21: _a_return_is_forgotten,
}
"""Seed modulo 24 -> its scene."""


def play(campaign: Campaign) -> None:
    """Begin the scene of this run, if it has one."""
    if (scene := SCENES.get(campaign.world.seed % 24)) is not None:
        campaign.world.fired["scenes"] += 1
        scene(campaign)


def takes_place_far_apart(seed: int) -> bool:
    """Whether round trips take so long that leases must not be short."""
    return SCENES.get(seed % 24) is _far_apart


__all__ = ["play", "takes_place_far_apart"]
