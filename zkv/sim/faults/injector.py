"""The faults of a run: processes die or stop, links are cut or slow, managers lose their state.

Each seed has a few kinds of faults, not all (swarm testing: Groce et al., ISSTA 2012): many bugs need several faults of
one kind in a row, or the absence of another kind. Faults last about as long as a lease, or as the silence after which a
node counts as dead, because decisions fall at these times.

Many faults wait for a `Moment`: a frame of a certain kind is about to arrive, or a node has just done something rare.
Between a decision and its news there are microseconds; chance alone hits them once in ten thousand seeds.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.shardmap import UP
from zkv.sim.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, Process

if TYPE_CHECKING:
    from zkv.sim.cluster import World

Link = tuple[str, str]

NODES_LIMIT: Final = 7
MOMENTS: Final[tuple[int | str, ...]] = (
    wire.MAP_DELTA,
    wire.MAP_DELTA,
    wire.MAP,
    wire.ACTIVE,
    wire.FILLED,
    wire.FILLED,
    wire.FILLED_ACK,
    wire.TAIL_PULL,
    wire.TAILS,
    wire.FENCE,
    wire.FENCED,
    wire.GRANT,
    wire.READ_GRANT,
    wire.BATCH,
    wire.BATCH,
    wire.ACK,
    wire.ACK,
    wire.REQUEST,
    wire.REPLY,
    wire.DEAD,
    wire.JOIN,
    "takeovers",
    "takeovers",
    "reconciles with a tail",
    "tails adopted",
    "demotions",
    "fills begun",
    "fills reported",
    "chunks taken",
    "fenced entries",
    "lease expiries",
    "re-sends",
)
"""What a fault may wait for: the arrival of a frame of this kind, or the growth of this counter of a node."""
PLACES: Final[dict[str, tuple[int | str, ...]]] = {
    "struck between decision and news": (wire.MAP_DELTA, wire.MAP),
    "struck between chunks and report": (wire.FILLED, wire.FILLED_ACK, "chunks taken", "fills reported"),
    "struck in a takeover": (
        wire.TAIL_PULL,
        wire.TAILS,
        wire.FENCE,
        wire.FENCED,
        wire.ACTIVE,
        "takeovers",
        "reconciles with a tail",
        "tails adopted",
    ),
    "struck at a lease's end": (wire.GRANT, wire.READ_GRANT, "lease expiries"),
}
"""Counter -> the moments it counts."""
PAUSES: Final = {"node pauses": NodeProcess, "manager pauses": ManagerProcess, "client pauses": ClientProcess}
FAULTS: Final = (
    "node crashes",
    *PAUSES,
    "cuts",
    "frames held up",
    "connections broken",
    "slow links",
    "node joins",
    "nodes drained",
    "backups dismissed",
    "manager crashes",
    "managers with an old state",
    "managers without a state",
    "second managers",
    "leaders cut off",
    "register time-outs",
)
"""The counters of what is done to the cluster."""
WAITS_MS: Final = 1500.0
"""A fault that has waited for its moment for so long is given up."""


class Moment(NamedTuple):
    """What a fault waits for."""

    what: int | str
    passes: int
    """How many of them are let pass first."""


class Faults:
    """All faults of one run."""

    def __init__(self, world: World, rng: random.Random, clients: list[ClientProcess], mean_ms: float) -> None:
        """`mean_ms`: mean time between two faults."""
        self.world = world
        self.rng = rng
        self.clients = clients
        self.mean_ms = mean_ms
        self.lull_until_ms = 0.0
        """Until this time no client begins a call."""
        settings = world.settings
        lease_ms, dead_ms = settings.lease_ms, settings.dead_ms
        self.lapses_ms: tuple[float, ...] = (
            0.1 * lease_ms,
            0.5 * lease_ms,
            0.9 * lease_ms,
            lease_ms,
            1.05 * lease_ms,
            1.15 * lease_ms,
            1.05 * dead_ms,
            1.3 * dead_ms,
            1.6 * dead_ms,
            3.0 * dead_ms,
        )
        """How long a fault may last."""
        kinds: list[tuple[int, Callable[[], None]]] = [
            (3, self._crash),
            (2, self._pause),
            (2, self._cut),
            (2, self._isolate),
            (1, self._reset),
            (1, self._slow),
            (1, self._crash_manager),
            (1, self._pause_manager),
            (1, self._forget),
            (1, self._mislead),
            (1, self._pause_client),
            (2, self._depose),
            (1, self._deafen),
            (1, self._quarrel),
            (3, self._strike_fill),
            (1, self._join),
            (2, self._drain),
            (1, self._rebalance),
            (1, self._lose_everything),
            (1, self._rebirth),
            (1, self._dismiss),
            (1, self._lull),
        ]
        chosen = [kind for kind in kinds if rng.random() < 0.5] or kinds
        # Dead nodes have to come back, or there are soon none left to hit.
        self._chosen = [fault for weight, fault in chosen for _ in range(weight)] + [self._restart] * max(
            1, len(chosen) // 4
        )
        self._ambushes = rng.choice((0.0, 0.5, 0.8))
        """Share of the faults that wait for a moment."""
        self._moments: list[int | str] = rng.sample(MOMENTS, rng.choice((1, 3, 8)))
        self._over = False

    # --- the storm -------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Cause faults until `end`."""
        self.world.clockwork.after(self.rng.expovariate(1 / self.mean_ms), self._next)

    def end(self) -> None:
        """Begin no more faults. Those under way end by themselves."""
        self._over = True
        self.world.watch = None

    def _next(self) -> None:
        if self._over:
            return
        if self.rng.random() >= self._ambushes:
            self.rng.choice(self._chosen)()
        elif self.world.watch is None:
            self._lie_in_wait()
        self.world.clockwork.after(self.rng.expovariate(1 / self.mean_ms), self._next)

    def _lapse_ms(self) -> float:
        return self.rng.choice(self.lapses_ms)

    # --- at the right moment ---------------------------------------------------------------------------------------

    def _lie_in_wait(self) -> None:
        """Choose a moment. Strike when it comes, or give up."""
        world, rng = self.world, self.rng
        moment = Moment(rng.choice(self._moments), passes=rng.choice((0, 0, 1, 3)))
        left = moment.passes

        def met(what: int | str, sender: Process | None, receiver: Process, message: Any) -> bool:
            """Return whether the frame must not be delivered."""
            nonlocal left
            if what != moment.what:
                return False
            left -= 1
            if left >= 0:
                return False
            world.watch = None
            world.fired["ambushes"] += 1
            for name, kinds in PLACES.items():
                world.fired[name] += what in kinds
            return self._strike(sender, receiver, message)

        def give_up() -> None:
            if world.watch is met:
                world.watch = None

        world.watch = met
        world.clockwork.after(WAITS_MS, give_up)

    def _strike(self, sender: Process | None, receiver: Process, message: Any) -> bool:
        """Disturb the link, or hit one of its ends and perhaps another node."""
        rng = self.rng
        gone = False
        if sender is not None and rng.random() < 0.35:
            # Delay or lose the frame, and those that follow it on the link.
            link = sender.pid, receiver.pid
            hold = rng.random() < 0.7
            self.world.network.sever(link, hold=hold)
            self.world.fired["frames held up"] += 1
            if hold:
                self.world.network.send(*link, message)
            self._mend([link], self._lapse_ms())
            gone = True
            if rng.random() < 0.5:
                return gone
        victims = [process for process in (sender, receiver) if process is not None]
        self._hit(rng.choice(victims))
        if rng.random() < 0.4:
            others = [process for process in self.world.nodes.values() if process.alive and process not in victims]
            if others:
                self._hit(rng.choice(others))
        return gone

    def _hit(self, process: Process) -> None:
        """Kill or pause a process, or cut it off from all or some others."""
        world, rng = self.world, self.rng
        choice = rng.random()
        if isinstance(process, ManagerProcess):
            if choice < 0.6:
                self._end_manager()
            elif not process.paused:
                self._stop(process)
        elif isinstance(process, NodeProcess) and choice < 0.4:
            if world.may_crash(process.name):
                world.crash_node(process.name)
        elif choice < 0.6 and not process.paused:
            self._stop(process)
        else:
            self._silence(process.pid)

    def _stop(self, process: Process) -> None:
        kind = next(name for name, of in PAUSES.items() if isinstance(process, of))
        self.world.fired[kind] += 1
        process.pause()
        self.world.clockwork.after(self._lapse_ms(), process.resume)

    # --- nodes -----------------------------------------------------------------------------------------------------

    def _some_node(self) -> str:
        return self.rng.choice(sorted(self.world.nodes))

    def _crash(self) -> None:
        name = self._some_node()
        if not self.world.may_crash(name):
            return
        if self.rng.random() < 0.6:
            self.world.nodes[name].crash_in_batches = True
        else:
            self.world.crash_node(name)

    def _strike_fill(self) -> None:
        """Hit a participant of a fill: the learner, another member, or sometimes the manager."""
        world = self.world
        if not world.map.version:
            return
        filling = [shard for shard in world.map.shards if shard.learners]
        if not filling:
            return
        shard = self.rng.choice(filling)
        process = world.by_boot[self.rng.choice((*shard.learners, *shard.learners, *shard.replicas))]
        if not process.alive or process is not world.nodes[process.name]:
            return
        world.fired["fills struck"] += 1
        if self.rng.random() < 0.15:
            self._end_manager()
        else:
            self._hit(process)

    def _restart(self) -> None:
        """Start a dead node again, empty, as a new member."""
        dead = [name for name, process in sorted(self.world.nodes.items()) if not process.alive]
        if dead:
            self.world.start_node(self.rng.choice(dead))
            self.world.fired["node restarts"] += 1

    def _join(self) -> None:
        """Start another node."""
        if len(self.world.nodes) < NODES_LIMIT:
            self.world.start_node(f"server{len(self.world.nodes) + 1}")
            self.world.fired["node joins"] += 1

    def _drain(self) -> None:
        """Ask a node to leave, or to stay after all."""
        self.world.order(self.rng.choice(("drain", "drain", "join")), name=self._some_node(), force=False)

    def _rebalance(self) -> None:
        self.world.order("rebalance")

    def _lose_everything(self) -> None:
        """Kill all holders of a shard, or all but one, which is paused. The shard is lost, and created anew if no copy
        is left (SAFETY 33)."""
        world = self.world
        if world.settings.on_loss != "reset" or not world.map.version:
            return
        shard = self.rng.choice(world.map.shards)
        spared = self.rng.choice(shard.replicas) if self.rng.random() < 0.5 else None
        for boot in (*shard.replicas, *shard.learners):
            process = world.by_boot[boot]
            if not process.alive or process is not world.nodes[process.name]:
                continue
            if boot != spared:
                world.crash_node(process.name)
            elif not process.paused:
                process.pause()
                world.clockwork.after(3 * world.settings.dead_ms, process.resume)

    def _rebirth(self) -> None:
        """Withhold all frames from a backup for a while. It does not learn that it is dropped, that all others die, and
        that the shard is created anew, perhaps with it as a member (SAFETY 33)."""
        world = self.world
        shards = [shard for shard in world.map.shards if len(shard.replicas) > 1]
        if world.settings.on_loss != "reset" or not shards or not world.manager.alive:
            return
        shard = self.rng.choice(shards)
        deaf = world.by_boot[shard.replicas[-1]]
        links = [(pid, deaf.pid) for pid in self._pids() if pid != deaf.pid]
        for link in links:
            world.network.sever(link, hold=True)
        self._mend(links, 1.5 * world.settings.dead_ms)
        world.manager.core.dismissed = deaf.boot

        def strike() -> None:
            for boot in (*shard.replicas[:-1], *shard.learners):
                if world.by_boot[boot].alive and not self._over:
                    world.crash_node(world.by_boot[boot].name)

        world.clockwork.after(world.settings.heartbeat_ms, strike)

    def _pause(self) -> None:
        process = self.world.nodes[self._some_node()]
        if process.alive and not process.paused:
            self._stop(process)

    # --- clients ---------------------------------------------------------------------------------------------------

    def _lull(self) -> None:
        """Stop all clients for a while, but not too often: the cluster may rest, and leases lapse."""
        now_ms = self.world.clockwork.now_ms
        lasting_ms = self.rng.choice((1.5, 3.0)) * self.world.settings.lease_ms
        if now_ms > self.lull_until_ms + 2 * lasting_ms:
            self.lull_until_ms = now_ms + lasting_ms

    def _pause_client(self) -> None:
        client = self.rng.choice(self.clients)
        if not client.paused:
            self._stop(client)

    # --- links -----------------------------------------------------------------------------------------------------

    def _pids(self) -> list[str]:
        return [process.pid for process in self.world.processes.values() if process.alive]

    def _sever(self, links: Sequence[Link]) -> None:
        hold = self.rng.random() < 0.5
        for link in links:
            self.world.network.sever(link, hold=hold)
        self.world.fired["cuts"] += 1
        self._mend(links, self._lapse_ms())

    def _mend(self, links: Iterable[Link], after_ms: float) -> None:
        self.world.clockwork.after(after_ms, lambda: self.world.network.heal(links))

    def _cut(self) -> None:
        """Cut a link, one way or both."""
        one, other = self.rng.sample(self._pids(), 2)
        self._sever([(one, other)] if self.rng.random() < 0.5 else [(one, other), (other, one)])

    def _depose(self) -> None:
        """Cut a node off from the manager: it is replaced while it runs, and its peers and clients still reach it."""
        pid = self.world.nodes[self._some_node()].pid
        links = [(pid, MANAGER_PID)]
        if self.rng.random() < 0.7:
            links.append((MANAGER_PID, pid))
        self._sever(links)

    def _deafen(self) -> None:
        """Have some nodes and clients miss the manager's broadcasts: they learn maps late, from others, several at
        once."""
        deaf = [pid for pid in self._pids() if pid != MANAGER_PID and self.rng.random() < 0.5]
        self._sever([(MANAGER_PID, pid) for pid in deaf])

    def _quarrel(self) -> None:
        """Cut two nodes off from each other. The manager reaches both."""
        one, other = self.rng.sample([process.pid for process in self.world.nodes.values()], 2)
        self._sever([(one, other), (other, one)] if self.rng.random() < 0.5 else [(one, other)])

    def _isolate(self) -> None:
        self._silence(self.world.nodes[self._some_node()].pid)

    def _silence(self, pid: str) -> None:
        """Cut a process off from all others, from all but clients, or from all but one. Or it receives nothing, and the
        manager receives nothing from it: its peers go on granting it leases, and it does not learn that it was
        replaced."""
        others = [other for other in self._pids() if other != pid]
        choice = self.rng.random()
        if choice < 0.4:
            others = [other for other in others if not other.startswith("client")]
        elif choice < 0.6 and others:
            others.remove(self.rng.choice(others))
        outwards, inwards = [(pid, other) for other in others], [(other, pid) for other in others]
        choice = self.rng.random()
        if choice < 0.5:
            links = outwards + inwards
        elif choice < 0.7:
            links = outwards
        else:
            links = [*inwards, (pid, MANAGER_PID), (MANAGER_PID, pid)]
        self._sever([link for link in links if link[0] != link[1]])

    def _dismiss(self) -> None:
        """Have a backup dropped from its sets while it is cut off from all but clients."""
        world = self.world
        process = world.nodes[self._some_node()]
        if not world.manager.alive or not process.alive or not world.map.version:
            return
        others = [pid for pid in self._pids() if pid != process.pid and not pid.startswith("client")]
        self._sever([(process.pid, other) for other in others] + [(other, process.pid) for other in others])
        world.manager.core.dismissed = process.core.boot
        world.fired["backups dismissed"] += 1

    def _reset(self) -> None:
        self.world.fired["connections broken"] += 3
        for _ in range(3):
            one, other = self.rng.sample(self._pids(), 2)
            self.world.reset(one, other)

    def _slow(self) -> None:
        self.world.fired["slow links"] += 1
        one, other = self.rng.sample(self._pids(), 2)
        self.world.network.slow[one, other] = self.rng.choice((0.05, 0.2, 0.6)) * self.world.settings.lease_ms

        def mend() -> None:
            self.world.network.slow.pop((one, other), None)

        self.world.clockwork.after(1.5 * self.world.settings.lease_ms, mend)

    # --- the manager -----------------------------------------------------------------------------------------------

    def _crash_manager(self) -> None:
        """Kill the manager, perhaps between two effects, and start it again."""
        if self.world.manager.alive and self.rng.random() < 0.5:
            self.world.manager.crash_in_effects = True
            self.world.clockwork.after(self._lapse_ms(), self.revive_manager)
        else:
            self._end_manager()

    def _end_manager(self) -> None:
        if self.world.manager.alive:
            self.world.crash_manager()
            self.world.clockwork.after(self._lapse_ms(), self.revive_manager)

    def _forget(self) -> None:
        """Kill the manager as if its machine or disk had failed: it starts again without its last change, on an old
        copy of its state, or on none."""
        world = self.world
        if not world.map.version or not world.manager.alive:
            return
        formed = [state for state in world.disks if state.map.version]
        choice = self.rng.random()
        stored = None if choice < 0.2 else formed[-2:][0] if choice < 0.6 else self.rng.choice(formed)
        world.crash_manager()

        def start() -> None:
            if not world.manager.alive:
                world.restart_manager_on(stored)

        world.clockwork.after(self._lapse_ms(), start)

    def _mislead(self) -> None:
        """Start a second manager on a copy of the state. One of several nodes takes it for its own."""
        world = self.world
        members = world.map.members
        up = {boot for boot, member in members.items() if member.state == UP}
        living = [process for process in world.nodes.values() if process.alive and process.boot in up]
        if world.rival is None and len(living) >= 3 and world.manager.alive:
            world.start_rival(self.rng.choice(living))
            world.clockwork.after(self._lapse_ms(), world.end_rival)

    def revive_manager(self) -> None:
        """Start the manager if it does not run."""
        if not self.world.manager.alive:
            self.world.start_manager()

    def _pause_manager(self) -> None:
        if self.world.manager.alive and not self.world.manager.paused:
            self._stop(self.world.manager)


__all__ = ["FAULTS", "Faults"]
