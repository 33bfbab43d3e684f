"""A harness for scripted scenarios: production cores, connected by links whose frames a test can hold or drop.

Random simulation does not reach every interleaving (docs/internals/safety.md lists some that it missed). A scenario
test therefore spells one out: which node receives which map, which frame is lost, and when a node crashes.

- Nodes are named by upper-case letters and clients by lower-case letters. The manager, "M", is a stub. It replies to
  reports, and changes the map only when the test asks for it or a primary needs new epochs.
- The cluster has two shards, `s` and `t`. A shard's in-sync replicas are written with the primary first, as in
  `s="PBC"`. Learners follow a plus sign, as in `s="PB+L"`.
- Frames are delivered immediately unless a fault drops or holds them. Time passes only in `advance`.
- The manager knows cluster time (`cluster_ms`) unless `timeless` is set.
- After each step of a node, the harness checks the node's invariants and that no two nodes serve the same shard.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from typing import Any

from tests.scenario.parts import (
    ANY,
    BEGAN_MS,
    CLUSTER,
    LOW,
    S2,
    S3,
    SHARDS,
    STATUS_NAMES,
    T2,
    Ask,
    Fault,
    Frame,
    Process,
    S,
    T,
    split_names,
)
from tests.simulator.checks.node_invariants import check_node
from zkv import __version__
from zkv.core import cluster_version, operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.protocol.messages import Announcement, Join, read
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Delta, Member, Shard, ShardMap, shard_of
from zkv.runtime.node.server import LIBRARY_RULES

__all__ = ["S2", "S3", "T2", "Ask", "Bench", "S", "T"]
LEASE_MS = 600
LONG_MS = 5500
"""Longer than a node stays awake after a client request, but shorter than the lease request interval in idle mode."""


class Bench:
    """A small cluster that starts out formed and serving under map version 1."""

    def __init__(
        self,
        *,
        s: str,
        t: str,
        others: str = "",
        rates: dict[str, float] | None = None,
        form: bool = True,
        timeless: bool = False,
        **settings: Any,
    ) -> None:
        names = sorted(set(s + t + others))
        settings = {"nodes": len(names), "replicas": max(len(s), len(t)), "shards": 2} | settings
        self.settings = ClusterSettings(**settings)
        self.rates = rates or {}
        self.now_ms = 0.0
        self.processes: dict[str, Process] = {}
        self.boots: dict[int, str] = {}
        self.asks: dict[int, Ask] = {}
        self.faults: list[Fault] = []
        self.lost: list[Frame] = []
        """Frames that faults have dropped, oldest first."""
        self.trace: list[str] = []
        self.reported: dict[int, int] = {}
        """For each shard, the epoch whose activation a primary last reported to the manager."""
        self.filled: dict[str, set[str]] = {}
        """For each shard, the learners that its primary has reported as backfilled in the current epoch."""
        self.manager_boot = 7
        self.timeless = timeless
        """If true, the manager does not know cluster time."""
        self.stepped_ms = 0.0
        """Error of the manager's cluster time, as after a step of its wall clock."""
        self._links: dict[tuple[str, str], deque[Frame]] = defaultdict(deque)
        self._batches: dict[str, int] = defaultdict(int)
        for name in names:
            self.start(name)
        self.previous = ShardMap.empty(CLUSTER)
        members = {boot: Member(boot, name, f"tcp://{name}:1", "", 1.0, UP) for boot, name in self.boots.items()}
        shards = tuple(Shard(1, 1, tuple(map(self.boot, replicas))) for replicas in (s, t))
        self.map = ShardMap(CLUSTER, 1, members, shards)
        if form:
            self.tell(*names)
            assert self.active("s") == s[0], "the cluster did not form"
            assert self.active("t") == t[0], "the cluster did not form"

    # --- processes ------------------------------------------------------------------------------------------------

    def start(self, pid: str) -> None:
        """Start a node and send it a WELCOME. The name N' denotes the second boot of node N."""
        boot = LOW + ord(pid[0]) + 256 * pid.count("'")
        self.boots[boot] = pid
        self._add(pid, Node(pid[0], boot, f"tcp://{pid}:1", key_rules=LIBRARY_RULES))
        self._send(Frame("M", pid, MANAGER, self._welcome(self.clock_ms(pid))))
        self.settle()

    def client(self, pid: str) -> ClientCore:
        """Start a production client and send it the current map."""
        core = ClientCore(LOW + ord(pid), random.Random(ord(pid)))
        self._add(pid, core)
        self._send(Frame("M", pid, MANAGER, self._welcome()))
        self.tell(pid)
        return core

    def _add(self, pid: str, core: Node | ClientCore) -> None:
        # Each clock has a different offset, so that code that compares the clocks of two processes fails.
        self.processes[pid] = Process(pid, core, 1e6 * ord(pid[0]), self.rates.get(pid[0], 1.0))

    def _welcome(self, sent_ms: float | None = None) -> bytes:
        cluster_ms = 0 if self.timeless else self.cluster_ms
        settings = self.settings.to_wire() | {cluster_version.SETTING: cluster_version.CURRENT}
        settings[cluster_version.MANAGER_RELEASE] = __version__
        body = [settings, "tcp://m:1", "tcp://m:2", self.manager_boot, cluster_ms]
        if sent_ms is not None:
            body.append([sent_ms, self.now_ms])
        return wire.encode(wire.WELCOME, CLUSTER, self.manager_boot, 0, 0, body)

    def node(self, pid: str) -> Node:
        core = self.processes[pid].core
        assert isinstance(core, Node)
        return core

    def boot(self, pid: str) -> int:
        return self.node(pid).boot

    def clock_ms(self, pid: str) -> float:
        """Return the time on the local clock of a process."""
        process = self.processes[pid]
        return process.offset_ms + self.now_ms * process.rate

    @property
    def cluster_ms(self) -> int:
        """Cluster time according to the manager."""
        return int(BEGAN_MS + self.now_ms + self.stepped_ms)

    def crash(self, pid: str) -> None:
        """Crash a process. Frames that it has already sent are still delivered."""
        self.processes[pid].alive = False
        self.processes[pid].inbox.clear()

    def pause(self, pid: str) -> None:
        self.processes[pid].paused = True

    def resume(self, pid: str) -> None:
        self.processes[pid].paused = False
        self._step(self.processes[pid])
        self.settle()

    def active(self, shard: str) -> str:
        """Return the names of the live nodes that have activated `shard`, with or without a valid lease."""
        number = SHARDS[shard]
        return "".join(pid for pid in self.boots.values() if self._is_active(pid, number))

    def _is_active(self, pid: str, number: int) -> bool:
        return self.processes[pid].alive and number in self.node(pid).primary.active

    def serves(self, pid: str, shard: str) -> bool:
        """Return whether a node would serve `shard` now, that is, has activated it and holds a valid lease."""
        node = self.node(pid)
        former_ms, node.state.now_ms = node.state.now_ms, self.clock_ms(pid)
        serves = self.processes[pid].alive and node.primary.covers((SHARDS[shard],))
        node.state.now_ms = former_ms
        return serves

    def held_by(self, pid: str, key: str) -> tuple[int, Any, int] | None:
        """Return the (version, value, expiry) of `key` in a node's store, or None."""
        return self.node(pid).state.storage.store.unpacked(shard_of(key, 2)).get(key)

    # --- the stub manager ---------------------------------------------------------------------------------------------

    def decide(self, *, s: str | None = None, t: str | None = None, dead: str = "") -> None:
        """Create the next map, with new epochs and wait lists (SAFETY 1), without sending it to any process."""
        old, version = self.map, self.map.version + 1
        shards = list(old.shards)
        for number, replicas in enumerate((s, t)):
            if replicas is None:
                continue
            entry = old.shards[number]
            in_sync, _, learners = replicas.partition("+")
            chosen = tuple(self.boot(pid) for pid in split_names(in_sync))
            filling = tuple(self.boot(pid) for pid in split_names(learners))
            sets = set(entry.replicas) | (set() if self.reported.get(number) == entry.epoch else set(entry.wait_list))
            waiting = tuple(sorted(boot for boot in sets - set(chosen) if self.boots[boot] not in split_names(dead)))
            shards[number] = Shard(entry.epoch + 1, version, chosen, filling, waiting, entry.created_epoch)
            self.filled.pop("st"[number], None)
        members = dict(old.members)
        for pid in split_names(dead):
            members[self.boot(pid)] = members[self.boot(pid)]._replace(state=DEAD)
        for boot, pid in self.boots.items():
            members.setdefault(boot, Member(boot, pid, f"tcp://{pid}:1", "", 1.0, UP))
        self.previous, self.map = old, ShardMap(CLUSTER, version, members, tuple(shards))

    def reset_shard(self, shard: str) -> None:
        """Amend the last decision so that it resets `shard` to a new, empty incarnation (SAFETY 33)."""
        self._alter(shard, created_epoch=self.map.shards[SHARDS[shard]].epoch)

    def withhold(self, shard: str) -> None:
        """Amend the last decision so that no node may serve `shard`, while its replicas keep the data."""
        self._alter(shard, withheld=True)

    def _alter(self, shard: str, **how: Any) -> None:
        shards = list(self.map.shards)
        shards[SHARDS[shard]] = shards[SHARDS[shard]]._replace(**how)
        self.map = ShardMap(CLUSTER, self.map.version, self.map.members, tuple(shards))

    def welcome(self, pid: str) -> None:
        """Send a node a WELCOME. If the test has changed `manager_boot`, the node sees a restarted manager."""
        self._send(Frame("M", pid, MANAGER, self._welcome(self.clock_ms(pid))))
        self.settle()

    def tell(self, *pids: str) -> None:
        """Send the current map to the given processes only."""
        for pid in pids:
            data = wire.encode(wire.MAP, CLUSTER, self.manager_boot, 0, self.map.version, self.map.to_wire())
            self._send(Frame("M", pid, MANAGER, data))
        self.settle()

    def publish(self, *pids: str) -> None:
        """Deliver the broadcast of the last decision, a map delta, to the given processes only."""
        old, new = self.previous, self.map
        changed = {n: shard for n, shard in enumerate(new.shards) if shard != old.shards[n]}
        members = tuple(member for boot, member in new.members.items() if old.members.get(boot) != member)
        delta = Delta(CLUSTER, old.version, new.version, changed, members)
        for pid in pids:
            data = wire.encode(wire.MAP_DELTA, CLUSTER, self.manager_boot, 0, new.version, delta.to_wire())
            self._send(Frame("M", pid, PUBLISH, data))
        self.settle()

    def beacon(self, *pids: str, rest_ms: float = 0.0) -> None:
        """Deliver a beacon to the given nodes, or to all. A nonzero `rest_ms` proposes idle mode for that long."""
        body = [self.manager_boot, rest_ms] if rest_ms else [self.manager_boot]
        kind = wire.REST if rest_ms else wire.BEACON
        for pid in pids or tuple(pid for pid in self.boots.values() if self.processes[pid].alive):
            self._send(Frame("M", pid, PUBLISH, wire.encode(kind, CLUSTER, self.manager_boot, 0, 0, body)))
        self.settle()

    def change(self, *, s: str | None = None, t: str | None = None, dead: str = "") -> None:
        """Create the next map and send it to every live process."""
        self.decide(s=s, t=t, dead=dead)
        self.tell(*(pid for pid, process in self.processes.items() if process.alive))

    def fail_over(self, pid: str, *, s: str | None = None, t: str | None = None) -> None:
        """Crash a node, and send every live process a map in which it is dead."""
        self.crash(pid)
        self.change(s=s, t=t, dead=pid)

    def _to_manager(self, frame: Frame) -> None:
        if frame.kind == "ACTIVE":
            shards, epochs = map(wire.unpack_u64, wire.decode_body(frame.data))
            self.reported.update(zip(shards, epochs, strict=True))
            answer = wire.encode(
                wire.ACTIVE_ACK, CLUSTER, self.manager_boot, 0, 0, [wire.pack_u64(shards), wire.pack_u64(epochs)]
            )
            self._send(Frame("M", frame.sender, MANAGER, answer))
        elif frame.kind == "FILLED":
            learner, packed, epochs = body = wire.decode_body(frame.data)
            for number, epoch in zip(wire.unpack_u64(packed), wire.unpack_u64(epochs), strict=True):
                if self.map.shards[number].epoch == epoch:
                    self.filled.setdefault("st"[number], set()).add(self.boots[learner])
            answer = wire.encode(wire.FILLED_ACK, CLUSTER, self.manager_boot, 0, 0, body)
            self._send(Frame("M", frame.sender, MANAGER, answer))
        elif frame.kind == "RENEW":
            self._renew(self.boot(frame.sender))
        elif frame.kind in ("JOIN", "HELLO"):
            is_node = frame.sender in self.boots.values()
            sent_ms = read(Join if frame.kind == "JOIN" else Announcement, frame.data).sent_ms if is_node else None
            self._send(Frame("M", frame.sender, MANAGER, self._welcome(sent_ms)))

    def _renew(self, primary: int) -> None:
        """Give all shards of `primary` new epochs, and send the new map to every live process."""
        sets = {}
        for name, number in SHARDS.items():
            entry = self.map.shards[number]
            if entry.primary == primary:
                in_sync, learners = (
                    "".join(self.boots[boot] for boot in boots) for boots in (entry.replicas, entry.learners)
                )
                sets[name] = f"{in_sync}+{learners}"
        self.decide(**sets)
        data = wire.encode(wire.MAP, CLUSTER, self.manager_boot, 0, self.map.version, self.map.to_wire())
        for pid, process in self.processes.items():
            if process.alive:
                self._send(Frame("M", pid, MANAGER, data))

    # --- hand-built requests ------------------------------------------------------------------------------------------

    def put(self, at: str, keys: str | list[str], values: Any, **how: Any) -> Ask:
        """Send node `at` a put, or a batch of puts. See `_ask` for the options in `how`."""
        keys, values = (keys, values) if isinstance(keys, list) else ([keys], [values])
        return self._ask(operations.PUT, at, keys, values, **how)

    def get(self, at: str, keys: str | list[str], **how: Any) -> Ask:
        return self._ask(operations.GET, at, keys if isinstance(keys, list) else [keys], None, **how)

    def get_any(self, at: str, keys: str | list[str], **how: Any) -> Ask:
        """Send a get that a backup may serve under a read lease."""
        return self._ask(operations.GET_ANY, at, keys if isinstance(keys, list) else [keys], None, **how)

    def exists(self, at: str, key: str, **how: Any) -> Ask:
        return self._ask(operations.EXISTS, at, [key], None, **how)

    def delete(self, at: str, keys: str | list[str], **how: Any) -> Ask:
        return self._ask(operations.DELETE, at, keys if isinstance(keys, list) else [keys], None, **how)

    def op(self, op: int, at: str, keys: list[str], values: list[Any] | None, **how: Any) -> Ask:
        """Send the operation with code `op`."""
        return self._ask(op, at, keys, values, **how)

    def mixed(self, at: str, ops: bytes, keys: list[str], values: list[Any], **how: Any) -> Ask:
        """Send operations of different kinds in one request."""
        return self._ask(ops, at, keys, values, **how)

    def touch(self, at: str, key: str, ttl_ms: int, **how: Any) -> Ask:
        """Set the time to live of a key. With 0, the key never expires."""
        return self._ask(operations.TOUCH, at, [key], None, ttls=[ttl_ms], **how)

    def ttl(self, at: str, key: str, **how: Any) -> Ask:
        return self._ask(operations.TTL, at, [key], None, **how)

    def scan(
        self,
        at: str,
        shard: str = "s",
        *,
        cursor: int = 0,
        mode: int = wire.SCAN_KEYS,
        prefix: str = "",
        walk: int = 1,
        **how: Any,
    ) -> Ask:
        """Request one page of a scan of `shard`."""
        what, shards = walk << wire.SCAN_MODE_BITS | mode, [SHARDS[shard]]
        return self._ask(operations.SCAN, at, [prefix], [what], operands=[cursor], shards=shards, **how)

    def watch(self, at: str, tokens: dict[str, int], *, prefix: str = "", **how: Any) -> Ask:
        """Request the events that follow the given token of each shard."""
        how |= {"operands": [*tokens.values()], "shards": [SHARDS[shard] for shard in tokens]}
        return self._ask(operations.WATCH, at, [prefix] * len(tokens), None, **how)

    def _ask(
        self,
        op: int | bytes,
        at: str,
        keys: list[str],
        values: list[Any] | None,
        *,
        client: str = "x",
        batch: int | None = None,
        watermark: int = 0,
        indices: list[int] | None = None,
        timeout_ms: float = 100_000.0,
        routed_by: int | None = None,
        ack: str = "all",
        operands: list[int] | None = None,
        shards: list[int] | None = None,
        ttls: list[int] | None = None,
    ) -> Ask:
        """Build and send a request. `routed_by` is the client's map version, and defaults to the node's."""
        writes = not operations.WRITES.isdisjoint(op) if isinstance(op, bytes) else op in operations.WRITES
        if batch is None and writes:
            batch = self._batches[client] = self._batches[client] + 1
        ask = Ask(
            client,
            batch or 0,
            watermark,
            op,
            keys,
            values,
            indices,
            self.now_ms + timeout_ms,
            ack=ack,
            operands=operands,
            shards=shards,
            ttls=ttls,
        )
        self._request(ask, at, routed_by)
        return ask

    def again(self, ask: Ask, at: str, *, routed_by: int | None = None) -> Ask:
        """Retry a request: send it with the same identity and the next attempt number."""
        retry = Ask(
            ask.client,
            ask.batch,
            ask.watermark,
            ask.op,
            ask.keys,
            ask.values,
            ask.indices,
            ask.deadline_ms,
            ask.attempt + 1,
            ask.ack,
            ask.operands,
            ask.shards,
            ask.ttls,
        )
        self._request(retry, at, routed_by)
        return retry

    def _request(self, ask: Ask, at: str, routed_by: int | None) -> None:
        number = len(self.asks) + 1
        self.asks[number] = ask
        node_deadline_ms = self.clock_ms(at) + (ask.deadline_ms - self.now_ms) * self.processes[at].rate
        body = [
            number,
            ask.attempt,
            ask.batch,
            ask.watermark,
            node_deadline_ms,
            ask.op,
            None if ask.indices is None else wire.pack_u16(ask.indices),
            wire.pack_u16(ask.shards or [shard_of(key, 2) for key in ask.keys]),
            ask.keys,
            ask.values,
            wire.ACK_LEVELS[ask.ack],
            None if ask.operands is None else wire.pack_u64(ask.operands),
            None if ask.ttls is None else wire.pack_u64(ask.ttls),
        ]
        routed_by = self.node(at).map.version if routed_by is None else routed_by
        data = wire.encode(wire.REQUEST, CLUSTER, LOW + ord(ask.client), self.boot(at), routed_by, body)
        self._send(Frame(ask.client, at, ask.client.encode(), data))
        self.settle()

    def _answered(self, frame: Frame) -> None:
        """Record the reply to a hand-built request in its `Ask`."""
        if frame.kind not in ("REPLY", "REFUSED"):
            return
        body = wire.decode_body(frame.data)
        ask = self.asks[body[0]]
        if frame.kind == "REFUSED":
            ask.statuses = ["REFUSED"]
        else:
            _, attempt, _, statuses, versions, values = body
            assert attempt == ask.attempt
            ask.statuses = [STATUS_NAMES[status] for status in statuses or bytes(len(ask.keys))]
            ask.versions, ask.results = wire.unpack_u64(versions), values or []

    # --- faults ---------------------------------------------------------------------------------------------------

    def drop(self, sender: str = ANY, receiver: str = ANY, kind: str = ANY) -> Fault:
        """Drop all frames of this kind on this link from now on."""
        fault = Fault(sender, receiver, kind)
        self.faults.append(fault)
        return fault

    def hold(self, sender: str = ANY, receiver: str = ANY, kind: str = ANY) -> Fault:
        """Hold all frames of this kind on this link from now on, until they are released."""
        fault = Fault(sender, receiver, kind, [])
        self.faults.append(fault)
        return fault

    def cut(self, pid: str) -> None:
        """Partition `pid` from all other processes: drop every frame to or from it."""
        self.drop(pid, ANY)
        self.drop(ANY, pid)

    def heal(self, *faults: Fault) -> None:
        """Remove the given faults, or all faults, and deliver the frames that they held."""
        for fault in faults or tuple(self.faults):
            self.faults.remove(fault)
            self.release(fault)

    def release(self, fault: Fault, most: int = 1_000_000) -> None:
        """Deliver up to `most` of the oldest held frames. The fault stays in effect."""
        held = fault.held or []
        for frame in held[:most]:
            self._links[frame.sender, frame.receiver].append(frame)
        del held[:most]
        self.settle()

    def replay(self, frame: Frame) -> None:
        """Deliver a frame, possibly a duplicate, regardless of faults."""
        self._links[frame.sender, frame.receiver].append(frame)
        self.settle()

    # --- time and frames ------------------------------------------------------------------------------------------

    def advance(self, ms: float) -> None:
        """Advance time by `ms`, stepping each process at every wake-up time that it requests."""
        end_ms = self.now_ms + ms
        while True:
            self.settle()
            running = [p for p in self.processes.values() if p.alive and not p.paused]
            wakes = [(p.core.next_wake_ms - p.offset_ms) / p.rate for p in running]
            wake_ms = max(self.now_ms, min(wakes, default=end_ms + 1)) + 1e-6
            if wake_ms > end_ms:
                break
            self.now_ms = wake_ms
            for process in running:
                if process.core.next_wake_ms <= self.clock_ms(process.pid):
                    self._step(process)
        self.now_ms = end_ms
        self.settle()

    def settle(self) -> None:
        """Deliver frames, including those sent in response, until none is in flight."""
        for _ in range(10_000):
            for link in self._links.values():
                while link:
                    self._arrive(link.popleft())
            waiting = [p for p in self.processes.values() if p.inbox and not p.paused]
            if not waiting:
                return
            for process in waiting:
                self._step(process)
        raise AssertionError("frames are still in flight after 10,000 rounds")

    def _step(self, process: Process) -> None:
        frames, process.inbox = process.inbox, []
        for address, data in process.core.step(frames, self.clock_ms(process.pid)):
            if isinstance(address, bytes):
                self._send(Frame(process.pid, address.decode(), self.boot(process.pid), data))
            elif address in (MANAGER, PUBLISH):
                self._send(Frame(process.pid, "M", process.pid.encode(), data))
            else:
                self._send(Frame(process.pid, self._listening(address), process.pid.encode(), data))
        if isinstance(process.core, Node):
            check_node(process.core)
            for shard in SHARDS:
                servers = [pid for pid in self.boots.values() if self.serves(pid, shard)]
                assert len(servers) <= 1, f"{servers} all serve {shard}"

    def _listening(self, boot: int) -> str:
        """Return the process that now listens on the address of `boot`, which is the latest boot of that node."""
        return [pid for pid in self.boots.values() if pid[0] == self.boots[boot][0]][-1]

    def _send(self, frame: Frame) -> None:
        self.trace.append(f"{frame.sender} -> {frame.receiver} {frame.kind}")
        for fault in self.faults:
            if fault.matches(frame):
                (self.lost if fault.held is None else fault.held).append(frame)
                return
        self._links[frame.sender, frame.receiver].append(frame)

    def _arrive(self, frame: Frame) -> None:
        process = self.processes.get(frame.receiver)
        if frame.receiver == "M":
            self._to_manager(frame)
        elif process is None:
            self._answered(frame)
        elif process.alive:
            process.inbox.append((frame.source, frame.data))

    def call(self, pid: str, op: int, keys: list[str], values: list[Any] | None, timeout_ms: float = 5000.0) -> Call:
        """Submit a call to a production client and deliver all frames, without advancing time."""
        now_ms = self.clock_ms(pid)
        return self.submit(pid, Call(op, keys, values, now_ms, now_ms + timeout_ms))

    def submit(self, pid: str, call: Call) -> Call:
        """Do what `call` does, for a call that the test has built."""
        process = self.processes[pid]
        assert isinstance(process.core, ClientCore)
        process.core.submit(call)
        self._step(process)
        self.settle()
        return call


def enable_wal(node):
    """Make a node produce WAL records from now on. The test takes the part of the runtime that appends them."""
    node.state.wal.exists = node.state.wal.is_recording = True
    if node.boot in node.map.members:
        node.map.members[node.boot] = node.map.members[node.boot]._replace(disk=True)


def take_records(node):
    """Remove and return the packed WAL records of a node, or None if it has none."""
    append = node.wal.take_append()
    return None if append is None else append.body


def apply_event(node, event):
    """Apply an event as the start of a step would, without running the step."""
    node._apply(event)
