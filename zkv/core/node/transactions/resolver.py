"""Finish the participants of committed transactions, and resolve those that their clients have left (SAFETY 46, 47).

As soon as its backups have a COMMIT, the home tells the participants to finish. Each of them reports back as soon as
its own backups have the writes. The home deletes the records of finished transactions together, a little later.

When a record or intent has not changed for `ABANDONED_MS`, or a committed record for `RETRY_MS`, its primary acts:

- The home deletes a record that is not committed, which aborts the transaction.
- The home tells the participants of a committed record to finish, and deletes it when all have confirmed that.
- A participant asks the home for the outcome. It gets no answer while the record is open and younger than that.

A participant also asks as soon as a client has sent ABORT for its prepared intent. A step that is told to wait for room
counts as a change of the record, since its client is still at work.

Every message is idempotent and is repeated until its purpose is achieved. A node that cannot answer with a committed
state yet therefore just stays silent.

A former primary lacks the records and intents that its successor has stored. An answer that one is missing therefore
waits until its shard is confirmed for the time at which the question arrived (SAFETY 11).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from zkv.core.keys import internal_key, split_internal
from zkv.core.limits import ABANDONED_MS
from zkv.core.node.entries.stored import version_of
from zkv.core.node.storage.locks import OpenTransaction
from zkv.core.node.transactions.resolve_routes import MAX_PARTICIPANTS, ResolveRoutes
from zkv.core.node.transactions.step_executor import StepExecutor
from zkv.core.node.transactions.step_writer import RESOLVER
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import APPLY, DISCARD, FINISHED, KEEP, QUERY, Resolve
from zkv.core.protocol.steps import COMMITTED
from zkv.core.protocol.wire import Malformed

ABANDONED_ROUND_TRIPS: Final = 5
"""Added to `ABANDONED_MS` if nodes are far apart. Four round trips pass between a record's PREPARE and its COMMIT."""
RETRY_MS: Final = 50.0
"""Interval at which the messages about an abandoned transaction are repeated at first."""
RETRY_MAX_MS: Final = 1000.0
"""The interval grows to this while the youngest abandoned transaction ages, for example because its home is lost."""
SWEEP_MS: Final = 100.0
"""How long the record of a finished transaction is kept, so that several deletions share a batch."""
KEPT_RECORDS: Final = 8
"""A shard with more such records deletes them at once, because they count among its open transactions."""


def has_outcome(record: OpenTransaction | None) -> bool:
    """Return whether a transaction is decided. If its record is missing, it has been aborted (SAFETY 46)."""
    return record is None or record.intent.state == COMMITTED


