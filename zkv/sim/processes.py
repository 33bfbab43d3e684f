"""Simulated processes: the production cores, each with an inbox and a clock that has its own rate.

A frame that arrives waits in the inbox until the process has its next turn, as in a socket; a paused process takes no
turns, its inbox fills, and when it resumes it reads its clock after draining, like the real hosts.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.client.links import Link
from zkv.core.epochs import MINUTE_MS, ORIGIN_MS
from zkv.core.manager.effects import Effect, Persist, Probe, Publish, Send
from zkv.core.node.node import Node
from zkv.core.node.storage.disk_health import FAILED, REWRITING
from zkv.core.node.storage.entries import StoredEntry, WalLocation, expires_ms_of, location_of, pack_entry, version_of
from zkv.core.node.storage.wal_records import entries_in
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.linearizability import Violation
from zkv.sim.checks.in_step import CheckedNode
from zkv.sim.faults import forged_frames

if TYPE_CHECKING:
    from zkv.core.node.replication.takeover import Takeover
    from zkv.sim.cluster import SimCluster

MANAGER_PID: Final = "manager"
WALL_MS: Final = 1_797_500_000_000
MAX_EPOCHS: Final = 1000
"""More epochs than a run has."""
MAX_LOST_APPENDS: Final = 30
"""Most turns whose notes a machine takes with it."""
ROLL_RATE: Final = 0.02
"""How often another segment of the log begins."""
READ_MS: Final = (0.05, 20.0)
"""How long a disk takes to read a value."""
EMPTY_APPEND: Final = b"\x90"
"""What is left of notes that were rewritten."""
STEP_DELAY_MS: Final = (0.01, 0.4)
"""How long a frame waits for its receiver's turn. Frames that wait together share a turn."""


def op_counter(op: int) -> str:
    """Under which name it counts that a client asked for this operation."""
    return f"clients asked for {operations.TABLE[op].name}"


class Process:
    """What all simulated processes have in common."""

    def __init__(self, sim: SimCluster, pid: str) -> None:
        self.sim = sim
        self.pid = pid
        slowest, fastest = sim.clock_rates
        self.rate = sim.rng.choice((slowest, fastest, sim.rng.uniform(slowest, fastest)))
        self.offset_ms = sim.rng.uniform(0.0, 1e6)
        self.born_ms = sim.clock.now_ms
        self.inbox: list[tuple[Any, bytes]] = []
        self.alive = True
        self.died_ms = float("inf")
        """In true time."""
        self.paused = False
        self._step_at_ms = float("inf")
        self._wakeups = 0

    def now_ms(self) -> float:
        """This process's clock."""
        return self.offset_ms + (self.sim.clock.now_ms - self.born_ms) * self.rate

    def true_ms(self, own_ms: float) -> float:
        """The true time at which this process's clock shows `own_ms`."""
        return self.born_ms + (own_ms - self.offset_ms) / self.rate

    def receive(self, source: Any, frame: bytes) -> None:
        """Put a frame that arrives into the inbox."""
        if self.alive:
            self.inbox.append((source, frame))
            self.wake_in(self.sim.rng.uniform(*STEP_DELAY_MS))

    def wake_in(self, delay_ms: float) -> None:
        """Have a turn in at most `delay_ms`."""
        when_ms = self.sim.clock.now_ms + delay_ms
        if when_ms >= self._step_at_ms or not self.alive:
            return
        self._step_at_ms = when_ms
        self._wakeups += 1
        number = self._wakeups

        def turn() -> None:
            if self.alive and not self.paused and number == self._wakeups:
                self._step_at_ms = float("inf")
                self.sim.step_process(self)

        self.sim.clock.at(when_ms, turn)

    def wake_at(self, own_ms: float) -> None:
        """Have a turn when this process's clock shows `own_ms`."""
        # Never at once: by rounding the clock could show a little less than `own_ms` for ever.
        self.wake_in(max(STEP_DELAY_MS[0], (own_ms - self.now_ms()) / self.rate))

    def drain(self) -> list[tuple[Any, bytes]]:
        """Take all waiting frames."""
        frames, self.inbox = self.inbox, []
        return frames

    def pause(self) -> None:
        """SIGSTOP."""
        self.paused = True

    def resume(self) -> None:
        """SIGCONT."""
        if self.alive and self.paused:
            self.paused = False
            self._step_at_ms = float("inf")
            self.wake_in(0.0)

    def kill(self) -> None:
        """SIGKILL."""
        self.alive = False
        self.died_ms = self.sim.clock.now_ms
        self.inbox.clear()

    def step(self) -> None:
        """One turn of the process."""
        raise NotImplementedError


