"""Commit a group in a thread or task of its own, which no member's deadline or interruption can stop (SAFETY 68)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from zkv.client.plans import Procedure
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.contention.contender import cleanup_timeout_s
from zkv.client.transactions.contention.shared import SharedState
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.group_commit.groups import CommitGroup
from zkv.client.transactions.step_sender import Conflict
from zkv.core import operations
from zkv.core.client.results import OpResult
from zkv.errors import ZkvError

IDLE_MS: Final = 15.0
"""A group is sealed when it has been idle for this long."""
GATHER_MS: Final = 60.0
"""The longest time for which a group is open."""
GATHER_ROUND_TRIPS: Final = 8
"""A member may have to read before it joins, so `IDLE_MS` grows by one round trip, and `GATHER_MS` by this many."""


class GroupCommitter:
    """The commit of one group."""

    def __init__(
        self, group: CommitGroup, shared: SharedState, attempt: TransactionAttempt, new_id: Callable[[], bytes]
    ) -> None:
        """It takes over the id and the locks of `attempt`, which belongs to the first member."""
        self.group = group
        self._shared = shared
        self._new_id = new_id
        self._is_deciding = False
        self._attempt = attempt.hand_over(self._left_s, self._cleanup_s)

    def run(self, shards: int, *, is_joint: bool) -> Procedure[None]:
        """Wait until the group is sealed, commit it, and give each member its outcome."""
        group = self.group
        try:
            try:
                yield from group.sealed.wait(self._seal_ms)  # until a caller seals it, or its time is up
                self._shared.groups.seal(group)
                replies = yield from self._commit(shards, is_joint=is_joint)
                self._deliver(replies)
            except Conflict:
                self._fail(None)
            except ZkvError as error:
                self._fail(error)
            yield from self._attempt.abort()  # before the members try again
        finally:
            self._shared.groups.end(group)

    def _seal_ms(self) -> float:
        """Return the time at which the group is sealed. Most of its time must be left for its PREPAREs."""
        group = self.group
        trip_ms = self._shared.round_trip_bound_ms()
        gather_ms = min(GATHER_MS + GATHER_ROUND_TRIPS * trip_ms, (group.prepare_by_ms - group.opened_ms) / 4)
        return min(group.idle_from_ms + IDLE_MS + trip_ms, group.opened_ms + gather_ms)

    def _commit(self, shards: int, *, is_joint: bool) -> Procedure[dict[int, OpResult]]:
        """Commit in two phases even in one shard, so that the keys are locked before the members are bound."""
        group = self.group
        attempt = self._attempt
        whole = Footprint()
        for member in group.members:
            whole.ops += member.ops
            if member.footprint.needs_versions:
                whole.needs_versions = True
            for key, version in member.reads.items():
                whole.add_read(key, version)
        if whole.is_stale or group.is_abandoned:  # members have read different versions of a key, or one has left
            raise Conflict
        attempt.is_move = all(member.footprint.is_move() for member in group.members)  # a refused one commits alone
        shares = whole.shares(shards)
        yield from attempt.drop_lost_locks(self._new_id)
        try:
            # The home's keys are free first, and most members depend on its node anyway.
            home = max(shares, key=lambda shard: len(shares[shard].ops))
            prepared = yield from attempt.prepare(shares, home, is_joint=is_joint)
        except Conflict:
            for shard in shares.keys() & attempt.contended:
                self._shared.hot_keys.add(shares[shard].keys)
            raise
        self._is_deciding = self._shared.groups.bind(group)  # False if a member has left
        if not self._is_deciding:
            raise Conflict
        needs_versions = whole.needs_versions or group.has_outside_readers
        return (yield from attempt.decide(prepared, writes=True, needs_versions=needs_versions))

    def _deliver(self, replies: Mapping[int, OpResult]) -> None:
        """Give each member the replies to its operations, and record the version that each written key now has."""
        first = 0
        versions = {}
        for member in self.group.members:
            member.replies = [replies[place] for place in range(first, first + len(member.ops))]
            first += len(member.ops)
            for op, reply in zip(member.ops, member.replies, strict=True):
                versions[op.key] = 0 if op.op == operations.DELETE else reply.version
        for key, writes in self.group.writes.items():
            writes.version = versions[key]

    def _fail(self, error: ZkvError | None) -> None:
        """Give an error to the member whose operation has caused it, or else to all."""
        first = 0
        # For a conflict, `error` is None, and the members simply run again.
        place = self._attempt.rejected_place
        for member in self.group.members:
            if place is None or first <= place < first + len(member.ops):
                member.error = error
            first += len(member.ops)
            if error is None or not error.outcome_unknown:  # the group has certainly not committed
                member.is_bound = False

    def _left_s(self) -> float:
        """Return the timeout of the next step. Raises `Conflict` if it must not be sent."""
        group = self.group
        until_ms = max(member.deadline_ms for member in group.members) if self._is_deciding else group.prepare_by_ms
        left_ms = until_ms - self._shared.clock()
        if left_ms <= 0 or group.is_abandoned:
            raise Conflict
        return left_ms / 1000

    def _cleanup_s(self) -> float:
        """Return the timeout of an ABORT or FINISH, for which all members wait."""
        return cleanup_timeout_s(self._shared, self.group.prepare_by_ms)
