"""Define the mutations that break the safety rules of transactions (SAFETY 42 to 48)."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

from tests.mutations.registry import transaction_mutation
from tests.simulator.patch import Patch
from zkv.client.plans import Step
from zkv.client.scans.flush import Flush
from zkv.client.transactions import commit, reads, run_committer, view
from zkv.client.transactions.commit import Prepared, TransactionAttempt
from zkv.client.transactions.contention.key_queues import Ticket
from zkv.client.transactions.footprint import Footprint, Share
from zkv.client.transactions.run_committer import ID_BYTES, RunCommitter
from zkv.client.transactions.step_sender import Conflict, StepSender
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.keys import is_internal
from zkv.core.node.execution import room, staging
from zkv.core.node.execution.order import RequestOrder
from zkv.core.node.execution.parts import Parts
from zkv.core.node.execution.staging import Row, Staging
from zkv.core.node.locks.lock_queue import LockQueue
from zkv.core.node.memory import evictor
from zkv.core.node.memory.evictor import Evictor
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.memory.memory_limit import MemoryLimit
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving import executor, held
from zkv.core.node.serving.executor import Executor
from zkv.core.node.serving.fast_path.requests import FastRequests
from zkv.core.node.serving.handlers.ranges import RangeHandler
from zkv.core.node.storage.locks import Claim, Locks, OpenTransaction
from zkv.core.node.storage.store import Store
from zkv.core.node.transactions import decisions, resolver, step_executor
from zkv.core.node.transactions.decisions import Decisions
from zkv.core.node.transactions.resolve_routes import ResolveRoutes
from zkv.core.node.transactions.resolver import Resolver
from zkv.core.node.transactions.step_executor import StepExecutor
from zkv.core.node.transactions.step_writer import StepWriter, Writer
from zkv.core.protocol.messages import APPLY, WritesPart
from zkv.core.protocol.steps import COMMITTED, Op, StepResult, TransactionStep
from zkv.errors import ZkvError

_Sending = Generator[Step, Any, Any]


def _change_parts(patch: Patch, change: Callable[[WritesPart], WritesPart]) -> None:
    """Change the part in which each step is applied and replicated."""
    former = StepWriter._part_of
    patch.set(StepWriter, "_part_of", lambda *arguments: change(former(*arguments)))


def _skip_commit_waits(patch: Patch, skips: Callable[[StepExecutor], bool]) -> None:
    """Let the reply to a step wait for no commit if `skips` holds after its execution."""
    former = StepExecutor.execute

    def execute(self: StepExecutor, *arguments: Any) -> dict[Any, int]:
        waits = former(self, *arguments)
        return {} if skips(self) else waits

    patch.set(StepExecutor, "execute", execute)


def _validate_instead(patch: Patch, change: Callable[[TransactionStep], TransactionStep]) -> None:
    """Validate other reads than those that a step names."""
    former = StepExecutor._reads_are_current
    patch.set(StepExecutor, "_reads_are_current", lambda self, shard, step: former(self, shard, change(step)))


def _on_step_error(patch: Patch, react: Callable[[TransactionAttempt, ZkvError], None]) -> None:
    """Call `react` before the error of a step leaves its attempt."""
    former = StepSender._send_checked

    def send_checked(self: TransactionAttempt, *arguments: Any, **options: Any) -> _Sending:
        try:
            return (yield from former(self, *arguments, **options))
        except ZkvError as error:
            react(self, error)
            raise

    patch.set(StepSender, "_send_checked", send_checked)


@transaction_mutation
def rule_42_failed_write_skipped(patch: Patch) -> None:
    """A step skips an operation that fails, and applies the others."""
    patch.set(staging, "fails_step", lambda op, status: False)


@transaction_mutation
def rule_42_writes_not_staged(patch: Patch) -> None:
    """An operation does not see the earlier writes of its step."""
    former = Staging.evaluate

    def evaluate(self: Staging, step_op: Op) -> tuple[int, int, Any]:
        hidden = self._entries.pop(step_op.key, None)
        try:
            return former(self, step_op)
        finally:
            if hidden is not None:
                self._entries.setdefault(step_op.key, hidden)

    patch.set(Staging, "evaluate", evaluate)


@transaction_mutation
def rule_42_rows_in_separate_batches(patch: Patch) -> None:
    """The first entry of a step is sent in a batch of its own."""
    former = StepWriter.apply

    def apply(self: StepWriter, writer: Writer, shard: int, rows: Sequence[Row], *others: Any) -> Any:
        if len(rows) > 1:
            former(self, writer, shard, rows[:1])
            self.primary.flush()
            rows = rows[1:]
        return former(self, writer, shard, rows, *others)

    patch.set(StepWriter, "apply", apply)


@transaction_mutation
def rule_42_rows_numbered_like_operations(patch: Patch) -> None:
    """The entries of a step are numbered from 0, as if each were an operation of the request."""
    _change_parts(patch, lambda part: part._replace(indices=None))


@transaction_mutation
def rule_42_result_on_first_row(patch: Patch) -> None:
    """The first entry of a step carries its result, so that a retry finds none."""
    _change_parts(patch, lambda part: part._replace(results=part.results[::-1]) if part.results else part)


@transaction_mutation
def rule_42_step_acknowledged_early(patch: Patch) -> None:
    """The reply to a step does not wait for its commit."""
    _skip_commit_waits(patch, lambda steps: True)


@transaction_mutation
def rule_42_unchanged_step_acknowledged_early(patch: Patch) -> None:
    """The reply to a FINISH that changed nothing does not wait for the commit of earlier writes."""
    _skip_commit_waits(patch, lambda steps: not steps.primary._dirty)


@transaction_mutation
def rule_42_range_not_held(patch: Patch) -> None:
    """The reply to a range does not wait for the commit of its shard."""
    patch.set_within((RangeHandler, "execute"), Primary, "depend_on_shard", lambda self, waits, shard: None)


@transaction_mutation
def rule_42_unchanged_step_forgotten(patch: Patch) -> None:
    """An ATOMIC whose writes changed nothing leaves no result, so that its retry is executed."""
    patch.set(step_executor, "may_write", lambda ops: False)


@transaction_mutation
def rule_43_reads_not_validated(patch: Patch) -> None:
    """A step does not compare the versions of the keys that were read."""
    _validate_instead(patch, lambda step: step._replace(reads=()))


@transaction_mutation
def rule_43_missing_keys_not_validated(patch: Patch) -> None:
    """A step does not check that a missing key is still missing."""
    _validate_instead(patch, lambda step: step._replace(reads=[read for read in step.reads if read.version]))


@transaction_mutation
def rule_43_range_end_not_validated(patch: Patch) -> None:
    """The validation of a range misses a key after the last one that was read."""

    def shorten(step: TransactionStep) -> TransactionStep:
        return step._replace(ranges=[span._replace(length=span.length - 1) for span in step.ranges])

    _validate_instead(patch, shorten)


@transaction_mutation
def rule_43_reads_not_locked(patch: Patch) -> None:
    """A record or intent does not lock the keys that were read."""
    former = step_executor.locking_intent
    patch.set(step_executor, "locking_intent", lambda step, claim: former(step, claim)._replace(read_keys=[]))


@transaction_mutation
def rule_43_reads_ignore_write_locks(patch: Patch) -> None:
    """A PREPARE may read a key that another transaction has locked for writing."""
    patch.set(Claim, "conflicts_with", lambda self, other: self._writes_into(other))


@transaction_mutation
def rule_43_ranges_not_locked(patch: Patch) -> None:
    """A PREPARE may write into a range that another transaction has locked."""
    patch.set_within((Claim, "_writes_into"), Claim, "writes_between", lambda self, low, high: False)


@transaction_mutation
def rule_43_backfill_without_locks(patch: Patch) -> None:
    """A learner does not derive locks from the records and intents in a chunk."""

    def derive(self: Store, shard: int, key: Any, former: Any) -> None:
        if not is_internal(key):
            original(self, shard, key, former)

    original = patch.set_within((Store, "_set"), Store, "_derive", derive)


@transaction_mutation
def rule_43_locks_outlive_their_shard(patch: Patch) -> None:
    """A node keeps the locks of a shard whose copy it clears."""
    patch.set(Locks, "clear", lambda self, shard: None)


@transaction_mutation
def rule_43_readers_not_validated(patch: Patch) -> None:
    """A transaction without writes does not read its keys again."""
    patch.set(Footprint, "has_read", lambda self, versions: True)


@transaction_mutation
def rule_43_several_replies_not_validated(patch: Patch) -> None:
    """The reads of one call in one shard count as one moment, even if some of them were repeated."""
    patch.set(Call, "is_one_reply", property(lambda self: True))


@transaction_mutation
def rule_43_several_shards_not_validated(patch: Patch) -> None:
    """The reads in one reply count as one moment, even if they are of several shards."""
    patch.set(reads, "shows_one_moment", lambda call, shard_map, joint_epoch: call.is_one_reply)


@transaction_mutation
def rule_43_later_reads_not_validated(patch: Patch) -> None:
    """Of several reads of one key or collection, only the first is validated."""

    def add_read(self: Footprint, key: Any, version: int) -> None:
        original(self, key, self.reads.get(key, version))

    original = patch.set(Footprint, "add_read", add_read)


@transaction_mutation
def rule_43_missing_keys_read_again(patch: Patch) -> None:
    """A transaction without writes validates missing keys by reading them again."""

    def versions_of_existing_keys(call: Call) -> list[int]:
        versions, found, *_ = call.columns()
        return [version if exists else 0 for version, exists in zip(versions, found, strict=True)]

    patch.set(run_committer, "can_be_read_again", lambda footprint: not footprint.ranges)
    patch.set(commit, "_versions_of", versions_of_existing_keys)


@transaction_mutation
def rule_43_exceptions_not_validated(patch: Patch) -> None:
    """An exception of the function is raised without validating its reads."""
    patch.set(RunCommitter, "_validate_for", lambda *_: iter(()))


@transaction_mutation
def rule_43_rejections_not_validated(patch: Patch) -> None:
    """The error with which one shard rejects an operation is raised without validating the reads in the others."""
    patch.set(run_committer, "is_rejection_in_doubt", lambda *_: False)


@transaction_mutation
def rule_43_accepted_calls_not_binding(patch: Patch) -> None:
    """A commit drops a stream entry whose explicit id it refuses, although the function was given that id."""
    patch.set(view, "binding_write", lambda op, call, result: op)


@transaction_mutation
def rule_44_fast_path_ignores_locks(patch: Patch) -> None:
    """The fast path executes operations on locked keys."""
    patch.set(FastRequests, "_meets_lock", lambda *_: False)


@transaction_mutation
def rule_44_bulk_writes_ignore_locks(patch: Patch) -> None:
    """A batch of puts is executed in bulk when its wait for a lock ends."""

    def execute_each(self: Executor, *arguments: Any, meets_locks: bool) -> None:
        original(self, *arguments, meets_locks=True)  # operations that are executed one at a time still check locks

    patch.set_within((Executor, "execute"), Locks, "may_block", lambda self, shards, keys: False)
    original = patch.set(Executor, "_execute_each", execute_each)


@transaction_mutation
def rule_44_atomic_ignores_locks(patch: Patch) -> None:
    """An ATOMIC is executed when its wait for a lock ends."""
    former = StepExecutor._refuse_blocked

    def refuse_blocked(self: StepExecutor, request: ClientRequest, shard: int, key: bytes) -> None:
        if request.op != operations.ATOMIC:
            former(self, request, shard, key)

    patch.set(StepExecutor, "_refuse_blocked", refuse_blocked)


@transaction_mutation
def rule_44_inserts_ignore_ranges(patch: Patch) -> None:
    """A plain write may insert a key into a locked range."""
    patch.set(Claim, "covers", lambda self, key: key in self.reads or key in self.writes)


@transaction_mutation
def rule_44_locked_entries_reclaimed(patch: Patch) -> None:
    """The periodic reclaim deletes an expired entry that is locked."""
    patch.set(Expiration, "_park_blocked", lambda self, rows: rows)


@transaction_mutation
def rule_44_locked_entries_expire_on_access(patch: Patch) -> None:
    """An operation deletes an expired entry that is locked."""
    patch.set_within((Expiration, "expire_on_access"), Expiration, "_is_pinned", lambda self, shard, key: False)


@transaction_mutation
def rule_44_expired_entries_read(patch: Patch) -> None:
    """An operation reads an expired entry that a lock has kept."""
    patch.set(executor, "_has_expired", lambda expires_ms, cluster_ms: False)


@transaction_mutation
def rule_44_locked_entries_evicted(patch: Patch) -> None:
    """Eviction takes entries that are locked."""
    patch.set(Locks, "prevents_eviction", lambda self, shard, key: False)


@transaction_mutation
def rule_44_records_evicted(patch: Patch) -> None:
    """Eviction takes records and intents."""
    patch.set_within((Evictor, "_is_evictable"), evictor, "is_internal", lambda key: False)


@transaction_mutation
def rule_44_waiting_write_overtaken(patch: Patch) -> None:
    """A write keeps waiting for a lock while a later request of its client is executed."""
    patch.set(RequestOrder, "end_earlier_waits", lambda *_: False)


@transaction_mutation
def rule_44_fast_path_overtakes_waiting_write(patch: Patch) -> None:
    """The fast path serves a client whose earlier write waits for a lock in another shard."""
    patch.set(LockQueue, "concerns", lambda *_: False)
    patch.set(RequestOrder, "holds_any", lambda *_: False)


@transaction_mutation
def rule_44_waiting_locks_overtaken(patch: Patch) -> None:
    """A waiting LOCK has no precedence over later steps, and can starve."""
    patch.set(LockQueue, "has_precedence", lambda *_: False)


@transaction_mutation
def rule_45_reads_ignore_prepared_writes(patch: Patch) -> None:
    """A read returns the value that a prepared write will replace."""
    original = patch.set(Locks, "blocks", None)

    def blocks(self: Locks, shard: int, key: str | bytes, *, writes: bool) -> bool:
        if not writes:
            return False
        return bool(original(self, shard, key, writes=True))

    patch.set(Locks, "blocks", blocks)


@transaction_mutation
def rule_45_backups_ignore_prepared_writes(patch: Patch) -> None:
    """A backup serves a key that has a prepared write."""
    patch.set_within((ReadLeases, "read"), Locks, "blocks", lambda self, shard, key, writes: False)


@transaction_mutation
def rule_45_ranges_ignore_prepared_writes(patch: Patch) -> None:
    """A range is read although a write into it is prepared."""
    patch.set(Locks, "blocks_range", lambda self, shard, low, high: False)


@transaction_mutation
def rule_45_scans_do_not_wait(patch: Patch) -> None:
    """A scan does not wait for prepared writes under its prefix."""
    patch.set(Claim, "writes_under", lambda self, prefix: False)


@transaction_mutation
def rule_45_scans_executed_after_their_wait(patch: Patch) -> None:
    """A scan is executed when its wait ends, although the prepared writes remain."""
    patch.set(held, "must_be_refused", lambda blocker: False)


@transaction_mutation
def flush_spares_a_listed_key(patch: Patch) -> None:
    """A flush does not delete the first key of a page."""
    former = Flush._to_delete
    patch.set(Flush, "_to_delete", lambda *arguments: former(*arguments)[1:])


@transaction_mutation
def flush_skips_shards_after_a_failover(patch: Patch) -> None:
    """A flush does not begin a shard again whose new primary does not know its scan."""
    former = Flush.next_batches

    def next_batches(self: Flush, client: Any) -> _Sending:
        begun = {shard for shard, cursor in (self.position or {}).items() if cursor}
        batches = yield from former(self, client)
        if self.position:
            self.position = {shard: cursor for shard, cursor in self.position.items() if cursor or shard not in begun}
        return batches

    patch.set(Flush, "next_batches", next_batches)


@transaction_mutation
def rule_46_participants_prepared_with_the_home(patch: Patch) -> None:
    """The client prepares the participants without waiting for the record."""

    def prepare_all(self: TransactionAttempt, home: int, share: Share, others: Mapping[int, Share]) -> _Sending:
        prepared = yield from self._send_checked(operations.PREPARE, {home: share, **others}, participants=[*others])
        self._version = prepared[0].version
        return prepared + (yield from self._send_checked(operations.PREPARE, others))

    patch.set(TransactionAttempt, "_prepare_small", prepare_all)


@transaction_mutation
def rule_46_deleted_record_returns(patch: Patch) -> None:
    """A step creates a record again that has been deleted."""
    former = StepExecutor._check_record

    def check_record(
        self: StepExecutor,
        shard: int,
        key: bytes,
        step: TransactionStep,
        own: OpenTransaction | None,
        *,
        is_atomic: bool,
    ) -> None:
        if own is None:
            step = step._replace(version=0)
        former(self, shard, key, step, own, is_atomic=is_atomic)

    patch.set(StepExecutor, "_check_record", check_record)


@transaction_mutation
def rule_46_commit_ignores_version(patch: Patch) -> None:
    """COMMIT does not compare the version of the record."""
    former = Decisions._commit

    def commit_any(self: Decisions, writer: Writer, shard: int, key: bytes, own: OpenTransaction | None, _: int) -> Any:
        return former(self, writer, shard, key, own, 0 if own is None else own.version)

    patch.set(Decisions, "_commit", commit_any)


@transaction_mutation
def rule_46_committed_record_aborted(patch: Patch) -> None:
    """ABORT deletes a committed record."""
    patch.set(decisions, "may_discard", lambda own: True)


def _discard_on_abort(patch: Patch) -> None:
    """Let a participant discard a prepared intent when a client sends ABORT."""
    patch.set(Decisions, "_abort", Decisions.discard)


@transaction_mutation
def rule_46_abort_discards_prepared_intent(patch: Patch) -> None:
    """A participant obeys ABORT, and the client sends it after an exception that follows its COMMIT."""
    _discard_on_abort(patch)
    former = StepSender._send_checked

    def send_checked(self: TransactionAttempt, *arguments: Any, **options: Any) -> _Sending:
        replies = yield from former(self, *arguments, **options)
        self._may_have_committed = False
        return replies

    patch.set(StepSender, "_send_checked", send_checked)


@transaction_mutation
def rule_46_open_record_finished(patch: Patch) -> None:
    """FINISH applies a record that is not committed."""
    patch.set(decisions, "may_finish", lambda own, shard: True)


@transaction_mutation
def rule_46_home_deletes_record_early(patch: Patch) -> None:
    """The home deletes an old committed record without waiting for its participants."""
    former = Resolver._resolve_record

    def resolve_record(self: Resolver, shard: int, key: bytes, record: OpenTransaction, relays: Any) -> None:
        if record.intent.state == COMMITTED:
            self.decisions.delete_records(shard, [key])
        else:
            former(self, shard, key, record, relays)

    patch.set(Resolver, "_resolve_record", resolve_record)


@transaction_mutation
def rule_42_unknown_version_is_zero(patch: Patch) -> None:
    """A committed write reports the version 0 if its participant has not told its version."""
    version_of = StepResult.version_of
    patch.set(StepResult, "version_of", lambda self, reported, prepared_version: version_of(self, reported, 0))


@transaction_mutation
def rule_46_client_deletes_record_early(patch: Patch) -> None:
    """A client's FINISH deletes the record although a participant has not finished."""
    former = TransactionAttempt._finish

    def finish(self: TransactionAttempt, others: Mapping[int, Share], needs_versions: bool) -> _Sending:
        finished = yield from former(self, others, needs_versions)
        if len(finished) < len(others):
            yield from self._clean_up(operations.FINISH, [self._home or 0])
        return finished

    patch.set(TransactionAttempt, "_finish", finish)
    patch.set(decisions, "may_finish", lambda own, shard: True)


