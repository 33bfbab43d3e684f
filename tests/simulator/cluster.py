"""The simulated cluster: production cores on an unreliable network in virtual time.

One seed determines everything. After each step of a process, the cluster checks the invariants of that process and the
global ones: which nodes may serve, what is committed, and what was replied. The cluster starts and stops the processes,
and routes their frames. `Recorder` keeps the history, and `MapChecker` checks the manager's maps.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeGuard

from tests.checkers.linearizability import History
from tests.checkers.violations import Violation
from tests.simulator.checks.after_step import StepChecker
from tests.simulator.checks.committed_state import CommitChecker
from tests.simulator.checks.connection_order import OrderChecker
from tests.simulator.checks.handovers import CheckedManager
from tests.simulator.checks.in_step import CheckedClient, CheckedNode
from tests.simulator.checks.kept_copies import CopyChecker
from tests.simulator.checks.lease_safety import LeaseChecker
from tests.simulator.checks.map_changes import MapChecker, is_from_lost_state
from tests.simulator.checks.node_invariants import check_node
from tests.simulator.checks.replica_counts import count_changes
from tests.simulator.checks.replies import ReplyChecker
from tests.simulator.checks.write_ledger import WriteLedger
from tests.simulator.direct import DirectNetwork
from tests.simulator.disk import SimDisk, Volume
from tests.simulator.faults.random_reconfig import RandomManager
from tests.simulator.faults.slow_machine import SlowMachine
from tests.simulator.network import Network, VirtualClock
from tests.simulator.ports import Ports
from tests.simulator.processes import (
    MANAGER_PID,
    ClientProcess,
    ManagerProcess,
    NodeProcess,
    SimulatedProcess,
    op_counter,
)
from tests.simulator.recorder import Recorder
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.manager.effects import Persist, StoredState, apply_persist
from zkv.core.namespaces import split
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH, DirectRoute
from zkv.core.protocol.messages import Admin, Dead, Request, WritesPart, encode
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, ShardMap, shard_of
from zkv.runtime.node.server import LIBRARY_RULES

RESTART_MS: Final = 200.0
"""The interval between the starts of a node whose disk has failed."""
EXIT_REPORT_MS: Final = (1.0, 30.0)
"""Range of the delay with which a supervisor reports that a node has exited."""
USUAL_DRIFT: Final = 0.01
"""The drift of correct clocks."""
RIVAL_PID: Final = "rival"
"""The name of the *rival*: a second manager that runs on a copy of the state."""
MANAGER_ENDPOINT: Final = "tcp://manager:1"
"""The endpoint that nodes name as that of their manager."""
OUTBOX_FRAMES: Final = 256
"""How many frames a link queues while it is not connected."""

Interceptor = Callable[[int | str, SimulatedProcess | None, SimulatedProcess, Any], bool]
"""A hook that fault injection uses to wait for an event.