class SimDisk(list[bytes]):
    """What a node has written to its disk: the notes of each turn. They keep their places."""

    def __init__(self) -> None:
        super().__init__()
        self.segments: list[int] = []
        """Where segments begin, each with a summary."""
        self.is_failing = False
        """Whether nothing can be appended. Scenarios set this."""
        self.takes_mark = True
        """Whether a failing disk can still be marked as incomplete."""
        self.is_marked = False

    def lose(self, first: int) -> None:
        """The notes from `first` on are gone."""
        del self[first:]
        self.segments = [begin for begin in self.segments if begin < first]


class NodeProcess(Process):
    """A storage node."""

    def __init__(self, sim: SimCluster, name: str, start: int) -> None:
        super().__init__(sim, f"{name}#{start}")
        self.name = name
        self.boot = sim.rng.randrange(2**32, 2**63)
        self.endpoint = f"tcp://{name}:{start}"
        self.seen_active: dict[int, int] = {}
        """shard -> epoch of the activations that the world has seen."""
        self.seen_takeovers: list[Takeover] = []
        """Takeovers that were under way when the world last looked."""
        self.served: set[int] = set()
        """Shards that it served when the world last looked."""
        self.seen_leases_ms = 0.0
        """Its `covered_until_ms` when the world last looked."""
        self.clock: Callable[[], float] = float
        """Tells the core how long a turn takes: no time, unless `busy` replaces it."""
        self.crash_in_batches = False
        """Die in the middle of the next turn that sends several batches."""
        self.drive = sim.drives.setdefault(name, SimDisk()) if sim.drives is not None else None
        """What it has written to its disk; None: it has none."""
        self._read: list[tuple[bytes, bytes | None]] = []
        """Values that were read from it for the next turn."""
        self._compacted = 0
        """So many notes of the oldest segment were written again."""
        self._droppable_at = 0
        """Up to where the disk has to have everything before that segment can go."""
        self.is_strict = False
        """Whether it acts as with `--durability disk` when its disk fails."""
        self._disk_state = REWRITING if self.drive is not None and self.drive.is_marked else ""
        self._rewriting: Iterator[None] | None = None
        self._rewritten_from = 0
        self.synced = 0
        """So many of these notes no disk loses."""
        self.core: Node = sim.node_class(
            name, self.boot, self.endpoint, bound=not sim.forwarded, stack=1, disk=self.drive is not None
        )
        if isinstance(self.core, CheckedNode):
            self.core.reply_checker = sim.reply_checker
            self.core.record_commits = lambda: sim.commit_checker.record_commits(self.core, sim.map.shards)
        if self.drive is not None:
            whole = name not in sim.torn
            sim.torn.discard(name)
            written = [(place, 0, records) for place, records in enumerate(self.drive)]
            newest = next(((place, self.drive[place]) for place in reversed(self.drive.segments)), None)
            self.core.recover(
                written,
                self.now_ms(),
                newest=newest,
                whole=whole and not self._disk_state,
                is_incomplete=bool(self._disk_state),
            )
            self.drive.segments.append(len(self.drive))
            self.drive.append(self.core.segment_header())
            self.synced = len(self.drive)
            sim.counters["nodes back with data"] += bool(self.core.recovered.shards)
        self.wake_in(0.0)

    def step(self) -> None:
        now_ms = self.now_ms()
        clock = count(now_ms, self.sim.work_ms).__next__ if self.sim.work_ms else self.clock
        found, self._read = self._read, []
        self.core.on_values_read(found)
        if self.core.state.overflow.max_bytes:
            self.core.state.overflow.max_bytes = self.sim.spill_bytes
        frames = self.drain()
        if self._wakeups % forged_frames.STEP_INTERVAL == 0 and not self.sim.work_ms:  # there each frame takes time
            frames += forged_frames.for_node(self.core)
        if self.drive is not None:
            self._report_disk(self.drive)
        out = self.core.step(frames, now_ms, clock)
        if any(address is forged_frames.ROUTE for address, _ in out):
            raise Violation(f"{self.pid} grants a lease to a client (SAFETY 38)")
        if self.drive is not None:
            self._do_disk_io(self.drive)
            out = self.core.disk_health.sendable(out)
        die_at = len(out)
        if self.crash_in_batches:
            # Die after sending to one backup and before the next, so that takeovers find tails.
            batches = [place for place, (_, frame) in enumerate(out) if frame[3] == wire.BATCH]
            if len(batches) > 1:
                die_at = self.sim.rng.choice(batches[1:])
        for address, frame in out[:die_at]:
            self.sim.from_node(self, address, frame)
        if die_at < len(out):
            self.sim.crash_node(self.name)
        elif self.core.manager_link.released or self.core.manager_link.rejected:
            self.sim.node_exited(self)
        else:
            self.wake_at(self.core.next_wake_ms)

    def _do_disk_io(self, drive: SimDisk) -> None:
        """Write down the notes of this turn, rewrite old ones, and read values."""
        core, sim = self.core, self.sim
        records = core.take_wal_records()
        if records and (drive.is_failing or self._disk_state == FAILED):
            core.on_wal_appended(None)
            self._disk_state, self._rewriting = FAILED, None
            drive.is_marked |= drive.takes_mark
            self._report_disk(drive)
        elif records:
            drive.append(records)
            core.on_wal_appended((len(drive) - 1, 0))
            if core.state.must_sync:
                core.state.must_sync = False
                sim.clock.after(sim.disk_rng.uniform(*READ_MS), partial(self._sync, len(drive), core.state.wal_appends))
            if sim.disk_rng.random() < ROLL_RATE:
                drive.segments.append(len(drive))
                drive.append(core.segment_header())
        if self._disk_state and not drive.is_failing:
            self._rewrite(drive)
        elif not drive.is_failing:
            drive.is_marked &= core.recovered.is_incomplete and bool(core.recovered.shards)
            if len(drive.segments) > 1:
                self._compact(drive)
        for name, place in core.state.overflow.take_reads():
            sim.counters["values read from disks"] += 1
            sim.clock.after(sim.disk_rng.uniform(*READ_MS), partial(self._finish_read, drive, name, place))

    def _report_disk(self, drive: SimDisk) -> None:
        self.core.report_disk(self._disk_state, is_full=False, is_marked=drive.is_marked, is_strict=self.is_strict)

    def _rewrite(self, drive: SimDisk) -> None:
        """Take one step of writing all entries again, and drop the older segments after the last one."""
        if self._rewriting is None:
            self._disk_state, self._rewriting, drive.is_marked = REWRITING, self.core.rewrite_wal(), True
            self._rewritten_from = len(drive)
            drive.segments.append(len(drive))
            drive.append(self.core.segment_header())
        for _ in self._rewriting:
            if records := self.core.take_wal_records():
                drive.append(records)
                self.core.on_wal_appended((len(drive) - 1, 0))
            return
        first = self.core.state.overflow.oldest_segment = self._rewritten_from
        drive[:first] = [EMPTY_APPEND] * first
        drive.segments = [begin for begin in drive.segments if begin >= first]
        self._disk_state, self._rewriting, self._compacted = "", None, 0
        self._sync(len(drive), self.core.state.wal_appends)

    def _sync(self, upto: int, appends: int) -> None:
        """The disk has these notes."""
        if self.alive and not self._disk_state:
            self.synced, self.core.state.wal_synced = max(self.synced, upto), max(self.core.state.wal_synced, appends)

    def _compact(self, drive: SimDisk) -> None:
        """Write old notes again, one in each turn, and drop the oldest segment when that is done."""
        begin, end = drive.segments[:2]
        if begin + self._compacted < end:
            for entries in entries_in([drive[begin + self._compacted]]):
                self.core.compact(entries)
            self._compacted += 1
            self._droppable_at = len(drive) + 1 + MAX_LOST_APPENDS
        elif len(drive) >= self._droppable_at:
            drive[begin:end] = [EMPTY_APPEND] * (end - begin)
            self.core.state.overflow.oldest_segment = end
            del drive.segments[0]
            self._compacted = 0
            self.sim.counters["segments dropped"] += 1

    def with_value(self, entry: StoredEntry) -> StoredEntry:
        """An entry with its value, wherever that is."""
        place = location_of(entry)
        if place is None:
            return entry
        assert self.drive is not None
        value = wire.unpack(self.drive[place.segment][place.begin : place.begin + place.length])
        return pack_entry(version_of(entry), value, expires_ms_of(entry))

    def _finish_read(self, drive: SimDisk, name: bytes, place: WalLocation) -> None:
        if self.alive:
            content = drive[place.segment][place.begin : place.begin + place.length]
            self._read.append((name, content or None))
            self.wake_in(0.0)


