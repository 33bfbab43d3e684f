"""Inject random faults: processes crash or pause, links are partitioned or slow, and managers lose their state.

Each seed uses a random subset of the kinds of faults (swarm testing: Groce et al., ISSTA 2012), because many bugs need
several faults of one kind in a row, or the absence of another kind. Faults last about as long as a lease or the failure
detection timeout, because the protocol makes its decisions at those times.

Many faults wait for a `Trigger`: a frame of a certain kind is about to arrive, or a node has just done something rare.
The window between a decision and its announcement lasts microseconds, and randomly timed faults would hit it in about
one seed out of ten thousand.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from tests.simulator.cluster import SimCluster
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from zkv.core.protocol import wire
from zkv.core.shardmap import UP

Link = tuple[str, str]

NODES_LIMIT: Final = 7
TRIGGERS: Final[tuple[int | str, ...]] = (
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
    "takeovers with a lagging replica",
    "tails adopted",
    "demotions",
    "backfills started",
    "backfills reported",
    "chunks received",
    "fenced entries",
    "lease expiries",
    "retransmissions",
)
"""The events that a fault can wait for: the arrival of a frame of this kind, or an increase of this node counter.
Repeated events are chosen more often.
"""
TRIGGER_COUNTERS: Final[dict[str, tuple[int | str, ...]]] = {
    "faults between the commit and the publication of a map": (wire.MAP_DELTA, wire.MAP),
    "faults between the chunks and the report of a backfill": (
        wire.FILLED,
        wire.FILLED_ACK,
        "chunks received",
        "backfills reported",
    ),
    "faults during a takeover": (
        wire.TAIL_PULL,
        wire.TAILS,
        wire.FENCE,
        wire.FENCED,
        wire.ACTIVE,
        "takeovers",
        "takeovers with a lagging replica",
        "tails adopted",
    ),
    "faults at the renewal or expiry of a lease": (wire.GRANT, wire.READ_GRANT, "lease expiries"),
}
"""Counter -> the triggers that it counts."""
PAUSES: Final = {"node pauses": NodeProcess, "manager pauses": ManagerProcess, "client pauses": ClientProcess}
FAULTS: Final = (
    "node crashes",
    *PAUSES,
    "network partitions",
    "frames delayed or dropped by a trigger",
    "connections broken",
    "slow links",
    "slow machines",
    "node joins",
    "nodes drained",
    "partitioned backups removed",
    "manager crashes",
    "managers with an old state",
    "managers without a state",
    "second managers started",
    "leaders cut off",
    "state store timeouts",
)
"""The counters of injected faults."""
TRIGGER_TIMEOUT_MS: Final = 1500.0
"""How long a fault waits for its trigger before it is abandoned."""


class Trigger(NamedTuple):
    """The event that a fault waits for."""

    what: int | str
    skip: int
    """How many occurrences to skip first."""


class FaultInjector:
    """Injects the random faults of one run."""

    def __init__(self, sim: SimCluster, rng: random.Random, clients: list[ClientProcess], mean_ms: float) -> None:
        """Choose the kinds of faults for this run. `mean_ms` is the mean time between two faults."""
        self.sim = sim
        self.rng = rng
        self.clients = clients
        self.mean_ms = mean_ms
        self.quiet_until_ms = 0.0
        """Clients start no calls until this time."""
        settings = sim.settings
        lease_ms = settings.lease_ms
        dead_ms = settings.dead_ms
        self.durations_ms: tuple[float, ...] = (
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
        """The possible durations of a fault."""
        kinds: list[tuple[int, Callable[[], None]]] = [
            (3, self._crash),
            (2, self._pause),
            (2, self._partition_link),
            (2, self._isolate),
            (1, self._reset),
            (1, self._slow),
            (1, self._starve),
            (1, self._crash_manager),
            (1, self._pause_manager),
            (1, self._lose_manager_state),
            (1, self._start_rival_manager),
            (1, self._pause_client),
            (2, self._isolate_from_manager),
            (1, self._block_broadcasts),
            (1, self._partition_pair),
            (3, self._disrupt_backfill),
            (1, self._join),
            (2, self._drain),
            (1, self._rebalance),
            (1, self._lose_shard),
            (1, self._reset_shard_unnoticed),
            (1, self._drop_isolated_backup),
            (1, self._quiesce_clients),
        ]
        chosen = [kind for kind in kinds if rng.random() < 0.5] or kinds
        # Crashed nodes must be restarted, or there would soon be none left to disrupt.
        self._chosen = [fault for weight, fault in chosen for _ in range(weight)] + [self._restart] * max(
            1, len(chosen) // 4
        )
        self._triggered_share = rng.choice((0.0, 0.5, 0.8))
        """The fraction of faults that wait for a trigger."""
        self._triggers: list[int | str] = rng.sample(TRIGGERS, rng.choice((1, 3, 8)))
        self._stopped = False

    # --- Scheduling ---------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Inject faults until `end` is called."""
        self.sim.clock.after(self.rng.expovariate(1 / self.mean_ms), self._next)

    def end(self) -> None:
        """Stop injecting faults. Those in progress finish by themselves."""
        self._stopped = True
        self.sim.interceptor = None

    def _next(self) -> None:
        if self._stopped:
            return
        if self.rng.random() >= self._triggered_share:
            self.rng.choice(self._chosen)()
        elif self.sim.interceptor is None:
            self._arm_trigger()
        self.sim.clock.after(self.rng.expovariate(1 / self.mean_ms), self._next)

    def _duration_ms(self) -> float:
        return self.rng.choice(self.durations_ms)

    # --- Triggered faults ---------------------------------------------------------------------------------------------

    def _arm_trigger(self) -> None:
        """Choose a trigger, and inject a fault when it occurs, unless it times out first."""
        sim = self.sim
        rng = self.rng
        trigger = Trigger(rng.choice(self._triggers), skip=rng.choice((0, 0, 1, 3)))
        left = trigger.skip

        def met(what: int | str, sender: SimulatedProcess | None, receiver: SimulatedProcess, message: Any) -> bool:
            """Inject the fault if this event is the trigger. Return whether to drop the frame."""
            nonlocal left
            if what != trigger.what:
                return False
            left -= 1
            if left >= 0:
                return False
            sim.interceptor = None
            sim.counters["triggered faults"] += 1
            for name, kinds in TRIGGER_COUNTERS.items():
                sim.counters[name] += what in kinds
            return self._on_trigger(sender, receiver, message)

        def give_up() -> None:
            if sim.interceptor is met:
                sim.interceptor = None

        sim.interceptor = met
        sim.clock.after(TRIGGER_TIMEOUT_MS, give_up)

    def _on_trigger(self, sender: SimulatedProcess | None, receiver: SimulatedProcess, message: Any) -> bool:
        """Disrupt the link, or one of its ends and perhaps another node. Return whether to drop the frame."""
        rng = self.rng
        gone = False
        if sender is not None and rng.random() < 0.35:
            # Delay or drop this frame and those that follow it on the link.
            link = sender.pid, receiver.pid
            hold = rng.random() < 0.7
            self.sim.network.partition(link, hold=hold)
            self.sim.counters["frames delayed or dropped by a trigger"] += 1
            if hold:
                self.sim.network.send(*link, message)
            self._heal_after([link], self._duration_ms())
            gone = True
            if rng.random() < 0.5:
                return gone
        victims = [process for process in (sender, receiver) if process is not None]
        self._disrupt(rng.choice(victims))
        if rng.random() < 0.4:
            others = [process for process in self.sim.nodes.values() if process.alive and process not in victims]
            if others:
                self._disrupt(rng.choice(others))
        return gone

    def _disrupt(self, process: SimulatedProcess) -> None:
        """Crash or pause a process, or partition it from some or all others."""
        sim = self.sim
        rng = self.rng
        choice = rng.random()
        if isinstance(process, ManagerProcess):
            if choice < 0.6:
                self._kill_manager()
            elif not process.paused:
                self._pause_process(process)
        elif isinstance(process, NodeProcess) and choice < 0.4:
            if sim.may_crash(process.name):
                sim.crash_node(process.name)
        elif choice < 0.6 and not process.paused:
            self._pause_process(process)
        else:
            self._isolate_process(process.pid)

    def _pause_process(self, process: SimulatedProcess) -> None:
        # Any other process is part of a command, such as the time query of a dump.
        kind = next((name for name, of in PAUSES.items() if isinstance(process, of)), "client pauses")
        self.sim.counters[kind] += 1
        process.pause()
        self.sim.clock.after(self._duration_ms(), process.resume)

    # --- Nodes --------------------------------------------------------------------------------------------------------

    def _some_node(self) -> str:
        return self.rng.choice(sorted(self.sim.nodes))

    def _crash(self) -> None:
        name = self._some_node()
        if not self.sim.may_crash(name):
            return
        if self.rng.random() < 0.6:
            self.sim.nodes[name].crash_in_batches = True
        else:
            self.sim.crash_node(name)

    def _disrupt_backfill(self) -> None:
        """Disrupt a participant of a backfill: the learner, a replica, or sometimes the manager."""
        sim = self.sim
        if not sim.map.version:
            return
        backfilling = [shard for shard in sim.map.shards if shard.learners]
        if not backfilling:
            return
        shard = self.rng.choice(backfilling)
        process = sim.by_boot[self.rng.choice((*shard.learners, *shard.learners, *shard.replicas))]
        if not process.alive or process is not sim.nodes[process.name]:
            return
        sim.counters["faults during a backfill"] += 1
        if self.rng.random() < 0.15:
            self._kill_manager()
        else:
            self._disrupt(process)

    def _restart(self) -> None:
        """Restart a crashed node as a new member."""
        dead = [name for name, process in sorted(self.sim.nodes.items()) if not process.alive]
        if dead:
            self.sim.start_node(self.rng.choice(dead))
            self.sim.counters["node restarts"] += 1

    def _join(self) -> None:
        """Add a node to the cluster."""
        if len(self.sim.nodes) < NODES_LIMIT:
            self.sim.start_node(f"server{len(self.sim.nodes) + 1}")
            self.sim.counters["node joins"] += 1

    def _drain(self) -> None:
        """Drain a node, or cancel its drain."""
        self.sim.send_admin(self.rng.choice(("drain", "drain", "join")), name=self._some_node(), force=False)

    def _rebalance(self) -> None:
        self.sim.send_admin("rebalance")

    def _lose_shard(self) -> None:
        """Crash all replicas of a shard, or crash all but one and pause that one.

        The shard is lost, and the manager resets it if no copy is left (SAFETY 33).
        """
        sim = self.sim
        if sim.settings.on_loss != "reset" or not sim.map.version:
            return
        shard = self.rng.choice(sim.map.shards)
        spared = self.rng.choice(shard.replicas) if self.rng.random() < 0.5 else None
        for boot in (*shard.replicas, *shard.learners):
            process = sim.by_boot[boot]
            if not process.alive or process is not sim.nodes[process.name]:
                continue
            if boot != spared:
                sim.crash_node(process.name)
            elif not process.paused:
                process.pause()
                sim.clock.after(3 * sim.settings.dead_ms, process.resume)

    def _reset_shard_unnoticed(self) -> None:
        """Reset a shard while all frames to one of its backups are held back.

        The backup does not learn that it was dropped, that the other replicas crashed, and that the shard was reset,
        perhaps with this node as a replica again (SAFETY 33).
        """
        sim = self.sim
        shards = [shard for shard in sim.map.shards if len(shard.replicas) > 1]
        if sim.settings.on_loss != "reset" or not shards or not sim.manager.alive:
            return
        shard = self.rng.choice(shards)
        unaware = sim.by_boot[shard.replicas[-1]]
        links = [(pid, unaware.pid) for pid in self._pids() if pid != unaware.pid]
        for link in links:
            sim.network.partition(link, hold=True)
        self._heal_after(links, 1.5 * sim.settings.dead_ms)
        sim.manager.core.backup_to_drop = unaware.boot

        def crash_others() -> None:
            for boot in (*shard.replicas[:-1], *shard.learners):
                if sim.by_boot[boot].alive and not self._stopped:
                    sim.crash_node(sim.by_boot[boot].name)

        sim.clock.after(sim.settings.heartbeat_ms, crash_others)

    def _pause(self) -> None:
        process = self.sim.nodes[self._some_node()]
        if process.alive and not process.paused:
            self._pause_process(process)

    # --- Clients ------------------------------------------------------------------------------------------------------

    def _quiesce_clients(self) -> None:
        """Occasionally stop all calls for a while, so that the cluster enters idle mode and leases lapse."""
        now_ms = self.sim.clock.now_ms
        lasting_ms = self.rng.choice((1.5, 3.0)) * self.sim.settings.lease_ms
        if now_ms > self.quiet_until_ms + 2 * lasting_ms:
            self.quiet_until_ms = now_ms + lasting_ms

    def _pause_client(self) -> None:
        client = self.rng.choice(self.clients)
        if not client.paused:
            self._pause_process(client)

    # --- Links --------------------------------------------------------------------------------------------------------

    def _pids(self) -> list[str]:
        return [process.pid for process in self.sim.processes.values() if process.alive]

    def _partition_links(self, links: Sequence[Link]) -> None:
        hold = self.rng.random() < 0.5
        for link in links:
            self.sim.network.partition(link, hold=hold)
        self.sim.counters["network partitions"] += 1
        self._heal_after(links, self._duration_ms())

    def _heal_after(self, links: Iterable[Link], after_ms: float) -> None:
        self.sim.clock.after(after_ms, lambda: self.sim.network.heal(links))

    def _partition_link(self) -> None:
        """Partition two processes, in one direction or both."""
        first, other = self.rng.sample(self._pids(), 2)
        self._partition_links([(first, other)] if self.rng.random() < 0.5 else [(first, other), (other, first)])

    def _isolate_from_manager(self) -> None:
        """Partition a node from the manager, so that it is replaced while its peers and clients still reach it."""
        pid = self.sim.nodes[self._some_node()].pid
        links = [(pid, MANAGER_PID)]
        if self.rng.random() < 0.7:
            links.append((MANAGER_PID, pid))
        self._partition_links(links)

    def _block_broadcasts(self) -> None:
        """Make some processes miss the manager's broadcasts, so that they learn several maps at once, from peers."""
        unaware = [pid for pid in self._pids() if pid != MANAGER_PID and self.rng.random() < 0.5]
        self._partition_links([(MANAGER_PID, pid) for pid in unaware])

    def _partition_pair(self) -> None:
        """Partition two nodes from each other. The manager still reaches both."""
        first, other = self.rng.sample([process.pid for process in self.sim.nodes.values()], 2)
        self._partition_links([(first, other), (other, first)] if self.rng.random() < 0.5 else [(first, other)])

    def _isolate(self) -> None:
        self._isolate_process(self.sim.nodes[self._some_node()].pid)

    def _isolate_process(self, pid: str) -> None:
        """Partition a process from all others, from all but the clients, or from all but one.

        The partition may be one-way. In one form the process receives nothing and only the manager misses its frames,
        so its peers keep granting it leases and it does not learn that it was replaced.
        """
        others = [other for other in self._pids() if other != pid]
        choice = self.rng.random()
        if choice < 0.4:
            others = [other for other in others if not other.startswith("client")]
        elif choice < 0.6 and others:
            others.remove(self.rng.choice(others))
        outwards = [(pid, other) for other in others]
        inwards = [(other, pid) for other in others]
        choice = self.rng.random()
        if choice < 0.5:
            links = outwards + inwards
        elif choice < 0.7:
            links = outwards
        else:
            links = [*inwards, (pid, MANAGER_PID), (MANAGER_PID, pid)]
        self._partition_links([link for link in links if link[0] != link[1]])

    def _drop_isolated_backup(self) -> None:
        """Drop a backup from its shards while it is partitioned from everything but the clients."""
        sim = self.sim
        process = sim.nodes[self._some_node()]
        if not sim.manager.alive or not process.alive or not sim.map.version:
            return
        others = [pid for pid in self._pids() if pid != process.pid and not pid.startswith("client")]
        self._partition_links([(process.pid, other) for other in others] + [(other, process.pid) for other in others])
        sim.manager.core.backup_to_drop = process.core.boot
        sim.counters["partitioned backups removed"] += 1

    def _reset(self) -> None:
        """Break three random connections."""
        self.sim.counters["connections broken"] += 3
        for _ in range(3):
            first, other = self.rng.sample(self._pids(), 2)
            self.sim.ports.reset(first, other)

    def _slow(self) -> None:
        """Add latency to a random link for a while."""
        self.sim.counters["slow links"] += 1
        first, other = self.rng.sample(self._pids(), 2)
        self.sim.network.slow[first, other] = self.rng.choice((0.05, 0.2, 0.6)) * self.sim.settings.lease_ms

        def restore() -> None:
            self.sim.network.slow.pop((first, other), None)

        self.sim.clock.after(1.5 * self.sim.settings.lease_ms, restore)

    def _starve(self) -> None:
        """Make all processes slow for a while, so that grants arrive after their expiry."""
        machine = self.sim.slow_machine
        if not machine.gap_ms:
            self.sim.counters["slow machines"] += 1
            machine.gap_ms = self.rng.choice((0.2, 0.5, 1.0)) * self.sim.settings.lease_ms
            self.sim.clock.after(4 * self._duration_ms(), lambda: setattr(machine, "gap_ms", 0.0))

    # --- The manager --------------------------------------------------------------------------------------------------

    def _crash_manager(self) -> None:
        """Crash the manager, perhaps between two effects, and restart it later."""
        if self.sim.manager.alive and self.rng.random() < 0.5:
            self.sim.manager.crash_in_effects = True
            self.sim.clock.after(self._duration_ms(), self.revive_manager)
        else:
            self._kill_manager()

    def _kill_manager(self) -> None:
        if self.sim.manager.alive:
            self.sim.crash_manager()
            self.sim.clock.after(self._duration_ms(), self.revive_manager)

    def _lose_manager_state(self) -> None:
        """Crash the manager as if its machine or disk had failed.

        It restarts without its last change, on an old copy of its state, or with no state.
        """
        sim = self.sim
        if not sim.map.version or not sim.manager.alive:
            return
        formed = [state for state in sim.state_history if state.map.version]
        choice = self.rng.random()
        if choice < 0.2:
            stored = None
        elif choice < 0.6:
            stored = formed[-2:][0]  # the last but one, or the only one
        else:
            stored = self.rng.choice(formed)
        sim.crash_manager()

        def start() -> None:
            if not sim.manager.alive:
                sim.restart_manager_on(stored)

        sim.clock.after(self._duration_ms(), start)

    def _start_rival_manager(self) -> None:
        """Start a second manager on a copy of the state, and connect one of at least three nodes to it."""
        sim = self.sim
        members = sim.map.members
        up = {boot for boot, member in members.items() if member.state == UP}
        living = [process for process in sim.nodes.values() if process.alive and process.boot in up]
        if sim.rival is None and len(living) >= 3 and sim.manager.alive:
            sim.start_rival(self.rng.choice(living))
            sim.clock.after(self._duration_ms(), sim.stop_rival)

    def revive_manager(self) -> None:
        """Start the manager if it is not running."""
        if not self.sim.manager.alive:
            self.sim.start_manager()

    def _pause_manager(self) -> None:
        if self.sim.manager.alive and not self.sim.manager.paused:
            self._pause_process(self.sim.manager)


__all__ = ["FAULTS", "FaultInjector"]
