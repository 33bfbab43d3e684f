"""Run the attempts of a transaction until one commits or the deadline passes (SAFETY 43, 48, 58).

The first run of a function shows which keys it uses. If it writes, it then waits for its turn among the callers of its
connection (`zkv.client.contention`), and runs again if one of those has changed what it has read.

An attempt is optimistic: it takes no lock until it commits. There are two exceptions, in which it first waits for locks
at the nodes. It locks the keys that other processes are known to be changing. After `OPTIMISTIC_ATTEMPTS` failed
commits it locks all that the previous attempt has used, so that a large transaction does not starve among small ones.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Generator, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.client.contention.key_queues import COMMITTING
from zkv.client.namespaces import stored_key
from zkv.client.plans import Committer, FetchMap, Many, One, Pause, Step
from zkv.client.results import StoredKey
from zkv.client.transactions.commit import Conflict, StillLocked, TransactionAttempt
from zkv.client.transactions.footprint import Footprint, Share
from zkv.client.translate import call_error, live_version
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.key_names import name_of
from zkv.core.protocol.steps import Op
from zkv.core.shardmap import ShardMap, shards_of
from zkv.errors import ClosedError, ConditionFailed, TimedOut, Unavailable

OPTIMISTIC_ATTEMPTS: Final = 2
FIRST_BACKOFF_MS: Final = 1.0
MAX_BACKOFF_MS: Final = 32.0
"""After a conflict, the client sleeps for a random time up to the backoff, which doubles between these bounds."""
RESERVE_MS: Final = 200.0
RESERVE_TURNS: Final = 3
"""A transaction stops waiting when it has this time left, or that of so many turns, but not before half of its time."""
_BUSY: Final = "other callers kept its keys busy"
ID_BYTES: Final = 16
_SYSTEM_RANDOM: Final = random.SystemRandom()
"""Ids must differ between processes even if they seed the `random` module alike."""

Body = Callable[[Footprint, TransactionAttempt], Generator[Step, Any, Any]]
"""A procedure that fills the footprint of an attempt, and returns the transaction's result."""


class Committed(NamedTuple):
    """The outcome of a transaction that has committed."""

    result: Any
    """What its body has returned."""
    replies: list[OpResult]
    """The result of each operation in its footprint. A write may have the version 0 (`Footprint.needs_versions`)."""
    map: ShardMap


def _describe_transaction() -> tuple[str, str]:
    return "the transaction did not commit", "make it shorter"


