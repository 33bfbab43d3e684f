"""Check that a node executes no write after a later request of its client has used one of its keys (SAFETY 24).

The caller of such a write may have given up, and taken the later result as final. That is rare, so the check treats the
overtaking itself as a violation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from tests.checkers.violations import Violation
from zkv.core import operations
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.admission import Admission, Execute
from zkv.core.protocol import wire

_ANY_KEY: Final = object()
"""Stands for the keys of a request that reads a whole shard or a range."""


class ExecutionOrder:
    """Follows the operations that one node executes."""

    def __init__(self, name: str, admission: Admission) -> None:
        self._name = name
        self._latest: dict[tuple[int, Any], float] = defaultdict(float)
        """(client, key) -> the latest arrival among the requests that have used the key."""
        execute = admission.execute

        def checked(request: ClientRequest, reply: PendingReply, run: Execute, **options: bool) -> None:
            execute(request, reply, partial(self._execute, run), **options)

        admission.execute = checked  # type: ignore[method-assign, assignment]

    def record_fast(self, client: int, key: Any, arrivals: int) -> None:
        """Record an operation on the fast path, which follows the `arrivals` of the general path so far."""
        self._latest[client, key] = arrivals + 0.5

    def _execute(
        self, run: Execute, request: ClientRequest, reply: PendingReply, chosen: Sequence[int]
    ) -> dict[ReplicaGroup, int]:
        waits = run(request, reply, chosen)
        client = request.client
        arrival = request.arrival.number
        for at in chosen:
            if reply.statuses and reply.statuses[at] not in (wire.OK, wire.UNMET):
                continue
            if request.op == operations.ATOMIC and reply.statuses and reply.statuses[at]:
                continue  # it may merely have reached the limit of its wait
            for key, op in _operations_at(request, at):
                latest = self._latest[client, key]
                if op in operations.WRITES and max(latest, self._latest[client, _ANY_KEY]) > arrival:
                    text = f"{self._name} executed a write to {key!r} after a later request of its client"
                    raise Violation("out-of-order", f"{text} had used the key (SAFETY 24)")
                self._latest[client, key] = max(latest, arrival)
        return waits


def _operations_at(request: ClientRequest, at: int) -> list[tuple[Any, int]]:
    """Return (key, operation) of everything that a request does to users' keys at one position."""
    op = request.op_at(at)
    if op == operations.ATOMIC and request.values:
        step = request.values[at]
        if step:
            return [*((read.key, operations.GET) for read in step.reads), *((own.key, own.op) for own in step.ops)]
    if op in (operations.SCAN, operations.RANGE):
        return [(_ANY_KEY, op)]
    return [(request.keys[at], op)] if operations.TABLE[op].kind in ("key", "cached read", "collection") else []
