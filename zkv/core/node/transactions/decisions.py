"""Commit, finish and abort the transactions at a primary (SAFETY 46).

COMMIT and FINISH only apply what PREPARE has evaluated. FINISH follows the decision, so it cannot fail for the lack of
anything. Clients ask for these steps through `step_executor`, and `resolver` takes them for clients that have left.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core import operations
from zkv.core.keys import moved_to
from zkv.core.node.execution import room
from zkv.core.node.execution.staging import Failed
from zkv.core.node.locks.blockers import Blocker, any_prepared, writers_under
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.storage.locks import OpenTransaction
from zkv.core.node.transactions.step_writer import RESOLVER, StepWriter, Writer
from zkv.core.protocol import wire
from zkv.core.protocol.steps import COMMITTED, PREPARED, Intent


def may_finish(own: OpenTransaction, shard: int) -> bool:
    """Return whether FINISH applies to `own`. It never does to a record, which holds the decision (SAFETY 46)."""
    return own.intent.home != shard


def may_discard(own: OpenTransaction) -> bool:
    """Return whether an abort may delete a record or intent. A committed record is the decision (SAFETY 46)."""
    return own.intent.state != COMMITTED


class Decisions:
    """Ends the open transactions of one node."""

    def __init__(self, writes: StepWriter, budgets: Budgets) -> None:
        self.state = writes.state
        self.primary = writes.primary
        self.writes = writes
        self.budgets = budgets
        self._locks = self.state.storage.store.locks
        self.unreported: dict[tuple[int, bytes], int] = {}
        """(shard, internal key) -> home, of the records that were just committed and the intents that were just
        finished. The `Resolver` reports each when the backups have it, and removes it here.
        """

    def decide(self, writer: Writer, shard: int, request: ClientRequest, at: int, own: OpenTransaction | None) -> Any:
        """Execute a COMMIT, FINISH or ABORT."""
        key = request.keys[at]
        if request.op == operations.ABORT:
            return self._abort(writer, shard, key)
        if own is not None and not self.writes.has_time_for(own):
            raise Failed(wire.BUSY)
        if request.op == operations.FINISH:
            return self.finish(writer, shard, key)
        version = request.operands[at] if request.operands else 0
        return self._commit(writer, shard, key, own, version)

    def _commit(self, writer: Writer, shard: int, key: bytes, own: OpenTransaction | None, version: int) -> Any:
        """Apply the writes of a prepared record that has `version`, and mark it as committed (SAFETY 46)."""
        if own is None:
            raise Failed(wire.CONFLICT)  # the transaction has been aborted
        if own.version != version:
            raise Failed(wire.CONFLICT)  # this is not the record that the client has prepared
        if own.intent.state != PREPARED:
            raise Failed(wire.CONFLICT)
        if own.intent.home != shard:
            raise Failed(wire.CONFLICT)  # only the home decides
        room.admit_commit(self.budgets, key)
        self.state.stats.commits += 1
        record = key, Intent(COMMITTED, shard, own.intent.participants).packed(), 0
        self.unreported[shard, key] = shard
        version = self.writes.apply(writer, shard, [*own.intent.rows, record], self.writes.next_version(shard))
        if self.state.map.is_joint:
            self._finish_joint(shard, key, own.intent.participants)
        return version

    def _finish_joint(self, home: int, key: bytes, participants: Sequence[int]) -> None:
        """Finish the participants of a record that has just been committed, as far as this step has time.

        Joint shards commit in order, so no replica has these writes without the decision (SAFETY 76).
        """
        for shard in participants:
            name = moved_to(shard, key)
            own = self._locks.find(shard, name)
            if own is not None and own.is_prepared and own.intent.home == home and self.writes.has_time_for(own):
                self.finish(RESOLVER, shard, name)

    def finish(self, writer: Writer, shard: int, key: bytes) -> int | None:
        """Apply and delete an intent. Return the version of the first write, if any."""
        own = self._locks.find(shard, key)
        if own is None:  # it is already finished, usually at the request of the home
            return self._locks.finished.first_version(shard, key)
        if not may_finish(own, shard):
            return None
        self.unreported[shard, key] = own.intent.home
        room.evict_for_committed(self.budgets, key)
        version = self.writes.next_version(shard)
        self.writes.apply(writer, shard, [*own.intent.rows, (key, None, 0)], version)
        return version

    def delete_records(self, shard: int, keys: Sequence[bytes]) -> None:
        """Delete committed records whose participants have all finished (SAFETY 46)."""
        self.writes.apply(RESOLVER, shard, [(key, None, 0) for key in keys])

    def blocker_of_events(self, prefixes: Sequence[Any], shards: Sequence[int]) -> Blocker:
        """Return the present transactions whose writes under the prefixes may not be committed yet (SAFETY 45)."""
        locks = self._locks
        unreported = self.unreported
        names = writers_under(self.primary, locks, prefixes, shards)
        names += [(shard, key) for shard, key in unreported if shard in shards]
        return Blocker(lambda: any_prepared(locks, names) or not unreported.keys().isdisjoint(names), is_strict=True)

    def _abort(self, writer: Writer, shard: int, key: bytes) -> None:
        """Execute a client's ABORT. A prepared intent stays, and the `Resolver` asks its home at once (SAFETY 46)."""
        own = self._locks.find(shard, key)
        if own is not None and own.intent.state == PREPARED and own.intent.home != shard:
            own.aborted_ms = min(own.aborted_ms, self.state.now_ms)
            self.state.timer.request()
        else:
            self.discard(writer, shard, key)

    def discard(self, writer: Writer, shard: int, key: bytes) -> None:
        """Delete an intent, or a record that is not committed."""
        own = self._locks.find(shard, key)
        if own is not None and may_discard(own):
            self.writes.apply(writer, shard, [(key, None, 0)])