class Coordinator:
    """Runs one transaction. Its time begins when it is created."""

    def __init__(
        self, client: Committer, limit_ms: float, rng: random.Random = _SYSTEM_RANDOM, *, waits: bool = True
    ) -> None:
        """Unless it `waits`, the transaction raises TimedOut as soon as it meets another one or a silent node."""
        self._client, self._shared = client, client._shared_state()
        self.manager = client.manager
        self._limit_ms, self._clock, self._rng, self._waits = limit_ms, self._shared.clock, rng, waits
        self._deadline_ms = self._clock() + limit_ms
        self.ticket = self._shared.queues.new_ticket()
        self.describe: Callable[[], tuple[str, str]] = _describe_transaction
        """Returns what has failed and a remedy, for the message of a TimedOut."""
        self.conflicts = 0
        """The runs and commits that another write has made useless."""
        self._failed_commits = 0
        self._declared = Footprint()

    def declare(self, keys: Iterable[StoredKey]) -> None:
        """Expect the body to read and write these stored keys, so that even its first run waits for its turn."""
        self._declared.ops = [Op(operations.DELETE, key) for key in keys]
        self._declared.requests = 1

    def left_s(self) -> float:
        """Return the timeout for the next request, and renew the turn. Raise TimedOut if the deadline has passed."""
        left_ms = min(self._deadline_ms - self._clock(), self._limit_ms)
        if left_ms <= 0:
            raise self._timed_out(f"{self.conflicts} conflicts with other writes")
        self.ticket.renew()
        return left_ms / 1000

    def _timed_out(self, cause: str) -> TimedOut:
        failure, remedy = self.describe()
        text = f"{failure} within {self._limit_ms / 1000:g} s ({cause}): raise timeout_s, or {remedy}"
        return TimedOut(text, outcome_unknown=False)

    def run(self, body: Body) -> Generator[Step, Any, Committed]:
        """Run `body` and commit its footprint. After a conflict, run it again only if it has read something."""
        try:
            shard_map: ShardMap = yield FetchMap(self.left_s())
            result, replies = yield from self._run_attempts(body, len(shard_map.shards))
            return Committed(result, [replies[place] for place in range(len(replies))], shard_map)
        finally:
            self.ticket.release()

    def _run_attempts(self, body: Body, shards: int) -> Generator[Step, Any, tuple[Any, dict[int, OpResult]]]:
        footprint, result, must_run = self._declared, None, True
        while True:
            attempt = TransactionAttempt(
                self._new_id(), self.manager, self._shared.decided, self.left_s, self._clock, waits=self._waits
            )
            had_turn = True
            try:
                if footprint.ops or self.conflicts:
                    yield from self._take_turn_for(footprint, shards)
                    yield from self._lock_first(footprint, attempt, shards)
                had_turn = self.ticket.has_turn
                if must_run:
                    footprint = Footprint()
                    result = yield from self._run_body(body, footprint, attempt, shards)
                    must_run = footprint.requests > 0
                    if footprint.ops and not attempt.has_locks:
                        attempt.check_process()
                        if not must_run:
                            continue  # all its keys are known now
                        if (yield from self._take_turn_for(footprint, shards)):
                            self.conflicts += 1
                            continue
                return result, (yield from self._commit(footprint, footprint.ops, attempt, shards))
            except Conflict as conflict:
                if attempt.contended and had_turn and footprint.writes:  # so the other one is in another process
                    self._remember_hot_keys(footprint.by_shard(shards, footprint.ops), attempt)
                yield from self._abort(attempt)
                if not self._waits or isinstance(conflict, StillLocked):
                    raise self._timed_out(_BUSY) from None
            except Exception:
                yield from self._abort(attempt)
                raise
            except BaseException:  # includes GeneratorExit, which means that the caller was interrupted
                if attempt.has_locks:
                    self._client._clean_up(attempt.abort())
                raise
            backoff_ms = min(FIRST_BACKOFF_MS * 2 ** min(self._failed_commits, 16), MAX_BACKOFF_MS)
            self.conflicts += 1
            self._failed_commits += 1
            yield Pause(min(self._rng.uniform(0, backoff_ms) / 1000, self.left_s()))

    def _new_id(self) -> bytes:
        return self._rng.randbytes(ID_BYTES)

    def _abort(self, attempt: TransactionAttempt) -> Generator[Step, Any, None]:
        if self._waits:
            yield from attempt.abort()
        elif attempt.has_locks:
            self._client._clean_up(attempt.abort())

    # --- waiting ------------------------------------------------------------------------------------------------------

    def take_turn(self, reads: Collection[Hashable], writes: Collection[Hashable]) -> Generator[Step, Any, bool]:
        """Wait until the other callers of the connection are done with these stored keys. Return whether it waited.

        Raises TimedOut while there is still time for a commit. Under overload, each turn would otherwise go to a caller
        that is about to time out, and none would commit.
        """
        if self.ticket.try_take(reads, writes):
            return False
        if not (self._waits and (yield from self.ticket.wait(self._last_start_ms))):
            raise self._timed_out(_BUSY)
        return True

    def _last_start_ms(self, turn_ms: float = 0.0) -> float:
        """Return the time at which the transaction stops waiting, given how long a turn takes."""
        return self._deadline_ms - min(self._limit_ms / 2, max(RESERVE_MS, RESERVE_TURNS * turn_ms))

    def _take_turn_for(self, footprint: Footprint, shards: int) -> Generator[Step, Any, bool]:
        """Take the turn that a footprint needs. Return whether another caller has probably made its reads stale."""
        if not footprint.ops:
            return False
        keys = [*footprint.reads, *(step_op.key for step_op in footprint.ops)]
        spans_shards = len(set(shards_of([*keys, *(span.low for span in footprint.ranges)], shards))) > 1
        writes = [step_op.key for step_op in footprint.ops if step_op.op in operations.WRITES]
        # Without reads, a single step cannot conflict, and those of many callers share a request.
        reads: list[Hashable] = [*keys] if writes and (spans_shards or footprint.requests) else []
        if not (reads or spans_shards):
            return False
        if self.ticket.try_take(reads := reads + [COMMITTING] * spans_shards, writes):
            return False
        is_stale = not self.ticket.queued_for.keys().isdisjoint(footprint.reads)
        yield from self.take_turn(reads, writes)
        return is_stale

    def _lock_first(self, footprint: Footprint, attempt: TransactionAttempt, shards: int) -> Generator[Step, Any, None]:
        """Lock the shares of a footprint in which an optimistic attempt would probably fail."""
        locks_all = self._failed_commits >= OPTIMISTIC_ATTEMPTS
        if not (locks_all or (self._shared.hot_keys and self.ticket.has_turn and footprint.writes)):
            return
        shares = footprint.by_shard(shards, footprint.ops)
        if not locks_all:
            shares = self._hot_shares(shares)
        if shares and not self._waits:
            raise self._timed_out(_BUSY)
        yield from attempt.lock(shares, self._last_start_ms())
        self._remember_hot_keys(shares, attempt)

    def _hot_shares(self, shares: Mapping[int, Share]) -> dict[int, Share]:
        return {shard: share for shard, share in shares.items() if self._shared.hot_keys.any_of(share.keys)}

    def _remember_hot_keys(self, shares: Mapping[int, Share], attempt: TransactionAttempt) -> None:
        for shard in shares.keys() & attempt.contended:
            self._shared.hot_keys.add(shares[shard].keys)

    # --- running and committing ---------------------------------------------------------------------------------------

    def _run_body(
        self, body: Body, footprint: Footprint, attempt: TransactionAttempt, shards: int
    ) -> Generator[Step, Any, Any]:
        """Run `body`. If it raises, make sure that it has not merely seen a state that never existed."""
        try:
            return (yield from body(footprint, attempt))
        except (Conflict, ClosedError, TimedOut, Unavailable):
            raise
        except Exception:
            yield from self._commit(footprint, (), attempt, shards)
            raise

    def _commit(
        self, footprint: Footprint, ops: Sequence[Op], attempt: TransactionAttempt, shards: int
    ) -> Generator[Step, Any, dict[int, OpResult]]:
        """Validate the reads of a footprint and execute `ops`. Raises `Conflict`."""
        if footprint.is_stale:
            raise Conflict
        if ops or (footprint.requests > 1 and (footprint.ranges or 0 in footprint.reads.values())):
            shares, writes = footprint.by_shard(shards, ops), bool(ops) and footprint.writes
            # If a hot key is at the home, a conflict on it leaves nothing to abort.
            home = next(iter(self._hot_shares(shares)), None) if self._shared.hot_keys else None
            return (
                yield from attempt.commit(shares, writes=writes, needs_versions=footprint.needs_versions, home=home)
            )
        if footprint.requests > 1 and (yield self._read_versions(footprint)) != list(footprint.reads.values()):
            raise Conflict
        yield from attempt.abort()
        return {}

    def _read_versions(self, footprint: Footprint) -> Many[list[int]]:
        def finish(call: Call, _: ShardMap) -> list[int]:
            if call.failures:
                raise call_error(call, self.manager)
            return list(call.columns()[0])

        return Many(operations.EXISTS, list(footprint.reads), finish, timeout_s=self.left_s(), stored=True)


