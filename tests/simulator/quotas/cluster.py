"""A simulated cluster whose operator sets the policies of namespaces, and which checks that they are kept."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from tests.checkers.linearizability import Operation
from tests.checkers.violations import Violation
from tests.simulator.processes import ManagerProcess, NodeProcess, SimulatedProcess
from tests.simulator.quotas.step_checks import QuotaChecker, sizes_in
from tests.simulator.recorder import Recorder
from tests.simulator.variants.operated_cluster import OperatedCluster
from zkv.core import operations
from zkv.core.namespaces import owner_of
from zkv.core.protocol import wire
from zkv.core.quotas import NO_POLICY, Policy

CONFIRMED: Final = "policies confirmed"
REMOVED: Final = "policies removed"
RECOVERED: Final = "tables of policies recovered from nodes"
SPREAD: Final = "large or busy shards moved"
REFUSED: Final = "writes refused for a quota"


class QuotaRecorder(Recorder):
    """A recorder that also checks the refusals for lack of room."""

    def _record_result(self, operation: Operation, op: int, operand: int | None, status: int, value: Any) -> None:
        super()._record_result(operation, op, operand, status, value)
        if status == wire.NO_ROOM and op == operations.DELETE:
            raise Violation("wrong-refusal", f"a delete was refused for lack of room: {operation}")
        if status == wire.NO_ROOM and value and isinstance(value[-1], str):
            self._sim.counters[REFUSED] += 1
            if value[-1] != owner_of(operation.key):
                raise Violation("wrong-refusal", f"a write was refused for the quota of {value[-1]}: {operation}")


class QuotaCluster(OperatedCluster):
    """A cluster with quotas."""

    recorder_class = QuotaRecorder

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.keeps_policies = True
        """False once the last change may have been lost with the manager's state and all nodes that had it."""
        self._confirmed: dict[str, Policy] = {}
        self._requested: dict[str, Policy] = {}
        """By namespace, the last policy that was confirmed, and the last that the operator has asked for."""
        self._confirmed_version = 0
        self._uninformed: dict[str, set[NodeProcess]] = {}
        """Namespace -> the nodes that were not up when its policy was confirmed, and lacked it."""
        super().__init__(*args, **kwargs)
        self.quota_checker = QuotaChecker(self, self._possible_policies)
        self.node_observers.append(self.quota_checker.after_step)

    @property
    def limits_memory(self) -> bool:
        return True

    def set_policy(self, name: str, policy: Policy, then: Callable[[], None] = lambda: None) -> None:
        """Give a namespace a policy, and call `then` when that is confirmed. Only one command may run at a time."""

        def on_confirmed(progress: Mapping[str, Any]) -> None:
            def has_change(node: NodeProcess) -> bool:
                return bool(node.core.state.quotas.table.version == progress["version"])

            self._confirmed[name] = policy
            self._confirmed_version = progress["version"]
            absent = [node for node in self.nodes.values() if not has_change(node)]
            self._uninformed[name] = {node for node in absent if node.name in progress["silent"] or not is_member(node)}
            self.record_witnesses("policies", has_change)
            self.counters[REMOVED if policy == NO_POLICY else CONFIRMED] += 1
            then()

        def is_member(node: NodeProcess) -> bool:
            return node.boot in self.manager.core.roster.members

        self._requested[name] = policy
        self.command("namespace-set", {"name": name, **policy._asdict()}, on_confirmed)

    def sizes(self, name: str) -> dict[str, int]:
        """Return the size of each key that a namespace has at the primaries."""
        found = (sizes_in(self.by_boot[shard.primary], number, name) for number, shard in enumerate(self.map.shards))
        return dict(sorted((str(key), size) for sizes in found for key, size in sizes.items()))

    def stored_bytes(self, name: str) -> int:
        """Return the size of a namespace at the primaries."""
        return sum(self.sizes(name).values())

    def start_node(self, name: str) -> NodeProcess:
        """Start a node. It is no longer a witness of a change that it had not logged, or that its WAL has lost."""
        drive = (self.drives or {}).get(name)
        is_damaged = name in self.torn or (drive is not None and drive.is_restored)
        previous = self.nodes.get(name)
        was_behind = previous is not None and previous.wal is not None and not previous.wal.has_logged_all
        node = super().start_node(name)
        if (is_damaged or was_behind) and node.core.state.quotas.table.version < self._confirmed_version:
            self.witnesses["policies"].discard(name)
        return node

    def _expected_policies(self, name: str) -> set[Policy]:
        return {self._confirmed.get(name, NO_POLICY), self._requested.get(name, NO_POLICY)}

    def _possible_policies(self, node: NodeProcess, name: str) -> set[Policy] | None:
        """Return the policies by which a node may act, or None if it may have an older one."""
        is_informed = self.keeps_policies and node not in self._uninformed.get(name, ())
        return self._expected_policies(name) if is_informed else None

    def step_process(self, process: SimulatedProcess) -> None:
        if isinstance(process, NodeProcess):
            self.quota_checker.before_step(process)
        if not isinstance(process, ManagerProcess):
            super().step_process(process)
            return
        before = process.core.state.policies
        move = process.core.state.balancing.outliers.move
        was_decided = before.is_decided and process.core.map.version
        digest = before.table.digest
        super().step_process(process)
        self.counters[SPREAD] += move is None and process.core.state.balancing.outliers.move is not None
        after = process.core.state.policies
        self.counters[RECOVERED] += not was_decided and after.table.digest != digest
        is_decided = after.is_decided and process.core.map.version
        is_newly_decided = is_decided and (after is not before or not was_decided)
        if is_newly_decided and process is self.manager and process.alive:
            if self.may_have_lost_change("policies", process):
                self.keeps_policies = False
            self.check_policies()

    def check_policies(self) -> None:
        """Raise `Violation` unless the manager has each policy that was confirmed, or the one that replaces it."""
        policies = self.manager.core.state.policies.table.policies
        for name in sorted(self._requested) if self.keeps_policies else ():
            found = policies.get(name, NO_POLICY)
            if found not in self._expected_policies(name):
                raise Violation("lost-policy", f"{name} has {found}, but {self._confirmed.get(name)} was confirmed")
