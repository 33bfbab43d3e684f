"""Simulated direct connections (`zkv.core.transport.direct`), beside the links of `tests.simulator.network`.

A connection is TCP without a queue on top: it keeps the order of its frames and never duplicates one, and once it has
lost a frame it delivers no later one. It has its own latency, so it overtakes the link between the same processes and
is overtaken by it. A partition of that link holds its frames back, and so does a *stall*, of which nobody is told.
Frames that the opener sent before it closed the connection may still arrive.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final, Protocol

from tests.checkers.violations import Violation
from tests.simulator.network import Network, Pid, VirtualClock
from tests.simulator.processes import NodeProcess, SimulatedProcess
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import DirectPeer, DirectRoute
from zkv.core.transport.direct import DIRECT_BYTES

CONNECT_MS: Final = (1.0, 60.0)
"""Range of the time from a small frame on the DEALER until the direct connection is ready."""
NOTICE_MS: Final = (0.1, 20.0)
"""Range of the time that the opener needs to notice a broken connection."""
STALLS_MS: Final = (5.0, 80.0, 600.0)
"""The upper bounds of short, medium and long stalls."""
RETRANSMIT_MS: Final = 15.0
"""How often a frame tries to cross a partition."""
DIRECT_COUNTERS: Final = (
    "direct requests",
    "direct batches",
    "direct connections stalled",
    "direct connections broken",
    "direct frames after the close",
    "direct requests repeated",
    "direct requests behind unconfirmed ones",
    "streams that changed connection",
)


def pid_of(route: bytes) -> Pid:
    """Return the process at the other end of a route."""
    return route.decode().partition("|")[0]


class Surroundings(Protocol):
    """What direct connections need from the simulated cluster."""

    seed: int
    clock: VirtualClock
    network: Network
    counters: Counter[str]


class SimulatedConnection:
    """One direct connection, from the client or node that opened it to a node."""

    def __init__(self, opener: SimulatedProcess, node: NodeProcess, number: int) -> None:
        self.opener = opener
        self.node = node
        self.route = DirectRoute(f"{opener.pid}|{number}".encode())
        self.is_ready = False
        """Whether the opener's runtime considers the connection usable."""
        self.is_broken = False
        self.owes_reply = False
        self.stalled_until_ms = 0.0
        self.in_flight: dict[SimulatedProcess, deque[tuple[float, bytes]]] = {opener: deque(), node: deque()}
        """Receiver -> (earliest arrival, frame) of the frames on their way to it."""


