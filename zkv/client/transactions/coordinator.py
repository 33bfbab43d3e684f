"""Run the attempts of a transaction until one commits or the deadline passes (SAFETY 43, 48).

The first attempts are optimistic: they take no lock until they commit. After `OPTIMISTIC_ATTEMPTS` conflicts, each
attempt first locks what the previous one has used, so that a large transaction does not starve among small ones.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final, NamedTuple

from zkv.client.namespaces import stored_key
from zkv.client.plans import Committer, FetchMap, Many, One, Pause, Step
from zkv.client.results import StoredKey
from zkv.client.transactions.commit import Conflict, TransactionAttempt
from zkv.client.transactions.decided import DecidedTransactions
from zkv.client.transactions.footprint import Footprint
from zkv.client.translate import call_error, live_version
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.key_names import name_of
from zkv.core.protocol.steps import Op
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, ConditionFailed, TimedOut, Unavailable
from zkv.runtime.clock import now_ms

OPTIMISTIC_ATTEMPTS: Final = 2
FIRST_BACKOFF_MS: Final = 1.0
MAX_BACKOFF_MS: Final = 32.0
"""After a conflict, the client sleeps for a random time up to the backoff, which doubles between these bounds."""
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


class Coordinator:
    """Runs one transaction."""

    def __init__(
        self,
        manager: str,
        limit_ms: float,
        decided: DecidedTransactions,
        clock: Callable[[], float] = now_ms,
        rng: random.Random = _SYSTEM_RANDOM,
    ) -> None:
        self.manager, self._decided = manager, decided
        self._limit_ms, self._clock, self._rng = limit_ms, clock, rng
        self._deadline_ms = 0.0
        self.conflicts = 0

    def left_s(self) -> float:
        """Return the time until the deadline. Raise TimedOut if it has passed."""
        left_ms = min(self._deadline_ms - self._clock(), self._limit_ms)
        if left_ms <= 0:
            raise TimedOut(
                f"the transaction did not commit within {self._limit_ms / 1000:g} s ({self.conflicts} conflicts with "
                "other writes): raise timeout_s, or make it shorter",
                outcome_unknown=False,
            )
        return left_ms / 1000

    def run(self, body: Body) -> Generator[Step, Any, Committed]:
        """Run `body` and commit its footprint. After a conflict, run it again only if it has read something."""
        self._deadline_ms = self._clock() + self._limit_ms
        shard_map: ShardMap = yield FetchMap(self.left_s())
        shards, footprint = len(shard_map.shards), Footprint()
        result, must_run = None, True
        while True:
            attempt = TransactionAttempt(
                self._rng.randbytes(ID_BYTES), self.manager, self._decided, self.left_s, self._clock
            )
            try:
                if self.conflicts >= OPTIMISTIC_ATTEMPTS:
                    yield from attempt.lock(footprint.by_shard(shards, footprint.ops))
                if must_run:
                    footprint = Footprint()
                    result = yield from self._run_body(body, footprint, attempt, shards)
                    must_run = footprint.requests > 0
                replies = yield from self._commit(footprint, footprint.ops, attempt, shards)
            except Conflict:
                yield from attempt.abort()
            except Exception:
                yield from attempt.abort()
                raise
            else:
                return Committed(result, [replies[place] for place in range(len(replies))], shard_map)
            backoff_ms = min(FIRST_BACKOFF_MS * 2 ** min(self.conflicts, 16), MAX_BACKOFF_MS)
            self.conflicts += 1
            yield Pause(min(self._rng.uniform(0, backoff_ms) / 1000, self.left_s()))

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
            return (yield from attempt.commit(shares, writes=writes, needs_versions=footprint.needs_versions))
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
    client: Committer, plans: Sequence[One[Any]], limit_ms: float
) -> Generator[Step, Any, Committed]:
    """Execute the operations of `plans` as one transaction of `client`."""
    coordinator = Coordinator(client.manager, limit_ms, client._decided)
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