@transaction_mutation
def rule_46_intents_time_out(patch: Patch) -> None:
    """A participant discards an old intent without asking the home."""
    patch.set(Resolver, "_ask_home", Resolver._resolve_record)


@transaction_mutation
def rule_46_open_record_reported_as_committed(patch: Patch) -> None:
    """The home tells a participant to apply a transaction that is only prepared."""
    patch.set(resolver, "has_outcome", lambda record: True)


@transaction_mutation
def rule_47_uncommitted_outcome_announced(patch: Patch) -> None:
    """The home tells the participants to apply before its backups have the committed record."""
    patch.set(Resolver, "_may_announce", lambda self, shard, key: True)
    patch.set(Resolver, "_is_ready", lambda self, shard, key: True)


@transaction_mutation
def rule_47_uncommitted_outcome_answered(patch: Patch) -> None:
    """The home answers a query before its backups have the committed record."""
    patch.set(Resolver, "_may_answer", lambda self, shard, key, record: resolver.has_outcome(record))


@transaction_mutation
def rule_47_uncommitted_abort_answered(patch: Patch) -> None:
    """The home reports a record as missing before its backups have deleted it."""
    former = Resolver._may_answer
    patch.set(
        Resolver, "_may_answer", lambda self, shard, key, record: record is None or former(self, shard, key, record)
    )