class ManagerProcess(Process):
    """The manager, on the world's disk."""

    def __init__(self, sim: SimCluster, pid: str = MANAGER_PID) -> None:
        super().__init__(sim, pid)
        boot = sim.rng.randrange(2**32, 2**63)
        stored = sim.manager_state
        self.core = sim.manager_class(
            sim.settings, boot, "heartbeats", f"maps#{boot}", stored, sim.cluster, self.now_ms(), founding=not sim.nodes
        )
        self.apply_reconfig_rates()
        self.wall_ms = int(sim.clock.now_ms) + WALL_MS + sim.rng.choice((0, 0, -(10**7), 10**7))
        """The wall clock at the start. It may have been set meanwhile, which must not affect expiries."""
        if stored is None or stored.map.version < sim.map.version:
            # New clusters and shards get greater versions than former ones, unless clocks are set back or shards change
            # hands more than once a minute (`beginnings.py`). Here they do, so the clock is set forward.
            newest = max((shard.epoch for shard in sim.map.shards), default=0) + MAX_EPOCHS
            self.wall_ms = max(self.wall_ms, ORIGIN_MS + newest * MINUTE_MS)
        self.probes: list[tuple[int, bool]] = []
        self.knows_time = False
        """Whether it has known cluster time, as last seen by `StepChecker`."""
        self.crash_in_effects = False
        """Die between two effects of the next step that changes the map (SAFETY 1, 30)."""
        self.wake_in(0.0)

    def apply_reconfig_rates(self) -> None:
        """As `World.reconfig_rates` says."""
        core = self.core
        core.change_rate, core.drop_rate, core.cancel_rate = self.sim.reconfig_rates

    def step(self) -> None:
        probes, self.probes = self.probes, []
        frames = [(source if isinstance(source, bytes) else b"", frame) for source, frame in self.drain()]
        wall_ms = self.wall_ms + int(self.sim.clock.now_ms - self.born_ms)
        if self._wakeups % forged_frames.STEP_INTERVAL == 0:
            frames += forged_frames.for_manager(self.core.map)
        effects = self.core.step(frames, self.now_ms(), probes, wall_ms)
        effects = [one for one in effects if not (isinstance(one, Send) and one.route == forged_frames.ROUTE)]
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
            elif isinstance(effect, Send):
                self.sim.network.send(self.pid, effect.route.decode(), (MANAGER, effect.frame))
            elif isinstance(effect, Publish):
                self.sim.broadcast(effect.frame)
            elif isinstance(effect, Probe):
                self.sim.probe(self, effect.boot)
        self.wake_at(self.core.next_wake_ms)

    def _apply_rival_effects(self, effects: Sequence[Effect]) -> None:
        """Carry out the effects of a second manager. One node hears it, and it must not change the map (SAFETY 30)."""
        for effect in effects:
            if isinstance(effect, Persist) and effect.delta is not None:
                raise Violation(f"a manager on a copy of the state has changed the map: {effect.delta}")
            if isinstance(effect, Send):
                self.sim.network.send(self.pid, effect.route.decode(), (MANAGER, effect.frame))
            elif isinstance(effect, Publish):
                self.sim.network.send(self.pid, self.sim.misled, (PUBLISH, effect.frame))
        self.wake_at(self.core.next_wake_ms)


