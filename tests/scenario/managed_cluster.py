"""A scripted simulated cluster with a real manager core, whose state a test can save and restore.

Unlike `harness.Bench`, it runs on the simulator. It injects no random faults.
"""

from __future__ import annotations

from typing import Any

from tests.simulator.checks.node_invariants import check_node
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from tests.simulator.unchecked import UncheckedCluster
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.manager.effects import StoredState
from zkv.core.settings import ClusterSettings


class ManagedCluster(UncheckedCluster):
    """A simulated cluster whose manager may be restarted from an older state.

    The simulator's global checks forbid that, so they are disabled. Only the invariants of each node are checked.
    """

    def __init__(self, seed: int = 1, **settings: Any) -> None:
        self.looks_at_nodes = True
        """If true, a node's invariants are checked after each of its steps."""
        chosen: dict[str, Any] = {"nodes": 3, "replicas": 2, "shards": 4, "scatter_width": 2} | settings
        super().__init__(seed, ClusterSettings(**chosen), drift=0.0)

    @property
    def durable(self) -> StoredState:
        """The state that the manager has persisted."""
        assert self.manager_state is not None
        return self.manager_state

    def call_finished(self, process: ClientProcess, call: Call, context: Any) -> None:
        """Run the call's callback, if any. Checking the result is left to the test."""
        _, then = context
        if then is not None:
            then()

    def step_process(self, process: SimulatedProcess) -> None:
        process.step()
        if isinstance(process, NodeProcess) and self.looks_at_nodes:
            check_node(process.core)

    def collect_counters(self, process: NodeProcess) -> None:
        self.counters.update(process.core.state.counters)

    def advance(self, ms: float) -> None:
        self.run(self.clock.now_ms + ms)

    def until(self, what: Any, limit_ms: float = 20_000.0) -> bool:
        """Advance time until `what()` is true. Return False if that takes longer than `limit_ms`."""
        end_ms = self.clock.now_ms + limit_ms
        while not what():
            if self.clock.now_ms >= end_ms:
                return False
            self.advance(20.0)
        return True

    def form(self) -> None:
        assert self.until(
            lambda: self.manager_state is not None and self.manager_state.map.version and self.served()
        ), "the cluster did not form"

    def served(self) -> bool:
        """Return whether every shard is active on some live node."""
        active = set()
        for process in self.nodes.values():
            if process.alive:
                active |= process.core.primary.active
        return len(active) == self.settings.shards

    def give_up_unheard(self) -> list[str]:
        """Declare dead the nodes that a manager without its state waits for, and return their names."""
        assert self.until(lambda: self.manager.core.recovery.unheard)
        unheard = self.manager.core.status()["unheard"]
        self.send_admin("declare-dead", boots=[int(node["boot"], 16) for node in unheard])
        return sorted(node["name"] for node in unheard)

    def adopt_lost(self) -> None:
        """Check that the lost shards wait for an operator, and adopt their newest copies."""
        assert not self.until(self.served, 12_000.0)
        self.send_admin("adopt")
        assert self.until(self.served)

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
        **options: Any,
    ) -> Call:
        """Submit a call, and advance time until it completes."""
        now_ms = client.now_ms()
        call = Call(op, keys, values, now_ms, now_ms + timeout_ms, **options)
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

    def stop_all(self) -> None:
        self.crash_manager()
        for name in sorted(self.alive()):
            self.crash_node(name)
        self.advance(100)

    def restore_manager(self, stored: StoredState | None, down_ms: float = 1500.0) -> ManagerProcess:
        """Crash the manager and restart it from the state `stored` after `down_ms`.

        Frames that nodes send to the manager in the meantime are held until it runs, as in
        `zkv/runtime/transport/links.py`.
        """
        self.crash_manager()
        for process in self.nodes.values():
            self.network.partition((process.pid, MANAGER_PID), hold=True)
        self.advance(down_ms)
        self.manager_state = stored
        manager = self.start_manager()
        self.network.heal()
        return manager