@transaction_mutation
def rule_47_outcomes_not_relayed(patch: Patch) -> None:
    """A node sends the outcome of a transaction only directly, even to a node that it cannot reach."""
    patch.set(ResolveRoutes, "next_relays", lambda _: [])


@transaction_mutation
def rule_47_aborted_while_waiting_for_room(patch: Patch) -> None:
    """A home takes a transaction for abandoned while its client repeats a step at a full node."""
    patch.set(Resolver, "keep_alive", lambda *_: None)


@transaction_mutation
def rule_47_step_waits_for_its_own_locks(patch: Patch) -> None:
    """A step waits for the eviction of entries that its own transaction has locked."""
    patch.set(MemoryLimit, "_waits_for_locks", lambda *_: False)
    patch.set(room, "_locked_by", lambda *_: set())


@transaction_mutation
def rule_47_uncommitted_finish_reported(patch: Patch) -> None:
    """A participant reports that it has finished before its backups have."""
    patch.set(Resolver, "_may_confirm", lambda self, verb, shard, key: verb == APPLY)


@transaction_mutation
def rule_47_resolved_without_leases(patch: Patch) -> None:
    """A primary without leases reports at once that a record or intent is missing."""
    patch.set(Resolver, "_is_confirmed", lambda self, shard, at_ms: True)


