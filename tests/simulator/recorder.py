"""Record what clients were told and what nodes have applied, for the checks of a simulated cluster."""

from __future__ import annotations

from collections import Counter
from typing import Any, Protocol, TypeGuard

from tests.checkers.linearizability import LOADED, NOT_DONE, OK, UNKNOWN, History, Operation, replaced_value
from tests.checkers.violations import Violation
from tests.simulator.checks.committed_state import CommitChecker
from tests.simulator.checks.in_step import CheckedNode
from tests.simulator.checks.write_ledger import WriteLedger
from tests.simulator.network import VirtualClock
from tests.simulator.processes import NodeProcess
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.protocol.messages import SYSTEM, WritesPart
from zkv.core.shardmap import ShardMap


class RecorderEnvironment(Protocol):
    """What `Recorder` needs from the simulated cluster."""

    clock: VirtualClock
    counters: Counter[str]
    map: ShardMap
    history: History
    ledger: WriteLedger | None
    commit_checker: CommitChecker

    def is_in_history(self, key: Any) -> TypeGuard[str]: ...


class Recorder:
    """Enters results and applied writes into the history and the ledgers, and checks each result on its own."""

    def __init__(self, sim: RecorderEnvironment) -> None:
        self._sim = sim
        self._removed: set[tuple[str, int]] = set()
        """(key, version) of the expiries and evictions that are in the history."""

    def record_applied(self, process: NodeProcess) -> list[WritesPart]:
        """Record and return the writes that a node applied in this step. Add expiries and evictions to the history."""
        assert isinstance(process.core, CheckedNode)
        recording = process.core.recording_history
        parts = recording.added
        recording.added = []
        for part in parts:
            self._sim.commit_checker.record_applied(part, self._sim.clock.now_ms)
            if self._sim.ledger is not None:
                cluster_ms = process.core.state.clock.at(process.now_ms())
                self._sim.ledger.record_applied(part, self._sim.clock.now_ms, cluster_ms)
            if part.client == SYSTEM:
                self._record_removals(part)
        return parts

    def _record_removals(self, part: WritesPart) -> None:
        """Add expiries or evictions to the history, unless another replica has applied them before."""
        sim = self._sim
        expired = part.batch == wire.EXPIRE_EVENT
        for key, version in zip(part.keys, part.versions, strict=True):
            if sim.is_in_history(key) and (key, version) not in self._removed:
                self._removed.add((key, version))
                sim.history.record_removal(key, version, sim.clock.now_ms, expired=expired)

    def record_call(self, call: Call, operations: list[Operation]) -> None:
        """Record the results of a call in its operations."""
        now_ms = self._sim.clock.now_ms
        if call.failures:
            self._sim.counters["calls failed"] += 1
        versions, values, statuses, _ = call.columns()
        newest: dict[str, int] = {}
        for place, operation in enumerate(operations):
            failure = call.failures.get(place)
            if failure is not None:
                may_still_happen = operation.kind != "get" and failure.unknown
                operation.end_ms = float("inf") if may_still_happen else now_ms
                operation.outcome = UNKNOWN if failure.unknown else NOT_DONE
                if operation.outcome == NOT_DONE and operation.kind == "put" and not operation.key.startswith(LOADED):
                    self._sim.commit_checker.check_never_written(operation.value, operation)
                continue
            op = call.op if isinstance(call.op, int) else call.op[place]
            operand = None if call.operands is None else call.operands[place]
            if call.ack == wire.ACK_PRIMARY and operation.kind != "get":
                # The write can still be lost with its primary. If it is ever read, it was done by now (SAFETY 27).
                self._sim.counters["writes acknowledged early"] += 1
                if statuses[place] == wire.OK:
                    operation.early_ack = now_ms, versions[place]
                    self._record_result(operation, op, operand, wire.OK, values[place])
                continue
            operation.end_ms = now_ms
            operation.outcome = OK
            operation.version = versions[place]
            self._record_result(operation, op, operand, statuses[place], values[place])
            if isinstance(call.op, bytes) and versions[place]:
                # The operations of one call on one key take effect in order.
                before = newest.get(operation.key, 0)
                newest[operation.key] = versions[place]
                writes = operation.kind != "get" and operation.existed
                if versions[place] < before or (versions[place] == before and writes):
                    raise Violation("out-of-order", f"the operations of one call took effect out of order: {operation}")
            if operation.outcome == OK or operation.kind == "get":
                self._sim.commit_checker.check_result(operation.key, versions[place], self._sim.map.shards, operation)

    def _record_result(self, operation: Operation, op: int, operand: int | None, status: int, value: Any) -> None:
        """Record the status and the value of an operation's reply."""
        op = operations.CACHED_READS.get(op, op)
        operation.existed = status == wire.OK
        operation.stale = op == operations.GET_STALE
        self._sim.counters["conditions that failed"] += status == wire.UNMET
        if status == wire.NO_ROOM:
            operation.outcome = NOT_DONE
            self._sim.counters["writes refused at the memory limit"] += 1
            return
        if status not in (wire.OK, wire.UNMET):
            raise Violation("wrong-result", f"a reply has the unexpected status {status}: {operation}")
        if op == operations.EXISTS and not isinstance(value, bool):
            raise Violation("wrong-result", f"EXISTS returned a value that is not a bool: {operation}")
        if op == operations.TTL:
            value = value is not None
        if value and op in (operations.EXISTS, operations.TTL):
            # The reply has only a version. If the write of that version is not known yet, the read proves nothing.
            written = [
                write for write in self._sim.history.operations[operation.key] if write.version == operation.version
            ]
            operation.value = next((write.value for write in written if write.kind == "put" and write.existed), None)
            operation.outcome = OK if operation.value is not None else UNKNOWN
            self._sim.counters["positive results of exists and ttl"] += 1
        elif op in (operations.EXISTS, operations.TTL):
            operation.value = None
        elif operation.kind == "get":
            operation.value = value
        elif operation.kind in ("incr", "append"):
            operation.result = value
            if value is None and operation.existed:
                raise Violation("wrong-result", f"the reply to a write lacks its result: {operation}")
        else:
            operation.saw = replaced_value(op, operand, value)
            # Conditional deletes are exempt: they fail on a missing key whatever the version of its tombstone.
            compares = op in (operations.PUT_IF_VERSION, operations.PUT_KEEPING_TTL)
            has_expected_version = operand and operation.version == operand
            if compares and not operation.existed and has_expected_version:
                raise Violation("wrong-result", f"a conditional write failed although its condition held: {operation}")