class DirectNetwork:
    """All direct connections of a cluster. There are none until `is_enabled` is set."""

    def __init__(self, sim: Surroundings, deliver: Callable[[Pid, Pid, Any], bool]) -> None:
        """`deliver(sender, receiver, message)` is called when a frame arrives, and returns False if it drops it."""
        self._sim = sim
        self._deliver = deliver
        self._rng = random.Random(sim.seed ^ 0xD12EC7)
        self._numbers = count()
        self._by_route: dict[bytes, SimulatedConnection] = {}
        self.connections: dict[tuple[Pid, Pid], SimulatedConnection] = {}
        """(opener, node) -> the connection that is ready or being opened."""
        self.is_enabled = False
        self.latency_ms = (0.02, 0.3)
        self.fault_rate = 0.0
        """Probability that a connection stalls or breaks when a frame is sent."""
        self.closes_stalled = False
        """Whether an opener closes a connection that owes a reply when it uses the DEALER. The runtimes do so, but the
        cores must not depend on it.
        """

    def enable_at_random(self) -> None:
        """Enable direct connections, with a latency and faults that the seed chooses."""
        rng = self._rng
        shortest_ms, longest_ms = self._sim.network.latency_ms
        self.is_enabled = True
        self.latency_ms = shortest_ms / 2, longest_ms * rng.choice((0.5, 1.0, 3.0))
        self.fault_rate = rng.choice((0.0, 0.01, 0.05))
        self.closes_stalled = rng.random() < 0.5

    def send(self, opener: SimulatedProcess, node: NodeProcess, address: int, frame: bytes) -> bool:
        """Send a frame directly if its address asks for that and the connection is ready.

        Return False if it must take the DEALER instead. As in the runtime, a direct request never does.
        """
        if frame[wire.KIND_OFFSET] == wire.RESOLVE and type(address) is DirectPeer:
            return self._send_outcome(opener, node, frame)
        if not self.is_enabled or frame[wire.KIND_OFFSET] not in (wire.REQUEST, wire.BATCH):
            return False
        connection = self.connections.get((opener.pid, node.pid))
        if connection is None:
            self._open(opener, node)
        elif connection.is_ready and type(address) is DirectPeer:
            self._sim.counters["direct requests" if frame[wire.KIND_OFFSET] == wire.REQUEST else "direct batches"] += 1
            connection.owes_reply = True
            self._transmit(connection, node, frame)
            return True
        elif connection.owes_reply and self.closes_stalled:
            self._close(connection)
        return type(address) is DirectPeer and frame[wire.KIND_OFFSET] == wire.REQUEST

    def _send_outcome(self, opener: SimulatedProcess, node: NodeProcess, frame: bytes) -> bool:
        """Do what `send` does for a RESOLVE, which opens no connection and gets no reply on it."""
        connection = self.connections.get((opener.pid, node.pid))
        if connection is None or not connection.is_ready:
            return False
        self._sim.counters["direct outcomes"] += 1
        self._transmit(connection, node, frame)
        return True

    def reply(self, route: bytes, frame: bytes) -> None:
        """Send a node's reply on the connection of its request."""
        connection = self._by_route[route]
        self._transmit(connection, connection.opener, frame)

    def on_exit(self, node: NodeProcess) -> None:
        """Tell the openers of the connections to a node that it has exited. Its last replies may still arrive."""
        for connection in self.connections.values():
            if connection.node is node:
                self._close_soon(connection)

    def reset(self, opener: Pid, node: Pid) -> None:
        """Break the connection from `opener` to `node`, if there is one."""
        connection = self.connections.get((opener, node))
        if connection is not None:
            self._break(connection)

    def drop_requests(self, opener: Pid) -> None:
        """Break the connections on which frames of `opener` are in flight, even those that it has closed."""
        for connection in self._by_route.values():
            if connection.opener.pid == opener and connection.in_flight[connection.node]:
                self._break(connection)

    def _open(self, opener: SimulatedProcess, node: NodeProcess) -> None:
        connection = SimulatedConnection(opener, node, next(self._numbers))
        self.connections[opener.pid, node.pid] = self._by_route[connection.route] = connection

        def finish() -> None:
            is_running = node.alive and not node.paused
            if connection.is_broken or not is_running or self._is_partitioned(node, opener):
                self._close(connection)
            else:
                connection.is_ready = True
                opener.on_direct_changed(node.boot, True)

        self._sim.clock.after(self._rng.uniform(*CONNECT_MS), finish)

    def _break(self, connection: SimulatedConnection) -> None:
        if not connection.is_broken:
            connection.is_broken = True
            self._sim.counters["direct connections broken"] += 1
            self._close_soon(connection)

    def _close_soon(self, connection: SimulatedConnection) -> None:
        self._sim.clock.after(self._rng.uniform(*NOTICE_MS), lambda: self._close(connection))

    def _close(self, connection: SimulatedConnection) -> None:
        """Close the opener's end, and tell its core."""
        ends = connection.opener.pid, connection.node.pid
        if self.connections.get(ends) is connection:
            del self.connections[ends]
        if connection.is_ready:
            connection.is_ready = False
            connection.opener.on_direct_changed(connection.node.boot, False)

    def _is_partitioned(self, sender: SimulatedProcess, receiver: SimulatedProcess) -> bool:
        return (sender.pid, receiver.pid) in self._sim.network.partitioned

    def _transmit(self, connection: SimulatedConnection, receiver: SimulatedProcess, frame: bytes) -> None:
        if len(frame) > DIRECT_BYTES:
            raise Violation("malformed-frame", f"a direct frame for {receiver.pid} has {len(frame)} bytes")
        rng = self._rng
        now_ms = self._sim.clock.now_ms
        if rng.random() < self.fault_rate:
            if rng.random() < 0.3:
                self._break(connection)
            else:
                connection.stalled_until_ms = now_ms + rng.uniform(0.0, rng.choice(STALLS_MS))
                self._sim.counters["direct connections stalled"] += 1
        sender = connection.node if receiver is connection.opener else connection.opener
        delay_ms = rng.uniform(*self.latency_ms) + self._sim.network.slow.get((sender.pid, receiver.pid), 0.0)
        frames = connection.in_flight[receiver]
        frames.append((now_ms + delay_ms, frame))
        if len(frames) == 1:
            self._advance(connection, sender, receiver)

    def _advance(self, connection: SimulatedConnection, sender: SimulatedProcess, receiver: SimulatedProcess) -> None:
        """Deliver the frames of one direction that are due, and schedule the next attempt if any are left."""
        clock = self._sim.clock
        frames = connection.in_flight[receiver]
        is_reply = receiver is connection.opener
        while frames and receiver.alive and not connection.is_broken:
            if is_reply and not connection.is_ready:
                break
            due_ms = max(frames[0][0], connection.stalled_until_ms)
            if self._is_partitioned(sender, receiver):
                due_ms = max(due_ms, clock.now_ms + RETRANSMIT_MS)
            if due_ms > clock.now_ms:
                clock.at(due_ms, lambda: self._advance(connection, sender, receiver))
                return
            if is_reply:
                connection.owes_reply = False
            self._sim.counters["direct frames after the close"] += not connection.is_ready
            source = DirectPeer(connection.node.boot) if is_reply else connection.route
            if not self._deliver(sender.pid, receiver.pid, (source, frames.popleft()[1])):
                self._break(connection)
        frames.clear()