@transaction_mutation
def rule_47_idle_nodes_do_not_resolve(patch: Patch) -> None:
    """An abandoned transaction does not end idle mode, in which nodes have no leases."""
    former = Resolver.__init__
    patch.set(Resolver, "__init__", lambda self, steps, on_activity: former(self, steps, lambda: None))


@transaction_mutation
def rule_48_unknown_outcome_aborted(patch: Patch) -> None:
    """The client aborts a transaction whose COMMIT has an unknown outcome, on nodes that obey it."""
    _discard_on_abort(patch)
    _on_step_error(patch, lambda attempt, error: setattr(attempt, "_may_have_committed", False))


@transaction_mutation
def rule_48_interrupted_commit_aborted(patch: Patch) -> None:
    """The client aborts a transaction when an exception interrupts its COMMIT, on nodes that obey it."""
    _discard_on_abort(patch)
    former = StepSender._send

    def send(self: TransactionAttempt, *arguments: Any) -> _Sending:
        self._may_have_committed = False
        return former(self, *arguments)

    patch.set(StepSender, "_send", send)


@transaction_mutation
def rule_48_unknown_outcome_reported_as_failure(patch: Patch) -> None:
    """The client reports that an ATOMIC without a reply was not done."""
    former = StepSender._send_checked

    def send_checked(self: TransactionAttempt, op: int, shares: Mapping[int, Share], **options: Any) -> _Sending:
        if op == operations.ATOMIC:
            options["decides"] = False
        return former(self, op, shares, **options)

    patch.set(StepSender, "_send_checked", send_checked)


