"""A simulation run with two or three managers that share an unreliable state store.

The store is slow, times out, and may apply a swap (a compare-and-swap) long after the timeout. Managers are crashed,
partitioned from the store or from everything else, and paused at any point: before a request is sent, before its reply
is read, and between any two effects. The usual faults continue.

The run also checks that each change that the store accepts follows from the previous one, whichever manager made it;
that the stored pages match the leader's decisions; and that no manager announces a map that is not stored (SAFETY 39,
40).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from tests.simulator.run import Part
from zkv.core.manager.effects import Effect, Persist, Probe, Publish, Send, StoredState
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.election import HEAD, StoreRead, StoreReply, Swap, head_of
from zkv.core.manager.state.leadership import Leadership
from zkv.core.manager.state.pages import StatePages
from zkv.core.mapsync.leader_discovery import LeaderDiscovery
from zkv.core.node.environment.events import ManagerChanged
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.settings import ClusterSettings

PIDS: Final = (MANAGER_PID, "manager2", "manager3")
STORE_PID: Final = "register"
STORE_LATENCY_MS: Final = (0.2, 6.0)
"""Range of the one-way latency to the state store."""
COUNTERS: Final = (*RULE_COUNTERS[39], *RULE_COUNTERS[40], "leaders cut off", "managers stopped between effects")


class StandbyProcess(ManagerProcess):
    """A manager that takes part in leader election. `core` is the core of its latest term as leader."""

    sim: StandbyCluster

    def __init__(self, sim: StandbyCluster, pid: str) -> None:
        super().__init__(sim, pid)
        self.leadership = Leadership(self.core.boot, pid, sim.settings, self._create_manager)
        self.store_reply: StoreReply | None = None
        self._decided: list[Persist] = []
        """The changes that the leader has made but not yet sent to the state store."""
        self._sent: dict[int, list[Persist]] = {}
        """Serial number of a swap -> the changes that it contains."""
        self._pending: deque[Effect | StoreRead | Swap] = deque()
        """The effects of the last step that have not been carried out. A pause may interrupt them."""

    def _create_manager(self, pages: StatePages, now_ms: float) -> Manager:
        sim = self.sim
        write = pages.write

        def watched(effects: Iterable[Effect]) -> dict[str, bytes]:
            self._decided += [effect for effect in effects if isinstance(effect, Persist)]
            return write(effects)

        pages.write = watched  # type: ignore[method-assign]
        boot = sim.rng.randrange(2**32, 2**63)
        self.core = sim.manager_class(
            sim.settings,
            boot,
            "beats",
            "maps",
            pages.stored,
            sim.cluster,
            now_ms,
            founding=True,
            elected=self.pid,
            clock_id=self.clock_id,
        )
        self.knows_time = False
        self.apply_reconfig_rates()
        return self.core

    def step(self) -> None:
        if not self._pending:
            self._step_leadership()
        sim = self.sim
        while self._pending:
            if sim.rng.random() < sim.pause_rate * (10 if isinstance(self._pending[0], Swap) else 1):
                sim.counters["managers stopped between effects"] += 1
                self.pause()
                sim.clock.after(sim.fault_duration_ms(), self.resume)
                return
            self._apply_effect(self._pending.popleft())
        self.wake_at(self.now_ms() if self.inbox or self.store_reply else self.leadership.next_wake_ms)

    def _step_leadership(self) -> None:
        probes = self.probes
        self.probes = []
        reply = self.store_reply
        self.store_reply = None
        led = self.leadership.election.leads
        effects, request = self.leadership.step(self.drain(), self.now_ms(), probes, self.date_ms(), reply=reply)
        if led and not self.leadership.election.leads:
            self.sim.counters["leaders deposed"] += 1
            self._decided = []
            self._sent = {}
        self._pending += [*([request] if request else ()), *effects]

    def _apply_effect(self, effect: Effect | StoreRead | Swap) -> None:
        sim = self.sim
        if isinstance(effect, Send | Publish):
            version = wire.decode_header(effect.frame).map_version
            if version and not sim.map.descends_from(version):
                raise Violation(
                    "invalid-map", f"{self.pid} announced map {version}, which is not in the state store (SAFETY 39)"
                )
        match effect:
            case Send(route, frame):
                sim.network.send(self.pid, route.decode(), (MANAGER, frame))
            case Publish(frame):
                for pid, leaders in sim.leaders.items():
                    if leaders.current == self.pid and getattr(sim.processes[pid], "subscribed", True):
                        sim.network.send(self.pid, pid, (PUBLISH, frame))
            case Probe(boot):
                sim.ports.probe(self, boot)
            case Swap(_, pages) if len(pages) > 1:
                serial = head_of(pages).serial
                if serial not in self._sent:
                    self._sent = {serial: self._decided}
                    self._decided = []
                sim.send_to_store(self, effect, self._sent[serial])
            case StoreRead() | Swap():
                sim.send_to_store(self, effect, [])


class StandbyCluster(SimCluster):
    """A cluster with several managers and a state store. `manager` is the leader that the store names."""

    def __init__(self, seed: int, settings: ClusterSettings, **options: Any) -> None:
        self.pids = PIDS[: 2 + seed % 2]
        self.leaders: dict[str, LeaderDiscovery] = defaultdict(
            lambda: LeaderDiscovery(self.rng.sample(self.pids, len(self.pids)))
        )
        self.pages: dict[str, bytes] = {}
        self.version = 0
        """The version of the state store, which each successful swap increments."""
        self.timeout_rate = self.pause_rate = 0.0
        """Probabilities that a store request times out, and that a manager pauses before an effect."""
        super().__init__(seed, settings, **options)

    def fault_duration_ms(self) -> float:
        """Return a random duration for a fault, on the order of the election timeout."""
        return self.rng.choice((0.1, 0.5, 1.0, 1.3, 1.5, 2.0, 4.0, 8.0)) * self.settings.dead_ms

    def start_manager(self) -> ManagerProcess:
        """Start every manager that is not running."""
        for pid in self.pids:
            if pid not in self.processes or not self.processes[pid].alive:
                self.processes[pid] = process = StandbyProcess(self, pid)
                if not self.version:
                    self.manager = process
        return self.manager

    def restart_manager_on(self, stored: StoredState | None) -> None:
        self.start_manager()  # the state store never loses data

    def start_rival(self, misled: NodeProcess) -> None:
        pass  # this cluster has several managers already

    # --- The state store ----------------------------------------------------------------------------------------------

    def send_to_store(self, sender: StandbyProcess, request: StoreRead | Swap, decided: list[Persist]) -> None:
        """Serve a request, or let it time out. A request that times out is applied at once, late, or never."""
        after = self.clock.after
        rng = self.rng

        def deliver(reply: StoreReply) -> None:
            sender.store_reply = reply
            sender.wake_in(0.0)

        def serve_after_timeout() -> None:
            is_done = self._serve(sender, request, decided).version is not None
            self.counters["swaps applied after a timeout"] += is_done and bool(decided)

        def serve_in_time() -> None:
            after(rng.uniform(*STORE_LATENCY_MS), partial(deliver, self._serve(sender, request, decided)))

        is_partitioned = (sender.pid, STORE_PID) in self.network.partitioned
        if not is_partitioned and rng.random() >= self.timeout_rate:
            after(rng.uniform(*STORE_LATENCY_MS), serve_in_time)
            return
        timeout_ms = rng.choice((0.02, 0.5)) * self.settings.dead_ms
        self.counters["state store timeouts"] += 1
        after(timeout_ms, partial(deliver, StoreReply(trouble="timed out")))
        if not is_partitioned and rng.random() < 0.8:
            after(
                rng.choice((0.0, timeout_ms, self.fault_duration_ms())) + rng.uniform(0, 2 * STORE_LATENCY_MS[1]),
                serve_after_timeout,
            )

    def _serve(self, sender: StandbyProcess, request: StoreRead | Swap, decided: list[Persist]) -> StoreReply:
        if isinstance(request, StoreRead):
            return StoreReply(
                self.version, {name: self.pages[name] for name in self.pages if request.whole or name == HEAD}
            )
        leader = head_of(self.pages).leader
        proposed = head_of(request.pages).leader
        if request.version != self.version:
            self.counters["changes of former leaders refused"] += bool(decided) and proposed != leader
            return StoreReply()
        if proposed != leader:
            if decided:
                raise Violation(
                    "invalid-map",
                    f"the store accepted a change from {sender.pid} while {self.manager.pid} is leader (SAFETY 39)",
                )
            self.manager = sender
            self.counters["leaders elected"] += 1
        self.pages |= request.pages
        self.version += 1
        try:
            for persist in decided:
                self.persist(persist)
        except ValueError as error:
            raise Violation(
                "invalid-map", f"a change from {sender.pid} does not follow from the previous one: {error}"
            ) from error
        if decided:
            stored = StatePages(self.pages).stored
            if stored is None or replace(stored, events=()) != self.manager_state:
                raise Violation("invalid-map", "the stored pages differ from the state that the leader decided on")
        return StoreReply(self.version)

    # --- Leader discovery, as in `zkv.runtime.transport.links` --------------------------------------------------------

    def _manager_of(self, process: SimulatedProcess, frame: bytes) -> str:
        leaders = self.leaders[process.pid]
        for pid, request in leaders.requests(process.now_ms(), frame):
            self.network.send(process.pid, pid, (process.pid.encode(), request))
        return leaders.current

    def _deliver(self, sender: str, receiver: str, message: Any) -> bool:
        process = self.processes.get(receiver)
        if sender in self.pids and isinstance(process, NodeProcess | ClientProcess):
            leaders = self.leaders[receiver]
            former = leaders.current
            is_for_core = leaders.receive(sender, message[1], process.now_ms())
            if leaders.current != former:
                if isinstance(process, NodeProcess):
                    process.events.append(ManagerChanged())
                else:
                    process.core.liveness.on_manager_changed()
                process.wake_in(0.0)
            if not is_for_core:
                return False
        return super()._deliver(sender, receiver, message)

    def has_manager(self) -> bool:
        return any(self.processes[pid].alive for pid in self.pids)


class StandbyPart(Part):
    """Several managers, and faults of their leader and their state store."""

    sim: StandbyCluster
    cluster_class = StandbyCluster
    required_counters = COUNTERS

    def prepare(self) -> None:
        self.run.fault_phase_ms *= 1.5
        self.run.workload.pause_ms *= 3  # this part tests map changes, so fewer calls suffice

    def start(self) -> None:
        self.sim.timeout_rate = self.run.rng.choice((0.0, 0.05, 0.3))
        self.sim.pause_rate = self.run.rng.choice((0.0, 0.0005, 0.003))
        self._schedule_leader_fault()

    def _schedule_leader_fault(self) -> None:
        self.sim.clock.after(self.run.rng.expovariate(0.25 / self.sim.settings.dead_ms), self._disrupt_leader)

    def _disrupt_leader(self) -> None:
        """Crash or pause the leader, or partition it from the state store, from all other processes, or from both."""
        sim = self.sim
        leader = self.sim.manager
        if not self.run.in_fault_phase:
            return
        others = self.run.rng.choice(([STORE_PID], [*sim.processes], [STORE_PID, *sim.processes]))
        choice = self.run.rng.random()
        if choice < 0.25:
            sim.crash_manager()
        elif choice < 0.5:
            sim.counters["manager pauses"] += 1
            leader.pause()
            sim.clock.after(sim.fault_duration_ms(), leader.resume)
        else:
            sim.counters["leaders cut off"] += 1
            links = [link for other in others for link in ((leader.pid, other), (other, leader.pid))]
            for link in links:
                sim.network.partition(link, hold=False)
            sim.clock.after(sim.fault_duration_ms(), partial(sim.network.heal, links))
        sim.clock.after(sim.fault_duration_ms(), self._restart_managers)
        self._schedule_leader_fault()

    def _restart_managers(self) -> None:
        self.sim.start_manager()

    def heal(self) -> None:
        self.sim.timeout_rate = self.sim.pause_rate = 0.0
        self._restart_managers()