class ClientProcess(Process):
    """A client: a core, and a workload that keeps it busy."""

    def __init__(self, sim: SimCluster, pid: str, *, subscribed: bool) -> None:
        super().__init__(sim, pid)
        self.subscribed = subscribed
        self.fast_path_rng = random.Random(f"{sim.seed} {pid}")
        self.core = self._new_core()
        self.stepped_core = self.core
        """The core whose calls have just ended. `core` may be a new one."""
        self.broken: list[int] = []
        """Peers whose connections broke since the last turn."""
        self.probe_results: list[tuple[int, str | None]] = []
        """Results of checks whether a peer's port is open."""
        self.calls: dict[Call, Any] = {}
        """Calls under way, with the notes that `World.call_finished` needs."""
        self.seen_clocks: dict[Link, tuple[float, float]] = {}
        """Link -> (`clock_ms`, `offset_ms`), as last seen by `StepChecker`."""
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
        """Start a call. `note`: for `World.call_finished`. `early`: the primary alone acknowledges its writes."""
        now_ms, ack = self.now_ms(), wire.ACK_PRIMARY if early else wire.ACK_DEFAULT
        call = Call(op, keys, values, now_ms, now_ms + timeout_ms, ack, operands, ttls, shards)
        self.sim.counters.update(op_counter(number) for number in (op if isinstance(op, bytes) else (op,)))
        self.calls[call] = context
        if self.fast_path_rng.random() < 0.5 and (fast := self.core.send_fast(call, now_ms)) is not None:
            self.sim.counters["calls that went alone"] += 1
            self.sim.from_client(self, *fast)
            self.wake_at(self.core.next_wake_ms)
        else:
            self.core.submit(call)
            self.wake_in(0.0)
        return call

    def step(self) -> None:
        core, (broken, self.broken), (probe_results, self.probe_results) = (
            self.core,
            (self.broken, []),
            (self.probe_results, []),
        )
        self.stepped_core = core
        frames = self.drain()
        for peer in broken:
            core.disconnected(peer)
        for peer, why in probe_results:
            core.on_probe_result(peer, why)
        if len(frames) != 1 or not core.receive_fast(frames[0][1]):
            for address, frame in core.step(frames, self.now_ms()):
                self.sim.from_client(self, address, frame)
        for peer in core.pending_peers.to_probe:
            self.sim.probe_for_client(self, peer)
        core.pending_peers.to_probe.clear()
        if core.gone:
            self.sim.counters["clients that began anew"] += 1
            self.core = self._new_core()
            # It has new connections. Here late answers still arrive, and must not be taken for those to its questions.
            self.core.sender._requests = core.sender._requests
        for call in [call for call in self.calls if call.done]:
            self.sim.call_finished(self, call, self.calls.pop(call))
        if self.alive and not self.paused:
            self.wake_at(self.core.next_wake_ms)


__all__ = ["MANAGER_PID", "PUBLISH", "ClientProcess", "ManagerProcess", "NodeProcess", "Process", "op_counter"]
