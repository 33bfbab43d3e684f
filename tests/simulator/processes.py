"""Simulated nodes, managers and clients. Each is the runtime of a production core, with an inbox and a drifting clock.

A frame waits in the inbox until the next step of its receiver, as it would in a socket. A paused process takes no
steps, so its inbox fills. When it resumes it sees those frames together with the current time, as the real runtimes do.

Each kind of process declares what it needs from its surroundings as a protocol. `SimCluster` implements all of them.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any, Final, Protocol

from tests.checkers.violations import Violation
from tests.simulator.direct_loop import DirectLoop, is_direct
from tests.simulator.disk import SimDisk
from tests.simulator.faults import forged_frames
from tests.simulator.faults.random_reconfig import RandomManager
from tests.simulator.faults.slow_machine import SlowMachine
from tests.simulator.network import Network, VirtualClock
from tests.simulator.wal_driver import READ_MS, DiskEnvironment, WalDriver
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.client.links import Link
from zkv.core.epochs import MINUTE_MS, ORIGIN_MS
from zkv.core.manager.effects import Effect, Persist, Probe, Publish, Send, StoredState
from zkv.core.node.entries.stored import StoredEntry, WalLocation, expires_ms_of, location_of, pack_entry, version_of
from zkv.core.node.environment.events import DirectChanged, Event, StopRequested, ValuesRead
from zkv.core.node.node import Node
from zkv.core.node.replication.takeover import Takeover
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address, DirectPeer
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap

MANAGER_PID: Final = "manager"
WALL_MS: Final = 1_797_500_000_000
"""The wall clock at the start of a run, in milliseconds since 1970."""
LONG_TTL_MS: Final = 4 * 10**9
"""A TTL that outlasts a run. After a full stop, cluster time may follow a wall clock that is days ahead."""
MAX_EPOCHS: Final = 1000
"""An upper bound of the number of epochs in a run."""
STEP_DELAY_MS: Final = (0.01, 0.4)
"""Range of the time that a frame waits for its receiver's next step. Frames that wait together share a step."""
SAME_MACHINE_SHARE: Final = 0.5
"""The fraction of a manager's restarts after which it has the same boot clock, in clusters with `has_boot_clocks`."""
MAX_SILENT_STEPS: Final = 3000
"""How many steps in a row a node may ask for its next step at once without sending anything."""


def op_counter(op: int) -> str:
    """Return the name of the counter of clients' calls of this operation."""
    name = "await" if op == operations.AWAIT else operations.TABLE[op].name
    return f"{name} operations requested"


class Environment(Protocol):
    """What every process needs from the simulated cluster."""

    settings: ClusterSettings
    rng: random.Random
    clock: VirtualClock
    clock_rates: tuple[float, float]
    network: Network
    counters: Counter[str]
    slow_machine: SlowMachine

    def step_process(self, process: SimulatedProcess) -> None: ...


