"""A campaign with two or three managers on one register, which is slow, times out, and does swaps long after that.

Managers are killed, cut off from the register or from everybody else, and stopped at any point: before a request
leaves, before its answer is read, and between any two things that they say. All other faults go on meanwhile.

Checked besides: each change that the register takes follows on the one before, whoever made that; its pages say what
was decided; and nobody hears of a map that it does not hold (SAFETY 39, 40).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from zkv.core.manager.effects import Effect, Persist, Probe, Publish, Send, Stored
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.election import HEAD, Answer, Read, Swap, head_of
from zkv.core.manager.state.leadership import Office
from zkv.core.manager.state.pages import Book
from zkv.core.mapsync.leader_discovery import Leaders
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.settings import ClusterSettings
from zkv.linearizability import Violation
from zkv.sim.cluster import World
from zkv.sim.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, Process
from zkv.sim.run import Campaign

PIDS: Final = (MANAGER_PID, "manager2", "manager3")
REGISTER_PID: Final = "register"
WAY_MS: Final = (0.2, 6.0)
"""To the register, or back."""


class OfficeProcess(ManagerProcess):
    """One of the managers. `core` is that of its last term."""

    world: StandbyWorld

    def __init__(self, world: StandbyWorld, pid: str) -> None:
        super().__init__(world, pid)
        self.office = Office(self.core.boot, pid, world.settings, self._appoint)
        self.answer: Answer | None = None
        self._decided: list[Persist] = []
        self._sent: dict[int, list[Persist]] = {}
        """Serial number -> the decisions in that swap."""
        self._undone: deque[Effect | Read | Swap] = deque()

    def _appoint(self, book: Book, now_ms: float) -> Manager:
        world, write = self.world, book.write

        def watched(effects: Iterable[Effect]) -> dict[str, bytes]:
            self._decided += [effect for effect in effects if isinstance(effect, Persist)]
            return write(effects)

        book.write = watched  # type: ignore[method-assign]
        boot = world.rng.randrange(2**32, 2**63)
        self.core = world.manager_class(
            world.settings, boot, "beats", "maps", book.stored, world.cluster, now_ms, founding=True, elected=self.pid
        )
        self.knows_time = False
        self.set_whims()
        return self.core

    def turn(self) -> None:
        if not self._undone:
            self._step()
        world = self.world
        while self._undone:
            if world.rng.random() < world.stumbling * (10 if isinstance(self._undone[0], Swap) else 1):
                world.fired["managers stopped between effects"] += 1
                self.pause()
                world.clockwork.after(world.lapse_ms(), self.resume)
                return
            self._carry_out(self._undone.popleft())
        self.wake_at(self.now_ms() if self.inbox or self.answer else self.office.next_wake_ms)

    def _step(self) -> None:
        (probes, self.probes), (answer, self.answer) = (self.probes, []), (self.answer, None)
        wall_ms, led = self.wall_ms + int(self.world.clockwork.now_ms - self.born_ms), self.office.election.leads
        effects, request = self.office.step(self.drain(), self.now_ms(), probes, wall_ms, answer=answer)
        if led and not self.office.election.leads:
            self.world.fired["leaders deposed"] += 1
            self._decided, self._sent = [], {}
        self._undone += [*([request] if request else ()), *effects]

    def _carry_out(self, effect: Effect | Read | Swap) -> None:
        world = self.world
        if isinstance(effect, Send | Publish):
            version = wire.decode_header(effect.frame).map_version
            if version and not world.map.has_passed(version):
                raise Violation(f"{self.pid} tells of map {version}, which the register does not hold (SAFETY 39)")
        match effect:
            case Send(route, frame):
                world.network.send(self.pid, route.decode(), (MANAGER, frame))
            case Publish(frame):
                for pid, leaders in world.leaders.items():
                    if leaders.current == self.pid and getattr(world.processes[pid], "subscribed", True):
                        world.network.send(self.pid, pid, (PUBLISH, frame))
            case Probe(boot):
                world.probe(self, boot)
            case Swap(_, pages) if len(pages) > 1:
                if (serial := head_of(pages).serial) not in self._sent:
                    self._sent, self._decided = {serial: self._decided}, []
                world.ask_register(self, effect, self._sent[serial])
            case Read() | Swap():
                world.ask_register(self, effect, [])


class StandbyWorld(World):
    """`manager` is the one that the register names."""

    def __init__(self, seed: int, settings: ClusterSettings, **named: Any) -> None:
        self.pids = PIDS[: 2 + seed % 2]
        self.leaders: dict[str, Leaders] = defaultdict(lambda: Leaders(self.rng.sample(self.pids, len(self.pids))))
        self.pages: dict[str, bytes] = {}
        self.version = 0
        self.timeouts = self.stumbling = 0.0
        """Probabilities that a request times out, and that a manager stops before an effect."""
        super().__init__(seed, settings, **named)

    def lapse_ms(self) -> float:
        """How long a fault lasts: about as long as standbys wait."""
        return self.rng.choice((0.1, 0.5, 1.0, 1.3, 1.5, 2.0, 4.0, 8.0)) * self.settings.dead_ms

    def start_manager(self) -> ManagerProcess:
        """Start those that do not run."""
        for pid in self.pids:
            if pid not in self.processes or not self.processes[pid].alive:
                self.processes[pid] = process = OfficeProcess(self, pid)
                if not self.version:
                    self.manager = process
        return self.manager

    def restart_manager_on(self, stored: Stored | None) -> None:
        self.start_manager()  # the register loses nothing

    def start_rival(self, misled: NodeProcess) -> None:
        pass  # there are enough

    # --- the register ----------------------------------------------------------------------------------------------

    def ask_register(self, asker: OfficeProcess, request: Read | Swap, decided: list[Persist]) -> None:
        """Answer a request, or let it time out: then it is done at once, late, or never."""
        after, rng = self.clockwork.after, self.rng

        def tell(answer: Answer) -> None:
            asker.answer = answer
            asker.wake_in(0.0)

        def unanswered() -> None:
            is_done = self._serve(asker, request, decided).version is not None
            self.fired["swaps done without an answer"] += is_done and bool(decided)

        def answered() -> None:
            after(rng.uniform(*WAY_MS), partial(tell, self._serve(asker, request, decided)))

        is_cut = (asker.pid, REGISTER_PID) in self.network.cut
        if not is_cut and rng.random() >= self.timeouts:
            after(rng.uniform(*WAY_MS), answered)
            return
        timeout_ms = rng.choice((0.02, 0.5)) * self.settings.dead_ms
        self.fired["register time-outs"] += 1
        after(timeout_ms, partial(tell, Answer(trouble="timed out")))
        if not is_cut and rng.random() < 0.8:
            after(rng.choice((0.0, timeout_ms, self.lapse_ms())) + rng.uniform(0, 2 * WAY_MS[1]), unanswered)

    def _serve(self, asker: OfficeProcess, request: Read | Swap, decided: list[Persist]) -> Answer:
        if isinstance(request, Read):
            return Answer(
                self.version, {name: self.pages[name] for name in self.pages if request.whole or name == HEAD}
            )
        leader, named = head_of(self.pages).leader, head_of(request.pages).leader
        if request.version != self.version:
            self.fired["changes of former leaders refused"] += bool(decided) and named != leader
            return Answer()
        if named != leader:
            if decided:
                raise Violation(f"a change of {asker.pid} counts, while {self.manager.pid} leads (SAFETY 39)")
            self.manager = asker
            self.fired["leaders elected"] += 1
        self.pages |= request.pages
        self.version += 1
        try:
            for persist in decided:
                self.persist(persist)
        except ValueError as error:
            raise Violation(f"a change of {asker.pid} does not follow on the last one: {error}") from error
        if decided and ((stored := Book(self.pages).stored) is None or replace(stored, events=()) != self.disk):
            raise Violation("the pages do not say what was decided")
        return Answer(self.version)

    # --- finding the leader, as `zkv.runtime.transport.links` does ---------------------------------------------------------------

    def _manager_of(self, process: Process, frame: bytes) -> str:
        leaders = self.leaders[process.pid]
        for pid, question in leaders.questions(process.now_ms(), frame):
            self.network.send(process.pid, pid, (process.pid.encode(), question))
        return leaders.current

    def _deliver(self, sender: str, receiver: str, message: Any) -> None:
        process = self.processes.get(receiver)
        if sender in self.pids and isinstance(process, NodeProcess | ClientProcess):
            leaders = self.leaders[receiver]
            former = leaders.current
            is_for_core = leaders.receive(sender, message[1], process.now_ms())
            if leaders.current != former:
                if isinstance(process, NodeProcess):
                    process.core.contact.moved(process.core.local)
                else:
                    process.core.contact.moved()
                process.wake_in(0.0)
            if not is_for_core:
                return
        super()._deliver(sender, receiver, message)

    def has_manager(self) -> bool:
        return any(self.processes[pid].alive for pid in self.pids)


class StandbyCampaign(Campaign):
    """A run from one seed with several managers."""

    world: StandbyWorld

    def __init__(self, seed: int) -> None:
        super().__init__(seed, StandbyWorld)
        self.storm_ms *= 1.5
        self.pause_ms *= 3  # what matters here are changes of the map

    def _form(self) -> None:
        super()._form()
        self.world.timeouts = self.rng.choice((0.0, 0.05, 0.3))
        self.world.stumbling = self.rng.choice((0.0, 0.0005, 0.003))
        self._strike_later()

    def _strike_later(self) -> None:
        self.world.clockwork.after(self.rng.expovariate(0.25 / self.world.settings.dead_ms), self._strike)

    def _strike(self) -> None:
        """Kill the leader, stop it, or cut it off: from the register, from all others, or from both."""
        world, leader = self.world, self.world.manager
        if not self.storm:
            return
        others = self.rng.choice(([REGISTER_PID], [*world.processes], [REGISTER_PID, *world.processes]))
        choice = self.rng.random()
        if choice < 0.25:
            world.crash_manager()
        elif choice < 0.5:
            world.fired["manager pauses"] += 1
            leader.pause()
            world.clockwork.after(world.lapse_ms(), leader.resume)
        else:
            world.fired["leaders cut off"] += 1
            links = [link for other in others for link in ((leader.pid, other), (other, leader.pid))]
            for link in links:
                world.network.sever(link, hold=False)
            world.clockwork.after(world.lapse_ms(), partial(world.network.heal, links))
        world.clockwork.after(world.lapse_ms(), self._revive)
        self._strike_later()

    def _revive(self) -> None:
        self.world.start_manager()

    def _calm(self) -> None:
        self.world.timeouts = self.world.stumbling = 0.0
        self._revive()
        super()._calm()
