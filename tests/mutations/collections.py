"""Define the mutations that break the safety rules of collections (SAFETY 50 to 54)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tests.mutations.registry import transaction_mutation
from tests.mutations.replication import take_writes_for_committed
from tests.simulator.patch import Patch
from zkv.client.collections import series
from zkv.client.collections.calls import step_replies
from zkv.client.streams import followers, losses
from zkv.client.transactions.view import TransactionView
from zkv.core.client.results import OpResult
from zkv.core.key_rules import NO_EXEMPTIONS
from zkv.core.node.collections import deques
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.queues import job_lines
from zkv.core.node.collections.queues import verbs as queues
from zkv.core.node.collections.streams import stream_ends
from zkv.core.node.collections.streams import verbs as streams
from zkv.core.node.entries.stored import Entry
from zkv.core.node.execution import staging
from zkv.core.node.execution.drafts import Draft, Drafts, Owner
from zkv.core.node.execution.staging import Failed, Staging
from zkv.core.node.memory.garbage import GarbageCollector
from zkv.core.node.memory.trimmer import StreamTrimmer
from zkv.core.node.serving.collection_executor import CollectionExecutor
from zkv.core.node.serving.joined_calls import JoinedCalls
from zkv.core.node.storage.followed_streams import FollowedStreams
from zkv.core.node.storage.locks import Key, Locks
from zkv.core.node.storage.ordered_index import OrderedIndex
from zkv.core.node.storage.registry import Registry
from zkv.core.node.storage.sessions import BatchRecord, Sessions
from zkv.core.node.storage.storage import Storage
from zkv.core.node.storage.wal_records import Entries
from zkv.core.node.transactions import step_executor
from zkv.core.operations import Outcome
from zkv.core.protocol import wire
from zkv.core.protocol.collections import POPS, VERBS, Header, Verb, header_of
from zkv.core.protocol.steps import SERIES_OPS, Op
from zkv.core.protocol.streams import ZERO_ID, StreamState, id_at
from zkv.errors import ZkvError


@transaction_mutation
def rule_50_unchanged_header_not_written(patch: Patch) -> None:
    """A call that keeps the length of its collection does not write the header."""
    former = Staging._call

    def call(self: Staging, step_op: Op, entry: Entry) -> Outcome:
        outcome = former(self, step_op, entry)
        if outcome.value is None or self._called is None:
            return outcome
        return outcome._replace(changes=self._called.header != header_of(entry[1]))

    patch.set(Staging, "_call", call)


@transaction_mutation
def rule_50_calls_ignore_locks(patch: Patch) -> None:
    """A call is executed when its wait for a lock ends."""
    patch.set_within((CollectionExecutor, "_execute"), Locks, "blocks", lambda self, shard, key, writes: False)


@transaction_mutation
def rule_50_empty_pop_reported_as_done(patch: Patch) -> None:
    """A call that changes nothing has the status OK, which a client accepts from an old attempt."""
    former = CollectionExecutor._stage_and_apply

    def stage_and_apply(*arguments: Any) -> Any:
        try:
            return former(*arguments)
        except Failed as failure:
            if failure.status == wire.UNMET and isinstance(failure.result, bytes):
                return failure.result
            raise

    patch.set(CollectionExecutor, "_stage_and_apply", stage_and_apply)


@transaction_mutation
def rule_50_call_acknowledged_early(patch: Patch) -> None:
    """The reply to a call does not wait for the commit of its shard."""
    former = CollectionExecutor.execute

    def execute(*arguments: Any) -> dict[Any, int]:
        former(*arguments)
        return {}

    patch.set(CollectionExecutor, "execute", execute)


@transaction_mutation
def rule_50_fast_path_reads_uncommitted_call(patch: Patch) -> None:
    """A call that reads on the fast path shows an uncommitted write."""
    take_writes_for_committed(patch, "try_read")


@transaction_mutation
def rule_50_concurrent_calls_not_ordered(patch: Patch) -> None:
    """A call of a transaction does not see one that was buffered during its evaluation."""

    def write_uncounted(self: TransactionView, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        self._write_counts.clear()

    original = patch.set(TransactionView, "_write", write_uncounted)


@transaction_mutation
def rule_50_draft_outlives_its_header(patch: Patch) -> None:
    """A draft is used although its collection has changed."""
    former = Drafts.take

    def take(self: Drafts, owner: Owner, base: tuple[int, ...]) -> Draft | None:
        draft = self._by_owner.get(owner)
        return former(self, owner, base if draft is None else draft.base)

    patch.set(Drafts, "take", take)


def _disable_undo(staged: Staging) -> None:
    vars(staged)["undo_point"] = lambda key: lambda: None


@transaction_mutation
def rule_50_draft_keeps_the_last_call(patch: Patch) -> None:
    """A draft keeps the call whose result was wanted, so that the call is staged twice."""
    former = CollectionExecutor._evaluate_on_draft

    def evaluate_on_draft(self: CollectionExecutor, draft: Draft, *arguments: Any) -> Any:
        _disable_undo(draft.staging)
        return former(self, draft, *arguments)

    patch.set(CollectionExecutor, "_evaluate_on_draft", evaluate_on_draft)


@transaction_mutation
def rule_50_failed_operation_stays_in_its_series(patch: Patch) -> None:
    """An operation of a series that fails keeps what it has staged."""
    former = CollectionExecutor._evaluate_series

    def evaluate_series(self: CollectionExecutor, staged: Staging, ops: Sequence[Op]) -> Any:
        _disable_undo(staged)
        return former(self, staged, ops)

    patch.set(CollectionExecutor, "_evaluate_series", evaluate_series)


@transaction_mutation
def rule_50_series_continues_at_its_last_operation(patch: Patch) -> None:
    """If the primary ends a series early, the client sends the last executed operation again."""
    former = series._Series.record

    def record(self: series._Series, reply: OpResult | ZkvError) -> None:
        places = list(self.places)
        former(self, reply)
        if isinstance(reply, ZkvError) or type(reply.value) is list:
            return
        executed = len(step_replies(reply))
        if 2 <= executed < len(places):
            self.places.appendleft(places[executed - 1])
            self._length = min(2 * (executed - 1), SERIES_OPS)

    patch.set(series._Series, "record", record)


@transaction_mutation
def rule_50_conversion_omits_earlier_members(patch: Patch) -> None:
    """A collection that leaves the inline form gets entries only for the members that the call has written."""
    patch.set(Collection, "all_rows", lambda self: [*self.changed_rows(), (self.prefix, self.name, 0)])


@transaction_mutation
def rule_50_call_overtakes_joined_calls(patch: Patch) -> None:
    """A call is evaluated before the earlier calls of its request on the same key are applied."""
    patch.set(JoinedCalls, "make_way", lambda self, key, ops: None)


@transaction_mutation
def rule_51_generation_repeats(patch: Patch) -> None:
    """A collection gets the same generation whenever it is created."""
    former = Staging._open

    def open_(self: Staging, verb: Verb, header: Header | None, key: Key) -> Collection:
        repeated = Header(verb.kind, int.from_bytes(repr(key).encode()) % (2**61 - 1), 0, 0)
        return former(self, verb, header or repeated, key)

    patch.set(Staging, "_open", open_)


@transaction_mutation
def rule_51_anchor_deleted_first(patch: Patch) -> None:
    """The collector deletes the anchor before the other members."""

    def select_ascending(self: OrderedIndex, *arguments: Any, reverse: bool) -> Any:
        return original(self, *arguments, reverse=False)

    original = patch.set_within((GarbageCollector, "_last_members"), OrderedIndex, "select", select_ascending)


@transaction_mutation
def rule_51_range_not_replayed(patch: Patch) -> None:
    """Replay takes the delete of a range for that of an ordinary key."""
    erase = Storage._erase_ranges
    patch.set(Storage, "_erase_ranges", lambda self, writes: not isinstance(writes, Entries) and erase(self, writes))


@transaction_mutation
def rule_51_replaced_header_not_noticed(patch: Patch) -> None:
    """A write to the key of a collection does not make the collector look at it."""

    def record_writes(self: Registry, shards: Any, keys: Any) -> None:
        for shard, key in zip(shards, keys, strict=True):
            if key not in self._live.get(shard, ()):
                original(self, [shard], [key])

    original = patch.set(Registry, "record_writes", record_writes)


@transaction_mutation
def rule_51_live_members_collected(patch: Patch) -> None:
    """The collector also deletes the generation that the header names."""
    patch.set(Registry, "_begin_life", lambda self, shard, name, anchor, header: None)


@transaction_mutation
def rule_51_members_written_ahead_collected(patch: Patch) -> None:
    """The collector also deletes the members that an open transaction has written ahead."""
    patch.set(Locks, "anchors_in", lambda self, shard: set())


@transaction_mutation
def rule_52_popped_item_dropped(patch: Patch) -> None:
    """A session drops a popped item like any other result."""
    patch.set(BatchRecord, "has_popped", property(lambda self: False))


@transaction_mutation
def rule_52_pops_of_a_series_dropped(patch: Patch) -> None:
    """Only the last operation of a series decides whether its result holds popped items."""
    former = Staging._call

    def call(self: Staging, step_op: Op, entry: Entry) -> Outcome:
        outcome = former(self, step_op, entry)
        if outcome.changes and self._called is not None and not self._called.is_cleared:
            self.pops = VERBS[step_op.value[0]].effect == POPS
        return outcome

    patch.set(Staging, "_call", call)


@transaction_mutation
def rule_52_pops_of_an_atomic_pipeline_dropped(patch: Patch) -> None:
    """A session drops the result of an atomic pipeline that has popped items."""
    patch.set(step_executor, "marked_as_popped", lambda result: result)


@transaction_mutation
def rule_52_pops_never_refused(patch: Patch) -> None:
    """The results of pops grow without a limit."""
    patch.set(Sessions, "has_room_for_pop", lambda self, client, batch: True)


@transaction_mutation
def rule_52_any_item_popped_as_text(patch: Patch) -> None:
    """A pop of text removes an item of any type."""
    patch.set(deques, "is_text_or_number", lambda value: True)


@transaction_mutation
def rule_53_claims_not_compared(patch: Patch) -> None:
    """A call may change a job that has another claim by now."""
    patch.set(queues, "_claimed", lambda queue, name, claim: job_lines.find(queue, name))


@transaction_mutation
def rule_53_taken_job_cancelled(patch: Patch) -> None:
    """A job is cancelled while a worker holds it."""
    patch.set(queues, "_may_cancel", lambda state: True)


@transaction_mutation
def rule_53_claims_restart(patch: Patch) -> None:
    """Each generation of a queue numbers its claims from 1."""
    patch.set(staging, "initial_claim", lambda generation: 0)
    patch.set(queues, "_next_claim", queues._next_number)


@transaction_mutation
def rule_54_ids_follow_the_clock(patch: Patch) -> None:
    """A new id is the present time, even if the last id is higher."""
    former = streams._assign
    patch.set(streams, "_assign", lambda state, wanted, now_ms: former(state._replace(last=ZERO_ID), wanted, now_ms))


@transaction_mutation
def rule_54_ended_stream_not_noted(patch: Patch) -> None:
    """The garbage collector deletes the state of a stream without noting its last id."""
    patch.set(GarbageCollector, "_record_ended_streams", lambda self, rows: None)


@transaction_mutation
def rule_54_unlisted_streams_forgotten(patch: Patch) -> None:
    """A shard keeps no upper bound for the streams that it no longer lists."""
    patch.set(stream_ends.StreamEnds, "_raise_floor", lambda self, owner, end, now_ms: None)


@transaction_mutation
def rule_54_namespaces_share_a_floor(patch: Patch) -> None:
    """A shard keeps one upper bound for the streams of all namespaces."""
    patch.set(stream_ends, "owner_of", lambda name: "")


@transaction_mutation
def rule_54_garbage_not_consulted(patch: Patch) -> None:
    """A new stream ignores an earlier one whose members are not collected yet."""
    patch.set(Registry, "anchors_of", lambda self, shard, name: [])


@transaction_mutation
def rule_54_trimming_not_recorded(patch: Patch) -> None:
    """A stream does not know up to which id it has been trimmed."""
    former = streams._remove_oldest
    patch.set(streams, "_remove_oldest", lambda stream, state, most: (state, former(stream, state, most)[1]))


@transaction_mutation
def rule_54_upper_bound_ignored(patch: Patch) -> None:
    """A follower continues although entries may have vanished with their stream."""
    patch.set(losses, "_was_caught_up_after", lambda view, entry_id: True)


@transaction_mutation
def rule_54_stream_ends_at_a_chosen_id(patch: Patch) -> None:
    """A shard notes the last id of a stream as its end, even if that id is earlier than the addition of its entry."""
    patch.set(StreamState, "end", property(lambda state: min(state.last, id_at(state.clock_ms + 1))))


@transaction_mutation
def rule_54_unknown_id_accepted(patch: Patch) -> None:
    """A follower resumes from an id that its stream has not had."""
    patch.set(followers, "loss_at_resumption", lambda page, after, was_entry: losses.loss_at_start(page, after))


@transaction_mutation
def rule_54_successor_hides_predecessors(patch: Patch) -> None:
    """A follower without a note continues in a stream that does not tell where its predecessors have ended."""
    patch.set(losses, "_hides_earlier_streams", lambda view: False)


@transaction_mutation
def rule_54_followed_stream_not_noted(patch: Patch) -> None:
    """The garbage collector deletes the state of a stream without noting it for its followers."""
    patch.set(FollowedStreams, "on_collected", lambda self, shard, name, ended: None)


@transaction_mutation
def rule_54_notes_outlast_another_primary(patch: Patch) -> None:
    """A primary trusts its notes for followers, although another primary has collected streams meanwhile."""
    patch.set(FollowedStreams, "_compare", lambda self, shard, record_version: None)


@transaction_mutation
def rule_54_trimmer_ignores_locks(patch: Patch) -> None:
    """Old entries are removed from a stream that a transaction has prepared."""
    patch.set(StreamTrimmer, "_is_locked", lambda self, shard, name: False)


@transaction_mutation
def rule_54_short_lived_collections_count_as_keys(patch: Patch) -> None:
    """Short-lived collections count when a node admits keys, so a burst of entries makes the node evict."""
    init = patch.set(
        Registry, "__init__", lambda self, entry_of, ledger, rules: init(self, entry_of, ledger, NO_EXEMPTIONS)
    )