class SimulatedProcess:
    """Base class of all simulated processes."""

    def __init__(self, sim: Environment, pid: str) -> None:
        self.sim = sim
        self.pid = pid
        slowest, fastest = sim.clock_rates
        self.rate = sim.rng.choice((slowest, fastest, sim.rng.uniform(slowest, fastest)))
        """The speed of this process's clock relative to true time, which is the simulator's virtual time."""
        self.offset_ms = sim.rng.uniform(0.0, 1e6)
        self.born_ms = sim.clock.now_ms
        self.inbox: list[tuple[Any, bytes]] = []
        """(source, frame) of the frames that have arrived. A reply on a direct connection comes from a `DirectPeer`."""
        self.direct_changes: list[DirectChanged] = []
        """The direct connections that have become usable or have been closed since the last step."""
        self.alive = True
        self.died_ms = float("inf")
        """The true time at which the process died."""
        self.paused = False
        self._stopped_ms: float | None = None
        """What the clock shows while it is stopped."""
        self._step_at_ms = float("inf")
        self._wakeups = 0
        """The number of the latest scheduled step. Steps that were scheduled before it are skipped."""

    def now_ms(self) -> float:
        """Return the time on this process's clock."""
        if self._stopped_ms is not None:
            return self._stopped_ms
        return self.offset_ms + (self.sim.clock.now_ms - self.born_ms) * self.rate

    def true_ms(self, own_ms: float) -> float:
        """Return the true time at which this process's clock shows `own_ms`."""
        return self.born_ms + (own_ms - self.offset_ms) / self.rate

    def receive(self, source: Any, frame: bytes) -> None:
        """Put an arriving frame into the inbox, and schedule a step."""
        if self.alive:
            self.inbox.append((source, frame))
            self.wake_in(self.sim.rng.uniform(*STEP_DELAY_MS))

    def on_direct_changed(self, peer: int, is_up: bool) -> None:
        """Schedule a step that tells the core about a change of its direct connection to `peer`."""
        self.direct_changes.append(DirectChanged(peer, is_up))
        self.wake_in(0.0)

    def wake_in(self, delay_ms: float) -> None:
        """Schedule a step within `delay_ms`."""
        when_ms = self.sim.clock.now_ms + delay_ms
        if when_ms >= self._step_at_ms or not self.alive:
            return
        self._step_at_ms = when_ms
        self._wakeups += 1
        number = self._wakeups

        def wake() -> None:
            if self.alive and not self.paused and number == self._wakeups:
                self._step_at_ms = float("inf")
                machine = self.sim.slow_machine
                if machine.gap_ms and (wait_ms := machine.wait_ms(self)):
                    self.wake_in(wait_ms + STEP_DELAY_MS[0])
                else:
                    self.sim.step_process(self)

        self.sim.clock.at(when_ms, wake)

    def wake_at(self, own_ms: float) -> None:
        """Schedule a step for when this process's clock shows `own_ms`."""
        # Always let some time pass. Otherwise rounding could keep the clock just below `own_ms` for ever.
        self.wake_in(max(STEP_DELAY_MS[0], (own_ms - self.now_ms()) / self.rate))

    def drain(self) -> list[tuple[Any, bytes]]:
        """Remove and return all frames in the inbox."""
        # A core does not learn on which connection a peer has replied.
        frames = [(int(source) if type(source) is DirectPeer else source, frame) for source, frame in self.inbox]
        self.inbox = []
        return frames

    def pause(self) -> None:
        """Stop taking steps, as after SIGSTOP."""
        self.paused = True

    def pause_machine(self) -> None:
        """Stop taking steps and stop the clock until `resume`, as a hypervisor does."""
        self._stopped_ms = self.now_ms()
        self.pause()

    def resume(self) -> None:
        """Take steps again, as after SIGCONT."""
        if self._stopped_ms is not None:
            stopped_ms = self._stopped_ms
            self._stopped_ms = None
            self.offset_ms -= self.now_ms() - stopped_ms
        if self.alive and self.paused:
            self.paused = False
            self._step_at_ms = float("inf")
            self.wake_in(0.0)

    def kill(self) -> None:
        """Terminate the process, as with SIGKILL."""
        self.alive = False
        self.died_ms = self.sim.clock.now_ms
        self.inbox.clear()

    def step(self) -> None:
        """Run one step of the core and carry out its effects."""
        raise NotImplementedError