It is called with (frame kind, sender, receiver, message) before a frame is delivered, and returns True to drop the
frame. It is called with (counter name, None, node, None) when a node's counter grows.
"""


class SimCluster:
    """One simulated cluster. Subclasses may replace the classes of the cores and of the recorder."""

    node_class: type[Node] = CheckedNode
    manager_class: type[RandomManager] = CheckedManager
    client_class: type[ClientCore] = CheckedClient
    recorder_class: type[Recorder] = Recorder
    has_drives = False
    """Whether nodes have disks, from which they recover their data after a restart."""
    has_wals = False
    """Whether nodes without such disks have a WAL nevertheless. Each restart then finds a new disk."""
    durability = "disk"
    has_wrong_clocks = True
    """Whether wall clocks jump by hours, and the other clocks drift as far apart as `drift_margin` allows."""
    has_boot_clocks = False
    """Whether managers can identify their machine's clock, and often restart on the same machine."""

    def __init__(
        self, seed: int, settings: ClusterSettings, *, drift: float | None = None, forwarded: bool = False
    ) -> None:
        self.seed = seed
        self.forwarded = forwarded
        """Whether nodes are behind a port forwarder, which may refuse connections although the node is alive."""
        self.rng = random.Random(seed)
        self.settings = settings
        if drift is None:
            drift = settings.drift_margin if self.has_wrong_clocks else USUAL_DRIFT
        # The margin bounds the ratio of the fastest clock rate to the slowest (SAFETY 29).
        self.clock_rates = (1.0, 1.0 + drift)
        self.cluster = self.rng.randrange(2**32, 2**63)
        self.clock = VirtualClock()
        self.network = Network(self.clock, self.rng, self._deliver)
        self.slow_machine = SlowMachine(self.clock, seed)
        self.history = History()
        self.separate_namespaces: set[str] = set()
        """The namespaces whose writers keep a history of their own."""
        self.ledger: WriteLedger | None = None
        """All applied writes, in runs that check dumps."""
        self.drives: dict[str, SimDisk] | None = {} if self.has_drives else None
        """Node name -> its disk."""
        self.disk_rng = random.Random(seed ^ 0xD15C)
        """A separate generator for disks, so that they do not affect the other random choices."""
        self.spill_bytes = 0
        """The memory use beyond which a node spills values to disk, if overflow is enabled."""
        self.volumes: dict[str, Volume] = {}
        """Node name -> the file system of its WAL, if that has a limited size."""
        self.torn: set[str] = set()
        """Nodes whose disks lost their last appends in a power failure."""
        self.manager_state: StoredState | None = None
        self.state_history: list[StoredState] = []
        """Every manager state that was ever durable, oldest first."""
        self.processes: dict[str, SimulatedProcess] = {}
        self.nodes: dict[str, NodeProcess] = {}
        """Node name -> its most recently started process."""
        self.by_boot: dict[int, NodeProcess] = {}
        self.lease_checker = LeaseChecker(self.by_boot, settings.lease_ms, self.clock_rates[0])
        self.commit_checker = CommitChecker(self.by_boot, settings.shards)
        self.copy_checker = CopyChecker(self.commit_checker)
        self.reply_checker = ReplyChecker(self.commit_checker, self.lease_checker)
        self.step_checker = StepChecker(self, self.lease_checker, self.commit_checker, self.reply_checker)
        self.counters: Counter[str] = Counter()
        self.serials: dict[str, Iterator[int]] = defaultdict(lambda: itertools.count(1))
        """By purpose, the numbers for names and values that must be unique among all parts of the run."""
        self.order_checker = OrderChecker(self.counters)
        self.direct = DirectNetwork(self, self._deliver)
        self.supervised = True
        """Whether a supervisor reports crashed nodes. Otherwise the manager relies on probes and missed heartbeats."""
        self.broadcast_lag_ms = 0.0
        """The largest extra delay of the manager's broadcasts. Members have different maps during that delay."""
        self.work_ms = 0.0
        """The time that a node's step is charged for each request or batch. It only decides which frames are deferred
        to the next step; virtual time does not advance.
        """
        self.reconfig_rates = (0.0, 0.0, 0.0)
        """`change_rate`, `drop_rate` and `cancel_rate` of the `RandomManager`."""
        self.reply_loss = 0.0
        """Probability that a node's reply to a client is lost."""
        self.interceptor: Interceptor | None = None
        """Called before each frame is delivered, and for each counter of a node that has grown."""
        self.node_observers: list[Callable[[NodeProcess, list[WritesPart]], None]] = []
        """Each is called after a node's step, with the writes that the node has applied."""
        self.client_observers: list[Callable[[ClientProcess], None]] = []
        """Each is called after a client's step."""
        self.rival: ManagerProcess | None = None
        self.misled = ""
        """The node that is connected to the rival manager instead of the real one."""
        self._outboxes: dict[str, list[Any]] = {}
        """Sender -> frames that are queued until a manager runs."""
        self.map = ShardMap.empty()
        """The newest durable map. `manager_state` may have been replaced by an older copy."""
        self.map_checker = MapChecker(self)
        self.recorder = self.recorder_class(self)
        self.ports = Ports(self)
        self.manager = self.start_manager()
        for number in range(settings.nodes):
            self.start_node(f"server{number + 1}")

    @property
    def limits_memory(self) -> bool:
        """Whether nodes may evict keys, or refuse writes for lack of room."""
        return bool(self.settings.memory_limit_bytes)

    @property
    def has_steady_time(self) -> bool:
        """Whether cluster time cannot have followed a wall clock that is wrong by hours."""
        return not (self.has_wrong_clocks and self.counters["crashes of all nodes"])

    def is_in_history(self, key: Any) -> TypeGuard[str]:
        """Return whether `history` has the writes of a stored key, so that its reads belong there too."""
        return isinstance(key, str) and split(key)[0] not in self.separate_namespaces

    # --- Starting and stopping processes ------------------------------------------------------------------------------

    def start_manager(self) -> ManagerProcess:
        """Start a manager on `manager_state`.

        Frames that were sent while no manager ran are delivered now, because real links queue frames until they connect
        (`zkv.runtime.transport.links`).
        """
        self.manager = ManagerProcess(self)
        self.processes[MANAGER_PID] = self.manager
        waiting = self._outboxes
        self._outboxes = {}
        for sender, messages in waiting.items():
            for message in messages:
                self.network.send(sender, MANAGER_PID, message)
        return self.manager

    def start_rival(self, misled: NodeProcess) -> None:
        """Start a second manager on a copy of the state, and connect the node `misled` to it."""
        self.misled = misled.pid
        self.rival = ManagerProcess(self, RIVAL_PID)
        self.processes[RIVAL_PID] = self.rival
        self.counters["second managers started"] += 1

    def stop_rival(self) -> None:
        """Stop the second manager, if there is one."""
        if self.rival is not None:
            self.rival.kill()
        self.rival = None
        self.misled = ""

    def set_reconfig_rates(self, change_rate: float, drop_rate: float, cancel_rate: float) -> None:
        """Make this and every later manager reconfigure shards at random. See `RandomManager` for the rates."""
        self.reconfig_rates = change_rate, drop_rate, cancel_rate
        self.manager.apply_reconfig_rates()

    def restart_manager_on(self, stored: StoredState | None) -> None:
        """Start the manager on an older state, or on none."""
        self.manager_state = stored
        if stored is None:
            self.cluster = self.rng.randrange(2**32, 2**63)
        self.counters["managers without a state" if stored is None else "managers with an old state"] += 1
        self.start_manager()

    def crash_manager(self) -> None:
        """Crash the manager. Its durable state survives."""
        self.manager.kill()
        self.ports.disconnect_clients(MANAGER)
        self.counters["manager crashes"] += 1

    def start_node(self, name: str) -> NodeProcess:
        """Start a node with a new boot id. It is empty unless it has a disk."""
        starts = [process for process in self.by_boot.values() if process.name == name]
        living = [process for process in starts if process.alive]
        if self.drives is not None and living:
            return living[-1]  # that process has locked the data directory, so a second start fails
        start = len(starts) + 1
        drive = starts[-1].drive if starts else None
        is_intact = drive is not None and not drive.is_marked and name not in self.torn
        process = NodeProcess(self, name, start)
        self.copy_checker.check_node(process)
        if is_intact and process.drive is drive and isinstance(process.core, CheckedNode):
            self.copy_checker.check_restart(process, starts[-1])
        self.processes[process.pid] = self.nodes[name] = self.by_boot[process.boot] = process
        return process

    def drive_of(self, name: str) -> SimDisk | None:
        """Return the disk for a new process of a node, or None if it has none."""
        if self.drives is not None:
            return self.drives.setdefault(name, SimDisk())
        return SimDisk() if self.has_wals else None

    def create_node_core(self, name: str, boot: int, endpoint: str) -> Node:
        """Return the core for a new node process, connected to the checks."""
        has_wal = self.drives is not None or self.has_wals
        core = self.node_class(
            name,
            boot,
            endpoint,
            bound=not self.forwarded,
            stack=1,
            disk=has_wal,
            list_managers=lambda: [MANAGER_ENDPOINT],
            key_rules=LIBRARY_RULES,
        )
        if isinstance(core, CheckedNode):
            core.on_request_seen = self._record_request
            core.record_contents = lambda shards: self.copy_checker.record_contents(core, shards)
            core.record_commits = lambda: self.commit_checker.record_commits(core, self.map.shards)
        return core

    def _record_request(self, route: Any, core: CheckedNode, client: int, request: Request) -> None:
        if request.op == operations.POLL:  # a client's core makes these calls itself
            self.counters[op_counter(operations.POLL)] += 1
        self.reply_checker.record_request(route, core, client, request, self.clock.now_ms)

    def crash_node(self, name: str) -> None:
        """Crash a node. The supervisor, if there is one, reports that to the manager."""
        process = self.nodes[name]
        self.collect_counters(process)
        process.kill()
        self.ports.disconnect_clients(process.boot)
        self.direct.on_exit(process)
        self.counters["node crashes"] += 1
        if self.supervised:
            self.clock.after(self.rng.uniform(*EXIT_REPORT_MS), lambda: self._report_dead(process))

    def node_exited(self, process: NodeProcess) -> None:
        """Handle a node that exits by itself, because it was drained or the manager rejected it."""
        self.counters["nodes drained" if process.core.manager_link.released else "nodes rejected by the manager"] += 1
        self.collect_counters(process)
        process.kill()
        self.ports.disconnect_clients(process.boot)
        self.direct.on_exit(process)
        self._report_dead(process)

    def disk_failed(self, process: NodeProcess) -> None:
        """Let a node exit after an error of its disk, and start it again once that works, as a launcher does."""
        self.counters["exits after a disk error"] += 1
        self.crash_node(process.name)
        self._restart_on_disk(process)

    def _restart_on_disk(self, process: NodeProcess) -> None:
        def attempt() -> None:
            if self.nodes.get(process.name) is not process:
                return
            if process.drive is not None and process.drive.is_failing:
                self._restart_on_disk(process)
            else:
                self.start_node(process.name)

        self.clock.after(RESTART_MS, attempt)

    def _report_dead(self, process: NodeProcess) -> None:
        """Report a dead node until the manager has persisted its death, as the launcher does."""
        member = self.map.members.get(process.boot)
        if self.map.version and (member is None or member.state == DEAD):
            return
        if self.manager.alive:
            frame = encode(Dead([process.boot]), 0, 1, 0, 0)
            self.network.send("supervisor", self.manager.pid, (b"supervisor", frame))
        self.clock.after(200.0, lambda: self._report_dead(process))

    def may_crash(self, name: str) -> bool:
        """Return whether each shard of this node has another live node with all its data."""
        if not self.map.version or name not in self.nodes or not self.nodes[name].alive:
            return False
        boot = self.nodes[name].boot
        return all(
            any(other != boot and self.by_boot[other].alive for other in self._nodes_with_data(number))
            for number, shard in enumerate(self.map.shards)
            if boot in shard.replicas
        )

    def _nodes_with_data(self, shard: int) -> tuple[int, ...]:
        """Return a shard's in-sync replicas and the learners that the manager knows to be backfilled."""
        filled = self.manager_state.backfilled.get(shard, ()) if self.manager_state is not None else ()
        return (*self.map.shards[shard].replicas, *sorted(filled))

    def is_lost(self, key: str, without: NodeProcess | None = None) -> bool:
        """Return whether no live node other than `without` has the data of the key's shard.

        No guarantees apply to such a shard, and it stays unavailable.
        """
        shard = shard_of(key, self.settings.shards)
        replicas = (self.by_boot[boot] for boot in self._nodes_with_data(shard))
        lost = not any(replica.alive and replica is not without for replica in replicas)
        self.counters["keys lost with their last copy"] += lost
        return lost

    def collect_counters(self, process: NodeProcess) -> None:
        """Add a node's counters to those of the cluster.

        All frames in the simulation come from correct processes, so the node must not have counted any as malformed.
        """
        if process.core.state.counters["suffixes without a base"]:
            raise Violation("replica-divergence", f"{process.pid} was sent a suffix of a value it lacks (SAFETY 41)")
        refused = process.core.state.counters["malformed frames"]
        if refused:
            raise Violation(
                "malformed-frame", f"{process.pid} rejected {refused} frames from correct processes as malformed"
            )
        self.counters.update(process.core.state.counters)
        process.core.state.counters.clear()

    def send_admin(self, verb: str, **arguments: Any) -> None:
        """Send an admin command to the manager and ignore the reply."""
        if self.manager.alive:
            frame = encode(Admin(verb, arguments), 0, 1, 0, 0)
            self.network.send("operator", self.manager.pid, (b"operator", frame))

    # --- Frames -------------------------------------------------------------------------------------------------------

    def from_node(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        """Send a node's frame: a reply on a route, a heartbeat, or a request to a peer or the manager."""
        self.check_frame(process, address, frame)
        if isinstance(address, DirectRoute):
            self.direct.reply(address, frame)
        elif isinstance(address, bytes):
            # A reply from a ROUTER arrives at the DEALER of that link, with the sender's address as its source.
            self.network.send(process.pid, address.decode(), (process.boot, frame))
        elif address == PUBLISH:
            self.network.send(process.pid, self._manager_of(process, frame), (b"", frame))
        else:
            self._send_to_peer(process, address, frame)

    def check_frame(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        """Check a frame that a node sends, before it is delivered."""
        self.map_checker.record_resets(process.core.map)
        self.step_checker.check_frame(process, address, frame)

    def from_client(self, process: ClientProcess, address: int | bytes, frame: bytes) -> None:
        """Send a client's frame to a node or to the manager."""
        assert isinstance(address, int)
        self._send_to_peer(process, address, frame)

    def _send_to_peer(self, process: SimulatedProcess, address: int, frame: bytes) -> None:
        peer = self.by_boot.get(address)
        if peer is not None and self.direct.is_enabled:
            if frame[wire.KIND_OFFSET] == wire.REQUEST:
                self.order_checker.check_request(process.pid, address, frame)
            elif frame[wire.KIND_OFFSET] == wire.BATCH and isinstance(process, NodeProcess):
                self.order_checker.check_batch(process, address, frame)
            if self.direct.send(process, peer, address, frame):
                return
        if address == MANAGER:
            target = self._manager_of(process, frame)
        elif peer is not None:
            target = peer.pid
        else:
            return
        self.network.send(process.pid, target, (process.pid.encode(), frame))

    def _manager_of(self, process: SimulatedProcess, frame: bytes) -> str:
        return RIVAL_PID if process.pid == self.misled else MANAGER_PID

    def broadcast(self, frame: bytes) -> None:
        """Send a manager's frame to all subscribers, with different delays."""
        for process in self._broadcast_targets():
            if process.pid == self.misled:
                continue
            if isinstance(process, NodeProcess) or (isinstance(process, ClientProcess) and process.subscribed):
                if self.broadcast_lag_ms:
                    self.network.slow[MANAGER_PID, process.pid] = self.rng.uniform(0.0, self.broadcast_lag_ms)
                self.network.send(MANAGER_PID, process.pid, (PUBLISH, frame))

    def _broadcast_targets(self) -> list[SimulatedProcess]:
        return list(self.processes.values())

    def has_manager(self) -> bool:
        """Return whether the port of any manager is open."""
        return self.manager.alive

    def _deliver(self, sender: str, receiver: str, message: Any) -> bool:
        """Pass an arriving frame to its receiver, and return whether that happened."""
        process = self.processes.get(receiver)
        if process is None:
            return False
        if process is self.manager and not process.alive and message[0]:
            waiting = self._outboxes.setdefault(sender, [])
            if len(waiting) < OUTBOX_FRAMES:
                waiting.append(message)
            return False
        if self.reply_loss and message[1][wire.KIND_OFFSET] == wire.REPLY and self.rng.random() < self.reply_loss:
            return False
        if self.interceptor is not None and self.interceptor(
            message[1][wire.KIND_OFFSET], self.processes.get(sender), process, message
        ):
            return False
        if self.direct.is_enabled and message[1][wire.KIND_OFFSET] in (wire.REPLY, wire.REFUSED, wire.FRAGMENT):
            self.order_checker.record_reply(receiver, message[0], message[1])
        process.receive(*message)
        return True

    # --- Steps and checks ---------------------------------------------------------------------------------------------

    def step_process(self, process: SimulatedProcess) -> None:
        """Run one step of a process, then run the checks."""
        if self.interceptor is not None and isinstance(process, NodeProcess):
            before = process.core.state.counters.copy()
            process.step()
            for what in [what for what, count in process.core.state.counters.items() if count > before[what]]:
                if self.interceptor is not None:
                    self.interceptor(what, None, process, None)
        else:
            process.step()
        if isinstance(process, NodeProcess):
            self.map_checker.record_resets(process.core.map)
            applied_now = self.recorder.record_applied(process)
            check_node(process.core)
            self.step_checker.check_node(process, applied_now)
            self.copy_checker.check_node(process)
            for observer in self.node_observers:
                observer(process, applied_now)
        elif isinstance(process, ClientProcess):
            self.step_checker.check_client(process)
            for client_observer in self.client_observers:
                client_observer(process)
        elif isinstance(process, ManagerProcess) and process.alive:
            process.core.check_invariants()
            self.step_checker.check_manager(process)

    def persist(self, effect: Persist) -> None:
        """Make a manager's change durable, and check its map."""
        before = self.manager_state
        self.manager_state = apply_persist(before, effect)
        self.state_history.append(self.manager_state)
        new = self.manager_state.map
        if not is_from_lost_state(self.map, new, effect):
            self.map_checker.check_change(self.map, new, effect, before)
            self.map = new
        if new.version:
            self._follow_settings(self.manager_state.settings)

    def _follow_settings(self, stored: ClusterSettings) -> None:
        """Give `settings` the numbers of replicas that an operator has set."""
        before = self.settings
        values = {name: getattr(stored, name) for name in ("replicas", "min_in_sync", "next_min_in_sync")}
        if any(getattr(before, name) != value for name, value in values.items()):
            self.settings = before.amended(values)
            count_changes(before, self.settings, self.counters)

    def call_finished(self, process: ClientProcess, call: Call, context: Any) -> None:
        """Check a finished call, record it in the history, and run its callback.

        `context` is the pair (operations, callback or None) that was passed to `ClientProcess.submit`.
        """
        recorded, then = context
        assert isinstance(process.stepped_core, CheckedClient)
        self.reply_checker.check_finished_call(process.stepped_core, call, call.columns()[2])
        self.recorder.record_call(call, recorded)
        if then is not None:
            then()

    def run(self, until_ms: float) -> None:
        """Run the simulation until the virtual time `until_ms`."""
        while self.clock.next(until_ms):
            pass
