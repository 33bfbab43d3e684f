"""Reply to a request that is refused as a whole, and make sure that the refusal stays true (SAFETY 25)."""

from __future__ import annotations

from collections.abc import Sequence

from zkv.core import operations
from zkv.core.node.execution.validation import limit_details
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.serving.reasons import Reason, Refuse
from zkv.core.node.state import NodeState
from zkv.core.node.storage.sessions import Session
from zkv.core.protocol import messages, wire


class Refuser:
    """Sends the refusals of one node."""

    def __init__(self, state: NodeState, deduplicator: Deduplicator, budgets: Budgets) -> None:
        self.state = state
        self._deduplicator = deduplicator
        self._budgets = budgets

    def refuse(self, request: ClientRequest, reply: PendingReply, refusal: Refuse) -> None:
        """Refuse a request as decided. Record the attempt of a write, so that no delayed duplicate is executed."""
        state = self.state
        status = refusal.status
        reply.busy_ms = refusal.retry_ms
        reply.busy_cause = refusal.cause
        if refusal.reason is Reason.FAR_DEADLINE:
            reply.deadline_ms = state.now_ms + state.settings.session_ttl_ms  # how long the refusal is remembered
        if status == wire.NO_ROOM:
            details = limit_details(wire.NO_ROOM, self._budgets)
            value = [0, details] if request.op in operations.PACKED else details
            reply.values = [value] * len(reply.shards)
        if reply.writes and refusal.reason is not Reason.LATE:  # the duplicates of a late request are late too
            status = self._close_attempt(request, reply, status)
        busy = []
        if status == wire.NO_ROOM:  # reads and deletes must not get this status, and are retried instead
            busy = [at for at in range(len(reply.shards)) if not _may_lack_room(request, at)]
        self.send(reply, status, busy)

    def _close_attempt(self, request: ClientRequest, reply: PendingReply, status: int) -> int:
        """Record the attempt, and return `status`, or MAYBE if a duplicate of the attempt was handled earlier."""
        session, admission = self._deduplicator.open_session(request, reply)
        if admission == wire.MAYBE:
            return wire.MAYBE
        if session is not None and admission == wire.OK:
            self._record_refused_attempt(session, request, reply)
        return status

    def _record_refused_attempt(self, session: Session, request: ClientRequest, reply: PendingReply) -> None:
        """Make a later copy of this attempt count as a duplicate, which is never executed."""
        session.record(request.batch).attempt = reply.attempt

    def forbid(self, request: ClientRequest, reply: PendingReply, reason: str) -> None:
        """Refuse a request that lacks a right. A copy of it may have been executed before the right was revoked."""
        if reply.writes and self._deduplicator.is_duplicate(request.client, request.batch, request.attempt):
            self.send(reply, wire.MAYBE)  # the client's retry is refused
        else:
            self.state.outbox.send(reply.route, messages.Refused(reply.request, wire.FORBIDDEN, reason))

    def send(self, reply: PendingReply, status: int, busy: Sequence[int] = ()) -> None:
        """Send a reply with one status for all operations, except those at the positions that are `busy`."""
        count = len(reply.shards)
        reply.versions = [0] * count
        reply.statuses = bytearray((status,)) * count
        for position in busy:
            reply.set_status(position, wire.BUSY)
        self.state.outbox.send_reply(reply)


def _may_lack_room(request: ClientRequest, position: int) -> bool:
    """Return whether an operation may get NO_ROOM, whose details a client would take for the value of a read.

    The status of a series counts for its first operation.
    """
    op = request.op_at(position)
    if op == operations.SERIES and request.values is not None and request.values[position]:
        op = request.values[position][0].op
    return op in operations.WRITES and op not in operations.DELETES