class Expectation(One[None]):
    """The plan of a condition on the version of a key. It is a read of the transaction, which its commit validates."""

    __slots__ = ("version",)

    def __init__(self, key: StoredKey, version: int) -> None:
        super().__init__(operations.EXISTS, key, lambda reply, _: None)
        self.version = version


def execute_atomically(
    client: Committer, plans: Sequence[One[Any]], limit_ms: float, *, waits: bool = True
) -> Generator[Step, Any, Committed]:
    """Execute the operations of `plans` as one transaction of `client`. `Coordinator` explains `waits`."""
    coordinator = Coordinator(client, limit_ms, waits=waits)
    expectations = [plan for plan in plans if type(plan) is Expectation]

    def body(footprint: Footprint, _: TransactionAttempt) -> Generator[Step, Any, None]:
        footprint.needs_versions = True
        for expected in expectations:
            if coordinator.conflicts:  # a conflict does not say whether a version or a lock has caused it
                version = yield One(operations.EXISTS, expected.key, live_version, timeout_s=coordinator.left_s())
                if version != expected.version:
                    raise ConditionFailed(f"{name_of(expected.key).describe()} does not have the expected version")
        for expected in expectations:
            footprint.add_read(stored_key(client.namespace, expected.key), expected.version)
        for plan in plans:
            footprint.add_op(
                Op(plan.op, stored_key(client.namespace, plan.key), plan.value, plan.operand or 0, plan.ttl_ms)
            )

    return coordinator.run(body)