class NodeEnvironment(Environment, DiskEnvironment, Protocol):
    """What a node needs from the simulated cluster."""

    work_ms: float
    has_drives: bool
    torn: set[str]
    spill_bytes: int

    def drive_of(self, name: str) -> SimDisk | None: ...
    def create_node_core(self, name: str, boot: int, endpoint: str) -> Node: ...
    def from_node(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None: ...
    def crash_node(self, name: str) -> None: ...
    def node_exited(self, process: NodeProcess) -> None: ...
    def disk_failed(self, process: NodeProcess) -> None: ...


class NodeProcess(SimulatedProcess):
    """A storage node."""

    sim: NodeEnvironment

    def __init__(self, sim: NodeEnvironment, name: str, start: int) -> None:
        super().__init__(sim, f"{name}#{start}")
        self.name = name
        self.boot = sim.rng.randrange(2**32, 2**63)
        self.endpoint = f"tcp://{name}:{start}"
        self.seen_active: dict[int, int] = {}
        """Shard -> epoch of its last activation that was checked."""
        self.seen_takeovers: list[Takeover] = []
        """The takeovers that were in progress at the last check."""
        self.served: set[int] = set()
        """The shards that the node served at the last check."""
        self.seen_leases_ms = 0.0
        """The primary's `covered_until_ms` at the last check."""
        self.clock: Callable[[], float] = float
        """The clock by which the core measures its step. It stands still unless `cpu_model` replaces it."""
        self.crash_in_batches = False
        """Whether to crash in the middle of the next step that sends several batches."""
        self.is_terminated = False
        """Whether the node has been asked to stop."""
        self.drive = sim.drive_of(name)
        """The node's disk, or None if it has none."""
        self.events: list[Event] = []
        """The events for the next full step, other than `direct_changes`."""
        self._direct_loop = DirectLoop()
        self.wal: WalDriver | None = None
        self.knows_time = False
        """Whether the node knew cluster time at the last check."""
        self._silent_steps = 0
        self.core = sim.create_node_core(name, self.boot, self.endpoint)
        if self.drive is not None:
            self.drive.replay(self.core, self.now_ms(), is_torn=name in sim.torn)
            self.drive.is_restored = self.drive.is_copy = False
            sim.torn.discard(name)
            self.wal = WalDriver(sim, name, self.core.wal, self.drive, partial(self.wake_in, 0.0))
            sim.counters["nodes restarted with data"] += bool(self.core.wal.recovered.shards)
        self.wake_in(0.0)

    def step(self) -> None:
        now_ms = self.now_ms()
        if self.core.state.storage.overflow.max_bytes:
            self.core.state.storage.overflow.max_bytes = self.sim.spill_bytes
        has_ended_round = self.wal is not None and self.wal.has_ended_round and not self.wal.trouble
        has_direct_input = has_ended_round or any(is_direct(source) for source, _ in self.inbox)
        if self._direct_loop.is_running(now_ms) and has_direct_input:
            self._direct_step(now_ms)
        else:
            self._full_step(now_ms)
        if self.core.next_wake_ms <= now_ms or (self.wal is not None and self.wal.is_busy):
            self._direct_loop.end()

    def _full_step(self, now_ms: float) -> None:
        """Step the core with all frames and events, as `NodeServer.step` does."""
        received = self.inbox
        frames = self.drain()
        # With `work_ms`, forged frames would be charged time and so change the run.
        if self._wakeups % forged_frames.STEP_INTERVAL == 0 and not self.sim.work_ms:
            frames += forged_frames.for_node(self.core)
        events = [*self.events, *self.direct_changes]
        self.events.clear()
        self.direct_changes.clear()
        if self.is_terminated and not self.core.state.is_stopping:
            events.append(StopRequested())
        if self.wal is not None:
            logged = self._take_logged()
            events += self.wal.report(), *logged
        sent = self._step_core(frames, now_ms, events, is_full_step=True)
        self._direct_loop.after_full_step(received, sent, now_ms)
        if self.is_terminated:  # `NodeServer.hand_over` takes only full steps
            self._direct_loop.end()

    def _direct_step(self, now_ms: float) -> None:
        """Step the core with the frames of direct connections and no report, as `NodeServer.serve_direct` does."""
        others = [received for received in self.inbox if not is_direct(received[0])]
        self.inbox = [received for received in self.inbox if is_direct(received[0])]
        frames = self.drain()
        self.inbox = others
        sent = self._step_core(frames, now_ms, self._take_logged(), is_full_step=False)
        self._direct_loop.after_direct_step(sent)
        has_trouble = self.wal is not None and self.wal.trouble not in ("", self.core.state.wal.disk.trouble)
        has_input = self.inbox or self.events or self.direct_changes or has_trouble
        if has_input or self.is_terminated:
            self._direct_loop.end()
            self.wake_in(0.0)

    def _take_logged(self) -> tuple[Event, ...]:
        logged = None if self.wal is None else self.wal.take_logged()
        return () if logged is None else (logged,)

    def _step_core(
        self, frames: list[tuple[Address, bytes]], now_ms: float, events: Sequence[Event], *, is_full_step: bool
    ) -> list[tuple[Address, bytes]]:
        """Step the core, start to append its records, and send its frames. Return those frames."""
        clock = count(now_ms, self.sim.work_ms).__next__ if self.sim.work_ms else self.clock
        out = self.core.step(frames, now_ms, clock, events)
        if any(address is forged_frames.ROUTE for address, _ in out):
            raise Violation("forged-frame", f"{self.pid} granted a lease to a client (SAFETY 38)")
        if self.wal is not None:
            if is_full_step:
                self.wal.run_upkeep()
            self.wal.append_step()
            self._schedule_disk_io(self.wal)
        self.core.record_sent(max(now_ms, clock()))
        self._send_and_sleep(out, now_ms)
        return out

    def _send_and_sleep(self, out: list[tuple[Address, bytes]], now_ms: float) -> None:
        """Send the frames of a step, and then exit or schedule the next step."""
        die_at = len(out)
        if self.crash_in_batches:
            # Crash after sending to one backup and before the next, so that the takeover finds different tails.
            batches = [place for place, (_, frame) in enumerate(out) if frame[wire.KIND_OFFSET] == wire.BATCH]
            if len(batches) > 1:
                die_at = self.sim.rng.choice(batches[1:])
        for address, frame in out[:die_at]:
            self.sim.from_node(self, address, frame)
        if die_at < len(out) or (self.is_terminated and self.core.planned_stop.may_exit):
            self.sim.crash_node(self.name)
        elif self.wal is not None and self.wal.must_exit:
            self.sim.disk_failed(self)
        elif self.core.manager_link.released or self.core.manager_link.rejected:
            self.sim.node_exited(self)
        else:
            wake_ms = self.core.next_wake_ms
            self._check_progress(is_spinning=not out and wake_ms <= now_ms)
            self.wake_at(wake_ms)

    def terminate(self) -> None:
        """Ask the node to hand over its shards and exit, as SIGTERM does."""
        self.is_terminated = True
        self.wake_in(0.0)

    def _check_progress(self, *, is_spinning: bool) -> None:
        """Report a node that spins. Its steps would advance virtual time so slowly that the run would seem to hang."""
        self._silent_steps = self._silent_steps + 1 if is_spinning else 0
        if self._silent_steps >= MAX_SILENT_STEPS:
            raise Violation(
                "livelock",
                f"{self.pid} has asked for its next step at once {self._silent_steps} times without sending anything, "
                f"at {self.sim.clock.now_ms:.0f} ms",
            )

    def _schedule_disk_io(self, wal: WalDriver) -> None:
        """Schedule the next step of the WAL's work in the background, and start reads of spilled values."""
        sim = self.sim
        if wal.is_busy:
            self.wake_in(STEP_DELAY_MS[1])
        for name, place in self.core.wal.take_reads():
            sim.counters["values read from disks"] += 1
            sim.clock.after(sim.disk_rng.uniform(*READ_MS), partial(self._finish_read, name, place))

    @property
    def synced(self) -> int:
        """The number of WAL appends that have been synced."""
        return 0 if self.wal is None else self.wal.synced

    def kill(self) -> None:
        super().kill()
        if self.wal is not None:
            self.wal.is_closed = True

    def with_value(self, entry: StoredEntry) -> StoredEntry:
        """Return an entry with its value, reading the value from the disk if it was spilled."""
        place = location_of(entry)
        if place is None:
            return entry
        assert self.drive is not None
        value = wire.unpack(self.drive[place.segment][place.begin : place.begin + place.length])
        return pack_entry(version_of(entry), value, expires_ms_of(entry))

    def _finish_read(self, name: bytes, place: WalLocation) -> None:
        if self.alive and self.drive is not None:
            self.events.append(ValuesRead([(name, self.drive.read_value(place) or None)]))
            self.wake_in(0.0)


class Prober(Protocol):
    """Probes ports for managers and clients (`tests.simulator.ports`)."""

    def probe(self, manager: ManagerProcess, boot: int) -> None: ...
    def probe_for_client(self, client: ClientProcess, peer: int) -> None: ...


class ManagerEnvironment(Environment, Protocol):
    """What a manager needs from the simulated cluster."""

    manager_class: type[RandomManager]
    reconfig_rates: tuple[float, float, float]
    cluster: int
    map: ShardMap
    manager_state: StoredState | None
    manager: ManagerProcess
    nodes: dict[str, NodeProcess]
    misled: str
    has_drives: bool
    has_wrong_clocks: bool
    has_boot_clocks: bool
    processes: dict[str, SimulatedProcess]

    def persist(self, effect: Persist) -> None: ...
    def broadcast(self, frame: bytes) -> None: ...
    @property
    def ports(self) -> Prober: ...
    def crash_manager(self) -> None: ...


class ManagerProcess(SimulatedProcess):
    """A manager, which keeps its state in the cluster's `manager_state`."""

    sim: ManagerEnvironment

    def __init__(self, sim: ManagerEnvironment, pid: str = MANAGER_PID) -> None:
        super().__init__(sim, pid)
        boot = sim.rng.randrange(2**32, 2**63)
        self.clock_id = f"clock#{boot}" if sim.has_boot_clocks else ""
        """Identifies the boot clock of the manager's machine."""
        former = sim.processes.get(pid)
        if sim.has_boot_clocks and isinstance(former, ManagerProcess) and sim.rng.random() < SAME_MACHINE_SHARE:
            self._continue_clock(former)
        stored = sim.manager_state
        self.core = sim.manager_class(
            sim.settings,
            boot,
            "heartbeats",
            f"maps#{boot}",
            stored,
            sim.cluster,
            self.now_ms(),
            founding=not sim.nodes,
            clock_id=self.clock_id,
        )
        self.apply_reconfig_rates()
        jump_ms = sim.rng.choice((0, 0, -(10**7), 10**7))
        self.wall_ms = int(sim.clock.now_ms) + WALL_MS
        """The wall clock at the start. It may have jumped, which must not affect expiries."""
        if sim.has_wrong_clocks:
            self.wall_ms += jump_ms
        is_stale = stored is None or stored.map.version < sim.map.version
        if is_stale and (sim.has_wrong_clocks or not sim.has_drives):  # disks remember their epochs
            # New clusters and shards get higher versions than earlier ones, unless the clock was set back or epochs
            # change more than once a minute (`zkv.core.epochs`). They do here, so set the clock forward.
            newest = max((shard.epoch for shard in sim.map.shards), default=0) + MAX_EPOCHS
            self.wall_ms = max(self.wall_ms, ORIGIN_MS + newest * MINUTE_MS)
        self.probes: list[tuple[int, bool]] = []
        """(boot id, True) for each node whose port has refused a probe since the last step."""
        self.knows_time = False
        """Whether the manager knew cluster time at the last check."""
        self.member_offsets_ms: dict[NodeProcess, float] = {}
        """The largest offset of each node's cluster time from its own clock, until the manager knew that time."""
        self.crash_in_effects = False
        """Whether to crash between two effects of the next step that changes the map (SAFETY 1, 30)."""
        self.wake_in(0.0)

    def _continue_clock(self, former: ManagerProcess) -> None:
        """Run on the machine of a former manager, which has not been rebooted."""
        self.clock_id = former.clock_id
        self.rate = former.rate
        self.offset_ms = former.now_ms()
        self.sim.counters["managers restarted without a reboot"] += 1

    def date_ms(self) -> int:
        """Return what the wall clock shows now."""
        return self.wall_ms + int(self.sim.clock.now_ms - self.born_ms)

    def advance_date(self, earliest_ms: int) -> None:
        """Set the wall clock forward to `earliest_ms` if it now shows an earlier time."""
        self.wall_ms += max(0, earliest_ms - self.date_ms())

    def apply_reconfig_rates(self) -> None:
        """Copy the cluster's `reconfig_rates` to the core."""
        core = self.core
        core.change_rate, core.drop_rate, core.cancel_rate = self.sim.reconfig_rates

    def step(self) -> None:
        probes = self.probes
        self.probes = []
        frames = [(source if isinstance(source, bytes) else b"", frame) for source, frame in self.drain()]
        if self._wakeups % forged_frames.STEP_INTERVAL == 0:
            frames += forged_frames.for_manager(self.core.map)
        effects = self.core.step(frames, self.now_ms(), probes, self.date_ms())
        effects = [
            effect for effect in effects if not (isinstance(effect, Send) and effect.route == forged_frames.ROUTE)
        ]
        die_at = len(effects) + 1
        if self.crash_in_effects and any(isinstance(effect, Persist) for effect in effects):
            die_at = self.sim.rng.randrange(len(effects) + 1)
        if self is not self.sim.manager:
            self._apply_rival_effects(effects)
            return
        for position, effect in enumerate(effects):
            if position == die_at:
                self.sim.crash_manager()
                return
            if isinstance(effect, Persist):
                self.sim.persist(effect)
                if not self.alive:
                    return
            elif isinstance(effect, Send):
                self.sim.network.send(self.pid, effect.route.decode(), (MANAGER, effect.frame))
            elif isinstance(effect, Publish):
                self.sim.broadcast(effect.frame)
            elif isinstance(effect, Probe):
                self.sim.ports.probe(self, effect.boot)
        self.wake_at(self.core.next_wake_ms)

    def _apply_rival_effects(self, effects: Sequence[Effect]) -> None:
        """Carry out the effects of a second manager, which one node hears. It must not change the map (SAFETY 30)."""
        for effect in effects:
            if isinstance(effect, Persist) and effect.delta is not None:
                raise Violation(
                    "invalid-map", f"a second manager on a copy of the state changed the map: {effect.delta}"
                )
            if isinstance(effect, Send):
                self.sim.network.send(self.pid, effect.route.decode(), (MANAGER, effect.frame))
            elif isinstance(effect, Publish):
                self.sim.network.send(self.pid, self.sim.misled, (PUBLISH, effect.frame))
        self.wake_at(self.core.next_wake_ms)


class ClientEnvironment(Environment, Protocol):
    """What a client needs from the simulated cluster."""

    seed: int
    client_class: type[ClientCore]

    def from_client(self, process: ClientProcess, address: int | bytes, frame: bytes) -> None: ...
    @property
    def ports(self) -> Prober: ...
    def call_finished(self, process: ClientProcess, call: Call, context: Any) -> None: ...


class ClientProcess(SimulatedProcess):
    """A client, to which the workload submits calls."""

    sim: ClientEnvironment

    def __init__(self, sim: ClientEnvironment, pid: str, *, subscribed: bool) -> None:
        super().__init__(sim, pid)
        self.subscribed = subscribed
        """Whether the client receives the manager's broadcasts."""
        self.fast_path_rng = random.Random(f"{sim.seed} {pid}")
        self.core = self._new_core()
        self.stepped_core = self.core
        """The core that ran the last step. `core` differs from it if that step replaced the core."""
        self.broken: list[int] = []
        """Peers whose connections have broken since the last step."""
        self.probe_results: list[tuple[int, str | None]] = []
        """(peer, error or None) for each port probe that has finished since the last step."""
        self.calls: dict[Call, Any] = {}
        """Each call in flight -> its context for `SimCluster.call_finished`."""
        self.seen_clocks: dict[Link, tuple[float, float]] = {}
        """Link -> (`clock_ms`, `offset_ms`) at the last check."""
        self.wake_in(0.0)

    def _new_core(self) -> ClientCore:
        sim = self.sim
        return sim.client_class(
            sim.rng.randrange(2**32, 2**63),
            random.Random(sim.rng.random()),
            hedging=sim.rng.random() < 0.5,
            sticky=sim.rng.random() < 0.2,
        )

    def submit(
        self,
        op: int | bytes,
        keys: list[str],
        values: list[Any] | None,
        timeout_ms: float,
        context: Any,
        *,
        early: bool = False,
        operands: list[int] | None = None,
        ttls: list[int] | None = None,
        shards: list[int] | None = None,
    ) -> Call:
        """Start a call.

        `context` is passed to `SimCluster.call_finished`. With `early`, the primary acknowledges writes before they are
        replicated.
        """
        now_ms = self.now_ms()
        ack = wire.ACK_PRIMARY if early else wire.ACK_DEFAULT
        call = Call(op, keys, values, now_ms, now_ms + timeout_ms, ack, operands, ttls, shards)
        self.start_call(call, context)
        return call

    def start_call(self, call: Call, context: Any) -> None:
        """Pass a new call to the core."""
        op = call.op
        now_ms = call.started_ms
        self.sim.counters.update(op_counter(number) for number in (op if isinstance(op, bytes) else (op,)))
        self.calls[call] = context
        fast = self.core.send_fast(call, now_ms) if self.fast_path_rng.random() < 0.8 else None
        if fast is not None:
            self.sim.counters["calls on the fast path"] += 1
            self.send(*fast)
            self.wake_at(self.core.next_wake_ms)
        else:
            self.core.submit(call)
            self.wake_in(0.0)

    def send(self, address: int | bytes, frame: bytes) -> None:
        """Send a frame of the core."""
        self.sim.from_client(self, address, frame)

    def step(self) -> None:
        core = self.stepped_core = self.core
        broken = self.broken
        self.broken = []
        probe_results = self.probe_results
        self.probe_results = []
        frames = self.drain()
        changes = self.direct_changes
        self.direct_changes = []
        for change in changes:
            core.on_direct_changed(*change)
        for peer in broken:
            core.disconnected(peer)
        for peer, error in probe_results:
            core.on_probe_result(peer, error)
        has_events = changes or broken or probe_results  # a runtime passes these on only just before a step
        if not has_events and len(frames) == 1 and core.receive_fast(frames[0][1]):
            self.sim.counters["calls completed on the fast path"] += 1
        else:
            for address, frame in core.step(frames, self.now_ms()):
                self.send(address, frame)
                self.sim.counters["requests of fast batches"] += core.fast_batches.call is not None
        for peer in core.pending_peers.to_probe:
            self.sim.ports.probe_for_client(self, peer)
        core.pending_peers.to_probe.clear()
        if core.gone:
            self.sim.counters["clients replaced after a change of cluster"] += 1
            self.core = self._new_core()
            # A real client would have new connections. Here late replies still arrive, so keep the request numbers
            # distinct.
            self.core.state.last_request = core.state.last_request
        for call in [call for call in self.calls if call.done]:
            self.sim.call_finished(self, call, self.calls.pop(call))
        if self.alive and not self.paused:
            self.wake_at(self.core.next_wake_ms)


__all__ = ["MANAGER_PID", "PUBLISH", "ClientProcess", "ManagerProcess", "NodeProcess", "SimulatedProcess", "op_counter"]
