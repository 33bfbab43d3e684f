"""Abort or finish the transactions that their clients have left (SAFETY 46, 47).

When a record or intent has not changed for `ABANDONED_MS`, its primary acts:

- The home deletes a record that is not committed, which aborts the transaction.
- The home tells the participants of a committed record to finish, and deletes it when all have confirmed that.
- A participant asks the home for the outcome. It gets no answer while the record is open and younger than that.

A participant also asks as soon as a client has sent ABORT for its prepared intent.

Every message is idempotent and is repeated until its purpose is achieved. A node that cannot answer with a committed
state yet therefore just stays silent.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from zkv.core.keys import internal_key, split_internal
from zkv.core.node.storage.entries import version_of
from zkv.core.node.storage.locks import OpenTransaction
from zkv.core.node.transactions.step_executor import RESOLVER, StepExecutor
from zkv.core.protocol.messages import Resolve
from zkv.core.protocol.steps import COMMITTED
from zkv.core.protocol.wire import Malformed

ABANDONED_MS: Final = 1000.0
ABANDONED_ROUND_TRIPS: Final = 5
"""Added to `ABANDONED_MS` if nodes are far apart. Four round trips pass between a record's PREPARE and its COMMIT."""
RETRY_MS: Final = 50.0
"""Interval at which the messages about an abandoned transaction are repeated at first."""
RETRY_MAX_MS: Final = 1000.0
"""The interval grows to this while the youngest abandoned transaction ages, for example because its home is lost."""

# The verbs of RESOLVE
QUERY: Final = 0
"""To the home: what is the outcome?"""
APPLY: Final = 1
"""To a participant: the transaction is committed."""
DISCARD: Final = 2
"""To a participant: the transaction has no record."""
FINISHED: Final = 3
"""To the home: the participant has no intent."""


class Resolver:
    """Resolves the abandoned transactions in the shards of which this node is the primary."""

    def __init__(self, steps: StepExecutor, on_activity: Callable[[], None]) -> None:
        """`on_activity` keeps the node out of idle mode, in which it has no leases."""
        self.state = steps.state
        self.primary = steps.primary
        self.steps = steps
        self._on_activity = on_activity
        self._retry_ms = -inf

    def tick(self) -> float:
        """Take the next action on each abandoned transaction, if it is due. Return the time of the next tick."""
        now_ms, due_ms = self.state.now_ms, inf
        age_ms = ABANDONED_MS + ABANDONED_ROUND_TRIPS * self.state.settings.round_trip_ms
        abandoned = []
        for shard, transactions in self.state.storage.store.locks.by_shard.items():
            for key, own in transactions.items():
                if own.seen_ms is None:
                    own.seen_ms = now_ms
                abandoned_ms = min(own.seen_ms + age_ms, own.aborted_ms)
                if shard in self.primary.active and now_ms >= abandoned_ms:
                    abandoned.append((abandoned_ms, shard, key, own))
                elif shard in self.primary.active:
                    due_ms = min(due_ms, abandoned_ms)
        if not abandoned:
            self._retry_ms = -inf
            return due_ms
        self._on_activity()  # also between retries, or the leases could have lapsed again by each of them
        overdue_ms = now_ms - max(row[0] for row in abandoned)
        interval_ms = min(max(RETRY_MS, overdue_ms / 10), RETRY_MAX_MS)
        is_due = now_ms >= self._retry_ms
        self._retry_ms = now_ms + interval_ms if is_due else min(self._retry_ms, now_ms + interval_ms)
        for _, shard, key, own in abandoned:
            is_aborted = own.aborted_ms < inf
            if is_due or (is_aborted and not own.has_asked):
                own.has_asked = is_aborted
                self._resolve(shard, key, own)
        return min(due_ms, self._retry_ms)

    def _resolve(self, shard: int, key: bytes, open_transaction: OpenTransaction) -> None:
        if not self._may_act(shard):
            return
        transaction, home = split_internal(key)[1], open_transaction.intent.home
        if home != shard:
            self._send(home, Resolve(QUERY, transaction, home, shard))
        elif open_transaction.intent.state != COMMITTED:
            self.state.counters["transactions aborted by nodes"] += 1
            self.steps.discard(RESOLVER, shard, key)
        elif open_transaction.finished.issuperset(open_transaction.intent.participants):
            self.steps.finish(RESOLVER, shard, key)
        elif self._is_committed(shard, key):
            for participant in sorted(set(open_transaction.intent.participants) - open_transaction.finished):
                self._send(participant, Resolve(APPLY, transaction, home, participant))

    def on_message(self, message: Resolve) -> None:
        """Handle a RESOLVE from the primary of another shard, which may be this node."""
        verb, transaction, home, participant = message
        if max(home, participant) >= self.state.settings.shards or home == participant:
            raise Malformed("invalid RESOLVE: it must name two different shards")
        shard = home if verb in (QUERY, FINISHED) else participant
        self._on_activity()
        if not self._may_act(shard):
            return
        key = internal_key(shard, transaction)
        own = self.state.storage.store.locks.find(shard, key)
        if own is not None and own.intent.home != home:
            own = None  # a faulty client has used one id with two homes
        if verb == QUERY:
            if (own is None or own.intent.state == COMMITTED) and self._is_committed(shard, key):
                self._send(participant, message._replace(verb=DISCARD if own is None else APPLY))
        elif verb == FINISHED:
            if own is not None and own.intent.state == COMMITTED:
                own.finished.add(participant)
        elif own is not None and verb == DISCARD:
            self.state.counters["intents discarded by nodes"] += 1
            self.steps.discard(RESOLVER, shard, key)
        elif own is not None:
            self.state.counters["intents applied by nodes"] += 1
            self.steps.finish(RESOLVER, shard, key)
        elif verb == APPLY and self._is_committed(shard, key):
            self._send(home, message._replace(verb=FINISHED))

    def _may_act(self, shard: int) -> bool:
        """Return whether this node is the active primary of `shard`, holds its leases, and can write to it."""
        primary = self.primary
        if primary.is_out_of_versions or primary.is_under_replicated((shard,)) or self.state.wal.disk.refuses_writes:
            return False
        group = primary.group_of[shard]
        return group is not None and not primary.has_full_stream(group) and primary.covers((shard,))

    def _is_committed(self, shard: int, key: bytes) -> bool:
        """Return whether the present entry of an internal key is committed. A tombstone stays until it is."""
        version = version_of(self.state.storage.store.entry(shard, key))
        return self.primary.group_of_committed(shard, version) is not None

    def _send(self, shard: int, message: Resolve) -> None:
        primary = self.state.map.shards[shard].primary
        if primary == self.state.boot:
            self.on_message(message)
        elif primary in self.state.map.living:
            self.state.outbox.send(primary, message)

    def report(self) -> dict[str, float]:
        """Return the number of records and intents in this node's own shards, and the age of the oldest."""
        now_ms, by_shard = self.state.now_ms, self.state.storage.store.locks.by_shard
        ours = [
            transaction for shard in by_shard.keys() & self.primary.active for transaction in by_shard[shard].values()
        ]
        ages_ms = [now_ms - transaction.seen_ms for transaction in ours if transaction.seen_ms is not None]
        return {"open_transactions": len(ours), "oldest_transaction_ms": max(ages_ms, default=0.0)}
