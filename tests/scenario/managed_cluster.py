"""The simulator driven by hand: no random faults, and a manager whose state can be taken from it and restored."""

from __future__ import annotations

from typing import Any

from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.manager.effects import Persist, StoredState, apply_persist
from zkv.core.node.invariants import check_node
from zkv.core.node.node import Node
from zkv.core.settings import ClusterSettings
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, Process


class Town(SimCluster):
    """A simulated cluster whose manager may be started on an older state. The simulator's own checks forbid that, so
    they are left out; only the invariants of nodes are checked."""

    node_class, client_class = Node, ClientCore

    def __init__(self, seed: int = 1, **settings: Any) -> None:
        self.looks_at_nodes = True
        """Whether the invariants of nodes are checked."""
        chosen: dict[str, Any] = {"nodes": 3, "replicas": 2, "shards": 4, "scatter_width": 2} | settings
        super().__init__(seed, ClusterSettings(**chosen), drift=0.0)

    def persist(self, effect: Persist) -> None:
        self.manager_state = apply_persist(self.manager_state, effect)
        self.state_history.append(self.manager_state)
        self.map = self.manager_state.map

    @property
    def durable(self) -> StoredState:
        """What the manager has made durable."""
        assert self.manager_state is not None
        return self.manager_state

    def check_frame(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        """Frames are not checked."""

    def call_finished(self, process: ClientProcess, call: Call, context: Any) -> None:
        """Results are not checked here: tests do that."""
        _, then = context
        if then is not None:
            then()

    def step_process(self, process: Process) -> None:
        process.step()
        if isinstance(process, NodeProcess) and self.looks_at_nodes:
            check_node(process.core)

    def collect_counters(self, process: NodeProcess) -> None:
        self.counters.update(process.core.state.counters)

    def advance(self, ms: float) -> None:
        self.run(self.clock.now_ms + ms)

    def until(self, what: Any, limit_ms: float = 20_000.0) -> bool:
        """Let time pass until `what()` is true."""
        end_ms = self.clock.now_ms + limit_ms
        while not what():
            if self.clock.now_ms >= end_ms:
                return False
            self.advance(20.0)
        return True

    def form(self) -> None:
        assert self.until(
            lambda: self.manager_state is not None and self.manager_state.map.version and self.served()
        ), "it did not form"

    def served(self) -> bool:
        """Whether every shard is active somewhere."""
        active = set()
        for process in self.nodes.values():
            if process.alive:
                active |= process.core.primary.active
        return len(active) == self.settings.shards

    def client(self, name: str = "client1") -> ClientProcess:
        process = ClientProcess(self, name, subscribed=True)
        self.processes[process.pid] = process
        return process

    def ask(
        self,
        client: ClientProcess,
        op: int,
        keys: list[str],
        values: list[Any] | None = None,
        timeout_ms: float = 5000.0,
    ) -> Call:
        """Begin a call of a client, and let time pass until it has ended."""
        now_ms = client.now_ms()
        call = Call(op, keys, values, now_ms, now_ms + timeout_ms)
        client.core.submit(call)
        client.wake_in(0.0)
        self.until(lambda: call.done, timeout_ms + 1000.0)
        return call

    def put(self, client: ClientProcess, items: dict[str, Any], timeout_ms: float = 5000.0) -> None:
        call = self.ask(client, operations.PUT, list(items), list(items.values()), timeout_ms)
        assert not call.failures, call.failures

    def get(self, client: ClientProcess, keys: list[str], timeout_ms: float = 5000.0) -> dict[str, Any]:
        call = self.ask(client, operations.GET, keys, None, timeout_ms)
        values = call.columns()[1]
        return {
            key: f"FAILED: {call.failures[place].text}" if place in call.failures else values[place]
            for place, key in enumerate(keys)
        }

    def alive(self) -> set[str]:
        return {name for name, process in self.nodes.items() if process.alive}

    def restore_manager(self, stored: StoredState | None, down_ms: float = 1500.0) -> ManagerProcess:
        """The manager dies, and starts again on another state. Frames that nodes send it meanwhile are held until it
        runs, as in `zkv/runtime/transport/links.py`."""
        self.crash_manager()
        for process in self.nodes.values():
            self.network.partition((process.pid, MANAGER_PID), hold=True)
        self.advance(down_ms)
        self.manager_state = stored
        manager = self.start_manager()
        self.network.heal()
        return manager