class Resolver:
    """Finishes and resolves the transactions in the shards of which this node is the primary."""

    def __init__(self, steps: StepExecutor, on_activity: Callable[[], None]) -> None:
        """`on_activity` keeps the node out of idle mode, in which it has no leases."""
        self.state = steps.state
        self.primary = steps.primary
        self.decisions = steps.decisions
        self._writes = steps.writes
        self._lock_queue = steps.lock_queue
        self._on_activity = on_activity
        self._store = self.state.storage.store
        self._locks = self.state.storage.store.locks
        self._routes = ResolveRoutes(self.state, self.on_message)
        steps.on_wait_for_room = self.keep_alive
        self._retry_ms = -inf
        self._sweep_ms = inf
        self._finished: dict[int, list[bytes]] = {}
        """Shard -> the keys of the records that the next sweep deletes."""
        self._unconfirmed: dict[Resolve, tuple[float, list[int] | None]] = {}
        """The questions that wait for a confirmation, each with the time of its first arrival and its way back."""
        self._rotate_ms = -inf
        """When the remembered versions of finished intents are next aged."""

    def send_outcomes(self) -> None:
        """Report the decisions and finished intents that have become committed. `tick` repeats what gets lost."""
        unreported = self.decisions.unreported
        while ready := [(shard, key) for shard, key in unreported if self._is_ready(shard, key)]:
            self._routes.collect()
            for shard, key in ready:
                home = unreported.pop((shard, key))
                if self._lock_queue.places:
                    self._lock_queue.after_step()
                if home != shard:  # report it also if a client has finished the intent
                    # The intent is gone, so handling this APPLY only sends FINISHED to the home.
                    self.on_message(Resolve(APPLY, split_internal(key)[1], home, shard))
                    continue
                record = self._locks.find(shard, key)
                if record and record.intent.state == COMMITTED:
                    self._resolve(shard, key, record)
            self._routes.send_collected()

    def _is_ready(self, shard: int, key: bytes) -> bool:
        """Return whether an unreported outcome need wait no longer: it is committed, or its shard is inactive here."""
        return shard not in self.primary.active or self._is_committed(shard, key)

    def tick(self) -> float:
        """Delete finished records and resolve abandoned transactions, if due. Return the time of the next tick."""
        now_ms = self.state.now_ms
        if now_ms >= self._rotate_ms:
            self._rotate_ms = now_ms + self._abandoned_after_ms
            self._locks.finished.expire()  # the versions kept for a client's late FINISH
        if now_ms >= self._sweep_ms:
            self._sweep()
        if self._unconfirmed:
            self._answer_confirmed()
        due_ms = self._resolve_abandoned()
        return min(due_ms, self._sweep_ms)

    @property
    def _abandoned_after_ms(self) -> float:
        return ABANDONED_MS + ABANDONED_ROUND_TRIPS * self.state.settings.round_trip_ms

    @property
    def _first_retry_ms(self) -> float:
        """The shortest interval between repetitions. On a slow machine, more of them would only delay the answers."""
        streams = self.state.peers.outgoing.values()
        return max(RETRY_MS, min((stream.round_trip.bound_ms for stream in streams), default=0.0))

    def _sweep(self) -> None:
        """Delete the records whose participants have all finished. One that is missed counts as abandoned later."""
        self._sweep_ms = inf
        for shard in list(self._finished):
            self._delete_finished(shard)

    def _delete_finished(self, shard: int) -> None:
        """Delete the finished records of a shard with one write."""
        keys = dict.fromkeys(self._finished.pop(shard))
        if not self._may_act(shard):
            return
        finished = []
        for key in keys:
            record = self._locks.find(shard, key)
            if record and record.is_finished:
                finished.append(key)
        self.decisions.delete_records(shard, finished)

    def _timeout_ms(self, own: OpenTransaction) -> float:
        """Return how long a record or intent may stay unchanged before its primary acts."""
        # A client does not normally finish the participants, so the home soon repeats its report.
        if own.intent.state == COMMITTED and not own.is_finished:
            return self._first_retry_ms + 2 * self.state.settings.round_trip_ms
        return self._abandoned_after_ms + own.grace_ms

    def _resolve_abandoned(self) -> float:
        """Take the next action on each abandoned transaction, if it is due. Return when to do so again."""
        now_ms = self.state.now_ms
        due_ms = inf
        abandoned = []
        for shard, transactions in self._locks.by_shard.items():
            for key, own in transactions.items():
                if own.seen_ms is None:
                    own.seen_ms = now_ms
                if shard not in self.primary.active:
                    continue
                # `aborted_ms` is infinite unless a client has sent ABORT, which ends the wait at once.
                abandoned_ms = min(own.seen_ms + self._timeout_ms(own), own.aborted_ms)
                if now_ms >= abandoned_ms:
                    abandoned.append((abandoned_ms, shard, key, own))
                else:
                    due_ms = min(due_ms, abandoned_ms)
        if not abandoned:
            self._retry_ms = -inf
            return due_ms
        self._on_activity()  # also between retries, or the leases could have lapsed again by each of them
        # The retries slow down as the youngest abandoned transaction ages.
        overdue_ms = now_ms - max(abandoned_ms for abandoned_ms, _, _, _ in abandoned)
        interval_ms = min(max(self._first_retry_ms, overdue_ms / 10), RETRY_MAX_MS)
        is_due = now_ms >= self._retry_ms
        relays = None
        if is_due:
            self._retry_ms = now_ms + interval_ms
            relays = self._routes.next_relays()
        else:
            self._retry_ms = min(self._retry_ms, now_ms + interval_ms)
        for abandoned_ms, shard, key, own in abandoned:
            if self._locks.find(shard, key) is not own:
                continue  # an earlier action has deleted it, since this node is the primary of several of its shards
            is_aborted = own.aborted_ms < inf
            must_ask_at_once = is_aborted and not own.has_asked
            if is_due or must_ask_at_once:
                own.has_asked = is_aborted
                is_overdue = now_ms >= abandoned_ms + RETRY_MS  # the first message takes no relay
                self._resolve(shard, key, own, relays if is_overdue else None)
        return min(due_ms, self._retry_ms)

    def _resolve(
        self, shard: int, key: bytes, open_transaction: OpenTransaction, relays: list[int] | None = None
    ) -> None:
        """Take the next action on a record or intent, if this node may act in its shard."""
        if not self._may_act(shard):
            return
        if open_transaction.intent.home == shard:
            self._resolve_record(shard, key, open_transaction, relays)
        else:
            self._ask_home(shard, key, open_transaction, relays)

    def _ask_home(self, shard: int, key: bytes, own: OpenTransaction, relays: list[int] | None) -> None:
        """Ask for the outcome of an intent. A participant never decides by itself (SAFETY 46)."""
        assert own.intent.home != shard, "only a participant asks for the outcome"
        _, transaction = split_internal(key)
        self._routes.send(Resolve(QUERY, transaction, own.intent.home, shard), relays)

    def _resolve_record(self, shard: int, key: bytes, record: OpenTransaction, relays: list[int] | None) -> None:
        """Abort an undecided transaction, delete a finished one, or tell its remaining participants to apply it."""
        if record.intent.state != COMMITTED:
            self.state.counters["transactions aborted by nodes"] += 1
            self.decisions.discard(RESOLVER, shard, key)
        elif record.is_finished:
            self.decisions.delete_records(shard, [key])
        elif self._may_announce(shard, key):
            _, transaction = split_internal(key)
            for participant in sorted(set(record.intent.participants) - record.finished):
                self._routes.send(Resolve(APPLY, transaction, shard, participant), relays)

    def _may_announce(self, shard: int, key: bytes) -> bool:
        """Return whether the participants may learn of a COMMIT, because the backups have it (SAFETY 47)."""
        return self._is_committed(shard, key)

    def on_frame(self, message: Resolve, header: wire.Header, *, is_from_manager: bool) -> None:
        """Handle or relay a RESOLVE from another process."""
        participants = [message.participant, *(message.others or ())]
        if max(message.home, *participants) >= self.state.settings.shards or message.home in participants:
            raise Malformed("invalid RESOLVE: its home and its participants must be different shards")
        if len(participants) > MAX_PARTICIPANTS:
            raise Malformed(f"invalid RESOLVE: it may name at most {MAX_PARTICIPANTS} participants")
        for participant in participants:
            single = Resolve(message.verb, message.transaction, message.home, participant)
            if is_from_manager or not self._routes.relay(single, header):
                sender = MANAGER if is_from_manager else header.sender
                self.on_message(single, [sender])

    def keep_alive(self, shard: int, key: bytes, home: int) -> None:
        """Keep a transaction from being taken for abandoned, because its step in `shard` has been told to wait."""
        if home == shard:
            record = self._locks.find(shard, key)
            if record:
                self._renew(record)
        else:
            _, transaction = split_internal(key)
            self._routes.send(Resolve(KEEP, transaction, home, shard))

    def _renew(self, record: OpenTransaction) -> None:
        if record.intent.state != COMMITTED:
            self.state.counters["records renewed for steps that wait"] += 1
            record.seen_ms = self.state.now_ms

    def on_message(self, message: Resolve, way_back: list[int] | None = None) -> None:
        """Handle a RESOLVE from the primary of another shard, which may be this node."""
        # `way_back` has the process from which the message came. It may be a relay, so answers are also sent there.
        verb, transaction, home, participant, _ = message
        shard = message.shard  # the receiving shard: the home or the participant, depending on the verb
        self._on_activity()
        if not self._may_act(shard):
            return
        key = internal_key(shard, transaction)
        own = self._locks.find(shard, key)
        if own is not None and own.intent.home != home:
            own = None  # a faulty client has used one id with two homes
        asked_ms, _ = self._unconfirmed.pop(message, (self.state.now_ms, None))
        if own is None and verb in (QUERY, APPLY) and not self._is_confirmed(shard, asked_ms):
            self._unconfirmed[message] = asked_ms, way_back
            self.state.timer.request()  # any grant or acknowledgement may confirm the shard
            return
        if verb == QUERY:
            if self._may_answer(shard, key, own):
                outcome = DISCARD if own is None else APPLY  # a missing record means aborted (SAFETY 46)
                self._routes.send(message._replace(verb=outcome), way_back)
        elif verb == KEEP:  # a step of the transaction is waiting for room at that participant
            if own is not None:
                self._renew(own)
        elif verb == FINISHED:
            if own is not None and own.intent.state == COMMITTED:
                own.finished.add(participant)
                self._delete_if_finished(shard, key, own)
        elif own is not None and verb == DISCARD:
            self.state.counters["intents discarded by nodes"] += 1
            self.decisions.discard(RESOLVER, shard, key)
        elif own is not None:  # APPLY
            if self._writes.has_time_for(own):  # otherwise the home repeats its message
                self.state.counters["intents applied by nodes"] += 1
                self.decisions.finish(RESOLVER, shard, key)
        elif self._may_confirm(verb, shard, key):  # the intent has already been finished
            self._routes.send(Resolve(FINISHED, transaction, home, participant), way_back)

    def _answer_confirmed(self) -> None:
        """Handle the questions again that have waited for a confirmation, unless this node may no longer act."""
        for message, (_, way_back) in list(self._unconfirmed.items()):
            if self._may_act(message.shard):
                self.on_message(message, way_back)
            else:
                self._unconfirmed.pop(message, None)

    def _may_answer(self, shard: int, key: bytes, record: OpenTransaction | None) -> bool:
        """Return whether the home may answer a QUERY, because it has an outcome that its backups know (SAFETY 47)."""
        return has_outcome(record) and self._is_committed(shard, key)

    def _may_confirm(self, verb: int, shard: int, key: bytes) -> bool:
        """Return whether a participant without an intent replies FINISHED. Its backups must agree (SAFETY 47)."""
        return verb == APPLY and self._is_committed(shard, key)

    def _delete_if_finished(self, shard: int, key: bytes, record: OpenTransaction) -> None:
        """Delete a record now or in the next sweep, if all its participants have finished."""
        assert record.intent.state == COMMITTED, "only a committed transaction can be finished"
        if len(record.finished) < len(record.intent.participants):
            return
        self._finished.setdefault(shard, []).append(key)
        if len(self._finished[shard]) > KEPT_RECORDS:  # they still count among the open transactions of the shard
            self._delete_finished(shard)
        else:
            self._sweep_ms = min(self._sweep_ms, self.state.now_ms + SWEEP_MS)
            self.state.timer.advance(self._sweep_ms)

    def _may_act(self, shard: int) -> bool:
        """Return whether this node serves `shard`, and can write to it."""
        primary = self.primary
        if primary.is_out_of_versions or primary.is_under_replicated((shard,)) or self.state.wal.disk.refuses_writes:
            return False
        group = primary.group_of[shard]
        if group is None or primary.has_full_stream(group):
            return False
        return primary.serves((shard,))

    def _is_confirmed(self, shard: int, at_ms: float) -> bool:
        """Return whether this node has every record and intent that `shard` had committed at a time (SAFETY 47)."""
        return self.primary.is_confirmed((shard,), at_ms)

    def _is_committed(self, shard: int, key: bytes) -> bool:
        """Return whether the present entry of an internal key is committed. A tombstone stays until it is."""
        # "Committed" means that all replicas have the entry, whatever the state of its transaction.
        version = version_of(self._store.entry(shard, key))
        return self.primary.group_of_committed(shard, version) is not None

    def report(self) -> dict[str, float]:
        """Return the number of unfinished records and intents in this node's own shards, and the oldest one's age."""
        now_ms = self.state.now_ms
        by_shard = self._locks.by_shard
        ours = [
            transaction
            for shard in by_shard.keys() & self.primary.active
            for transaction in by_shard[shard].values()
            if not transaction.is_finished
        ]
        ages_ms = [now_ms - transaction.seen_ms for transaction in ours if transaction.seen_ms is not None]
        return {"open_transactions": len(ours), "oldest_transaction_ms": max(ages_ms, default=0.0)}
