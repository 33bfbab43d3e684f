"""Deduplicate retried writes, so that each is applied at most once (SAFETY 24, 25).

A client numbers each batch of writes and each attempt to send it. `open_session` finds the client's session (see
`sessions`) and detects a duplicate of an attempt. For a new attempt at a known batch, `replay_result` returns the
stored result of each operation that has already been executed. This makes retries idempotent, also after a takeover,
because sessions are replicated with the writes. `release` forgets the results that a client has received.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from zkv.core import operations
from zkv.core.limits import NEW_SESSIONS
from zkv.core.node.entries.sizes import size_of_all
from zkv.core.node.execution.validation import limit_details
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.state import NodeState
from zkv.core.node.storage.sessions import (
    TOO_MANY_SESSIONS,
    TOO_MANY_WRITES,
    USERS_SESSIONS,
    BatchRecord,
    Session,
    admission_status,
)
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, ReaderRoute, user_of
from zkv.core.protocol.messages import NoOpResult, NoOpResultsPart
from zkv.core.transport.token_bucket import TokenBuckets

SESSION_RETRY_MS: Final = 1000
"""How long a client should wait before it retries if no session could be created for it."""
OVERTAKEN_BYTES: Final = 256 * 1024
"""Size limit for the values that a request reads and then overwrites, if they are to be stored for its retries."""


def _is_outdated(result: NoOpResult, after: int) -> bool:
    """Return whether an operation that changed nothing saw its key before that had reached the version `after`."""
    return result.version < after


class Deduplicator:
    """Recognises retries and duplicates of writes at a primary, and stores what their replies need."""

    def __init__(self, state: NodeState, primary: Primary, budgets: Budgets) -> None:
        self.state = state
        self._storage = state.storage
        self._sessions = state.storage.sessions
        self.primary = primary
        self.budgets = budgets
        self._session_limiter = TokenBuckets(NEW_SESSIONS, SESSION_RETRY_MS)

    def open_session(self, request: ClientRequest, reply: PendingReply) -> tuple[Session | None, int]:
        """Return the client's session, and the status for operations that have no stored result (SAFETY 24).

        The status is OK if they may be executed. No operation of a duplicate attempt is executed, because the refusals
        of the first copy were definite. The duplicate's own refusals are not definite: the first copy may have been
        executed and be waiting for its commit (SAFETY 25).
        """
        sessions = self._sessions
        client = request.client
        batch = request.batch
        session, cause = self.ensure_session(request, reply.route)
        if self.is_duplicate(client, batch, reply.attempt):
            self.state.counters["duplicate requests"] += 1
            return session, wire.MAYBE
        status = wire.BUSY if session is None else admission_status(session, batch)
        if status == wire.BUSY:
            if session is None:
                reply.busy_ms = SESSION_RETRY_MS
                reply.busy_cause = cause
            else:
                reply.busy_cause = TOO_MANY_WRITES
            # The status becomes MAYBE if the refusal cannot be recorded, because a duplicate might then be executed.
            status = sessions.record_refusal(client, batch, reply.attempt, reply.deadline_ms)
        return session, status

    def ensure_session(self, request: ClientRequest, route: Address) -> tuple[Session | None, str]:
        """Return the client's session, which is created if necessary, or None and the reason why it gets none."""
        sessions = self._sessions
        client = request.client
        now_ms = self.state.now_ms
        if sessions.find(client):
            return sessions.open(client, request.watermark, now_ms), ""
        if self._lacks_share(route):
            return None, USERS_SESSIONS
        if not (sessions.has_room(client) and self._session_limiter.take(route, now_ms)):
            return None, TOO_MANY_SESSIONS
        session = sessions.open(client, request.watermark, now_ms)
        sessions.charge(session, user_of(route))
        return session, ""

    def _lacks_share(self, route: Address) -> bool:
        """Return whether the connection's user has used up its share of the sessions (SAFETY 56)."""
        state = self.state
        return state.users.table.has_several and self._sessions.lacks_share(user_of(route), state.settings.replicas)

    def release(self, source: Address, client: int, watermark: int) -> bool:
        """Forget a client's results below `watermark`, here and on the replicas of this node's shards (SAFETY 24).

        The session stays, so that its watermark refuses delayed duplicates. Return whether the release is new.
        """
        session = self._sessions.find(client)
        # There is nothing to forget, the release was passed on already, or the connection may not write.
        if session is None or watermark <= session.forwarded or isinstance(source, ReaderRoute):
            return False
        session.forwarded = watermark
        part = NoOpResultsPart.release(client, watermark)
        self._storage.release_results(part)
        # Any replica may still hold results that are forgotten here, because it sees only the watermarks of its shards.
        informed: set[int] = set()
        for group in dict.fromkeys(self.primary.group_of):
            if group is None or informed.issuperset(group.receivers) or self.primary.has_full_stream(group):
                continue
            informed.update(group.receivers)
            self.primary.notify(group, part)
        return True

    def is_duplicate(self, client: int, batch: int, attempt: int) -> bool:
        """Return whether this attempt at a batch, or a later attempt, has already been handled."""
        session = self._sessions.find(client)
        record = session.records.get(batch) if session is not None else None
        if record is not None and attempt <= record.attempt:
            return True
        refused = self._sessions.refused_attempts.get((client, batch))
        return refused is not None and attempt <= refused[0]

    def replay_result(
        self, reply: PendingReply, request: ClientRequest, record: BatchRecord, position: int, after: int
    ) -> bool:
        """Put the stored result of an earlier attempt into the reply. Return whether there is one (SAFETY 24).

        The result of an operation that changed nothing is used only if it saw version `after` of its key or a later
        one.
        """
        index = request.index_at(position)
        found = record.find(index)
        if found is not None:
            self.state.counters["retries found"] += 1
            reply.versions[position], result = found
            assert reply.values is not None
            reply.values[position] = result
            reply.seen[position] = reply.versions[position]
            # Parts that were added after the drop still have their results, which may be popped items (SAFETY 52).
            if result is None and record.results_dropped and request.op_at(position) in operations.RETURNING:
                reply.set_status(position, wire.OVERTAKEN)
            return True
        stored_result = record.noop_results.get(index)  # of a read or a failed condition
        if stored_result is None or _is_outdated(stored_result, after):
            return False
        assert reply.values is not None
        reply.versions[position] = reply.seen[position] = stored_result.version
        reply.values[position] = stored_result.result
        if stored_result.status:
            reply.values[position] = limit_details(stored_result.status, self.budgets, request.keys[position])
            reply.set_status(position, stored_result.status)
        return True

    def find_overtaken(self, request: ClientRequest, record: BatchRecord | None, count: int) -> set[int]:
        """Return the positions that are overtaken: an earlier attempt has executed a later write to the same key.

        That attempt also executed these operations, in order, as reads or failed conditions. If they were executed
        again now, they would see the later write.
        """
        overtaken: set[int] = set()
        if record is None or isinstance(request.op, int):
            return overtaken
        done_keys = set()
        for position in reversed(range(count)):
            if record.find(request.index_at(position)) is not None:
                done_keys.add(request.keys[position])
            elif request.keys[position] in done_keys:
                overtaken.add(position)
        return overtaken

    def remember_failures(self, reply: PendingReply, request: ClientRequest, failed: Iterable[tuple[int, int]]) -> None:
        """Record the failed conditions, so that no later attempt executes those operations (SAFETY 24)."""
        state = self.state
        # This stores no result. It creates the batch's record, unless the batch is below the watermark.
        self._sessions.remember(request.client, request.batch, request.watermark, (), (), (), state.now_ms)
        session = self._sessions.find(request.client)
        record = session.records.get(request.batch) if session else None
        if record is not None:
            for position, status in failed:
                index = request.index_at(position)
                record.noop_results[index] = NoOpResult(index, status, reply.versions[position], reply.shards[position])

    def remember_overtaken(self, reply: PendingReply, request: ClientRequest, overtaken: Sequence[int]) -> None:
        """Store on all replicas the results of operations that were followed by a write to the same key.

        If the reply is lost, a retry then gets the same results.
        """
        values = reply.values or ()
        statuses = reply.statuses or bytes(len(reply.shards))
        results = [None if statuses[at] else values[at] for at in overtaken]
        if size_of_all(results) > OVERTAKEN_BYTES:  # a retry then learns that these results are lost
            return
        part = NoOpResultsPart(
            request.client,
            request.batch,
            request.watermark,
            indices=[request.index_at(at) for at in overtaken],
            shards=[reply.shards[at] for at in overtaken],
            statuses=bytes(statuses[at] for at in overtaken),
            versions=[reply.versions[at] for at in overtaken],
            results=results,
        )
        self._storage.record_results(part)
        by_group: dict[ReplicaGroup | None, list[int]] = defaultdict(list)
        for index, shard in enumerate(part.shards):
            by_group[self.primary.group_of[shard]].append(index)
        for group, places in by_group.items():
            if group is not None:
                self.primary.notify(group, part.pick(places))
