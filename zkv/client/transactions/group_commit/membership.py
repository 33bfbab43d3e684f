"""Commit one run of a transaction as the member of a group, if that is possible and useful (SAFETY 68).

Invariant: the only error that a member takes from its group is an unknown outcome. If it may have caused any other
error, it commits alone, and so gets only an error of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import Final

from zkv.client.plans import Detach, Procedure
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.contention.contender import Contender
from zkv.client.transactions.contention.key_queues import LAPSE_MS
from zkv.client.transactions.contention.parking import Flag
from zkv.client.transactions.contention.shared import SharedState
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.group_commit.committer import GroupCommitter
from zkv.client.transactions.group_commit.groups import Member, Rerun, fits_group, written_keys
from zkv.client.transactions.group_commit.pending_reads import PendingReads, is_predictable
from zkv.client.transactions.lockless_reads import only_read
from zkv.core.client.results import OpResult
from zkv.core.protocol.steps import Op
from zkv.errors import ClosedError, TimedOut

MIN_LEFT_MS: Final = 180.0
"""A transaction with less time commits alone. Any other gives its group half of its time to prepare."""
PREPARE_ROUND_TRIPS: Final = 4
"""Each of the two rounds of PREPARE goes to primaries and from there to their backups."""


class Membership:
    """The attempt of one run to commit with a group."""

    def __init__(
        self, shared: SharedState, contender: Contender, attempt: TransactionAttempt, new_id: Callable[[], bytes]
    ) -> None:
        self._shared = shared
        self._contender = contender
        self._attempt = attempt
        self._new_id = new_id

    def commit(
        self, footprint: Footprint, ops: Sequence[Op], pending: PendingReads, left_s: Callable[[], float]
    ) -> Procedure[list[OpResult] | None]:
        """Validate the reads of a run, execute `ops`, and return their results. Raises `Rerun`.

        Return None if the run must commit alone. Its footprint then has all its reads.
        """
        self._attempt.check_process()
        for _ in range(2):  # if the present groups cannot take it, it may open the next one
            pending.settle()  # reads from groups that have ended become ordinary reads
            member = None
            if ops or pending.reads:
                member = self._new_member(footprint, ops, 1000 * left_s())
            if member is not None:
                replies = yield from self._commit_as(member, pending)
                if replies is not None:
                    return replies
            # It has not joined, so it waits for the groups whose writes it has read or would conflict with.
            groups = [read.writes.group for read in pending.reads]
            if ops and self._contender.ticket.has_turn and not self._attempt.has_locks:
                groups += self._shared.groups.conflicting(footprint.keys, written_keys(ops))
            if not groups:
                break
            yield from self._contender.await_groups(groups)
        pending.settle()
        if pending.reads:  # it depends on writes that are still not committed
            raise Rerun
        return None

    def _new_member(self, footprint: Footprint, ops: Sequence[Op], left_ms: float) -> Member | None:
        """Return the run as a member for a group, or None if it cannot be one."""
        shared = self._shared
        contender = self._contender
        if not contender.may_join or not fits_group(footprint):
            return None
        if footprint.ranges:
            return None  # a group validates only the versions of keys
        if footprint.is_stale:
            return None  # it cannot commit at all
        if left_ms < MIN_LEFT_MS or any(map(shared.is_silent, footprint.shares(contender.shards))):
            return None
        trips_ms = PREPARE_ROUND_TRIPS * shared.round_trip_bound_ms() + shared.allowance_ms()
        prepare_ms = min(left_ms / 2, LAPSE_MS + trips_ms)
        now_ms = shared.clock()
        return Member(footprint, ops, now_ms + prepare_ms, now_ms + left_ms, Flag(shared.clock))

    def _is_worth_a_group(self, member: Member) -> bool:
        """Return whether others wait for the run's keys, and could join if they read what it has read."""
        return (
            self._contender.is_awaited
            and not only_read(member.ops)
            and all(is_predictable(op) for op in member.ops if op.key in member.reads)
        )

    def _commit_as(self, member: Member, pending: PendingReads) -> Procedure[list[OpResult] | None]:
        """Join a group, and return the results of the member's operations, or None if no group can take it."""
        shared = self._shared
        groups = self._shared.groups
        attempt = self._attempt
        try:
            may_open = self._is_worth_a_group(member)
            new = groups.join(member, pending.reads, may_open=may_open, has_locks=attempt.has_locks)
            if new:  # it has opened a group; if it has joined one, only `member.group` is set
                committer = GroupCommitter(new, shared, attempt, self._new_id)
                contender = self._contender
                has_started = yield Detach(committer.run(contender.shards, is_joint=contender.joint_epoch != 0))
                if not has_started:
                    self._contender.may_join = False
                    groups.leave(member)
            group = member.group
            if group is None:
                return None
            self._contender.ticket.release()  # the next caller in line may now run, and join this group
            if not shared.queues.any_busy(list(group.writes)):  # nobody is about to join
                group.sealed.set()
            yield from member.ended.wait(lambda: member.overdue_ms)
            # It is bound, so the group may be committing its writes, and it must await the outcome.
            if member.replies is None and not groups.leave(member):
                yield from member.ended.wait(lambda: member.deadline_ms)
        except ClosedError as error:
            error.outcome_unknown = not groups.leave(member) and not only_read(member.ops)
            raise
        except BaseException:
            groups.leave(member)
            raise
        return self._outcome_of(member)

    def _outcome_of(self, member: Member) -> list[OpResult]:
        """Return the member's results. Raises `Rerun` unless its writes may have been committed (SAFETY 48)."""
        if member.replies is not None:
            return member.replies
        if member.is_bound and not only_read(member.ops):
            text = "no reply came in time to the commit of the transaction: see `zkv status`, or raise timeout_s"
            # The members share the error, so each raises a copy.
            raise copy(member.error) or TimedOut(text, outcome_unknown=True)
        if member.error is not None:  # it may have caused the error, so it must now commit alone
            self._contender.may_join = False
        raise Rerun