@transaction_mutation
def rule_48_unknown_outcome_repeated(patch: Patch) -> None:
    """The client runs the function again after a step with an unknown outcome."""

    def repeat_if_unknown(attempt: TransactionAttempt, error: ZkvError) -> None:
        if error.outcome_unknown:
            raise Conflict from None

    _on_step_error(patch, repeat_if_unknown)


@transaction_mutation
def rule_48_undecided_transaction_named(patch: Patch) -> None:
    """The client's next PREPARE has a participant finish a transaction whose COMMIT was only sent."""
    former = TransactionAttempt.decide

    def decide(self: TransactionAttempt, prepared: Prepared, **options: Any) -> _Sending:
        self._decided.add(self.transaction, prepared.others)
        return former(self, prepared, **options)

    patch.set(TransactionAttempt, "decide", decide)


@transaction_mutation
def rule_48_attempts_share_an_id(patch: Patch) -> None:
    """All attempts of a transaction have the same id."""
    patch.set(RunCommitter, "_new_id", lambda self: bytes(ID_BYTES))


@transaction_mutation
def rule_58_places_forgotten(patch: Patch) -> None:
    """A request whose wait has ended starts again at the end of the queue."""
    patch.set(LockQueue, "_keep_for_retry", lambda self, place, *_: self._remove(place))


@transaction_mutation
def rule_58_aborted_lock_granted(patch: Patch) -> None:
    """A LOCK keeps waiting after its transaction was aborted, and then locks the keys for nobody."""
    patch.set(LockQueue, "_end_lock_steps", lambda *_: None)


@transaction_mutation
def rule_58_callers_take_no_turns(patch: Patch) -> None:
    """The transactions of one client do not wait for each other, so they all conflict."""
    patch.set(Ticket, "try_take", lambda *_: True)


@transaction_mutation
def rule_42_parts_outlive_their_keys(patch: Patch) -> None:
    """A primary applies the parts of a step although a key has changed since it evaluated them."""
    patch.set(Parts, "is_current", lambda *_: True)
