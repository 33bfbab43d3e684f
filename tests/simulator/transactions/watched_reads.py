"""Actions with watched keys, and transactions that only read, with and without the right to lock (SAFETY 43).

`Timeline` judges both: an attempt's reads must show one moment, up to which its watched keys were not written.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, Final

from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.collection_actions import CollectionActions
from tests.simulator.transactions.functions import EXPECTED_ERRORS, Action, Actions, RecordingTransaction
from tests.simulator.transactions.history import Observation
from tests.simulator.transactions.interpreter import Watched
from tests.simulator.transactions.namespace import as_stored
from zkv.client.plans import Pause, Procedure
from zkv.client.transactions.coordinator import Committed
from zkv.client.transactions.watched_keys import WatchedKeyChanged, observe
from zkv.core import operations
from zkv.core.protocol.steps import Op
from zkv.errors import AccessDenied, ZkvError

COMMITTED: Final = "watched transactions committed"
REFUSED: Final = "watched transactions refused"
WITHOUT_LOCKS: Final = "reads without the right to lock"
COUNTERS: Final = (COMMITTED, REFUSED, WITHOUT_LOCKS)
MOVE_RATE: Final = 0.25
"""The probability that a writer acts before a step of a read without locks."""
EXERCISE_ROUNDS: Final = 8
EXERCISE_MS: Final = 2000.0
"""Limits on the actions that begin after healing."""


class WatchedReads:
    """The actions of one run. They use keys of their own, which are mostly missing, and those of `Actions`."""

    def __init__(self, actions: Actions, collections: CollectionActions) -> None:
        self._actions = actions
        self._rng = actions.rng
        self._counters = actions.sim.counters
        self._flags = [b"flag%d" % number for number in range(actions.size + 1)]
        reads: list[Action] = [partial(self._read_in_commit, keys=keys) for keys in (self._flags, actions.accounts)]
        reads += [self._read_in_turn, *actions.reading_transactions]
        self.all: list[Action] = [partial(self._without_locks, read) for read in reads]
        self.all += [partial(self._disturbed, read, self._move_flag) for read in (reads[0], self._read_in_turn)]
        self.all += [partial(self._disturbed, collections.read_only, collections.fill_or_empty)] * 2
        self.all += [self._read_until_held]
        self.all += [self._watch, self._watch, self._move_flag] * 2

    def exercise(self, client: ClientProcess) -> Procedure[None]:
        """Read and watch the flags after healing. Few such actions succeed in a run that has many faults."""
        until_ms = self._actions.sim.clock.now_ms + EXERCISE_MS
        read = partial(self._without_locks, partial(self._read_in_commit, keys=self._flags))
        for action in (read, read, read, self._watch) * EXERCISE_ROUNDS:
            if self._actions.sim.clock.now_ms < until_ms:
                yield from action(client)
        yield from self._read_until_held(client)

    # --- Writers ------------------------------------------------------------------------------------------------------

    def _move_flag(self, client: ClientProcess) -> Procedure[None]:
        """Make one flag the only one that exists."""

        def move(tx: RecordingTransaction) -> Procedure[None]:
            for key in self._flags:
                tx.delete(key)
            tx.put(self._rng.choice(self._flags), self._actions._new_value(), self._actions._ttl_ms())
            yield from ()

        yield from self._actions.transact(client, move, self._actions._timeout_s())

    def _come_and_go(self, client: ClientProcess, key: bytes) -> Procedure[None]:
        actions = self._actions
        for op, value in ((operations.PUT, actions._new_value()), (operations.DELETE, None)):
            seen = actions.begin(client)
            seen.buffered[key] = value
            yield from actions.send(seen, op, key, value)

    # --- Watched keys -------------------------------------------------------------------------------------------------

    def _watch(self, client: ClientProcess) -> Procedure[None]:
        """Watch some keys, let time pass, and run a transaction that writes, only reads, or does nothing."""
        actions = self._actions
        rng = self._rng
        keys = actions._some(rng.choice((self._flags, self._flags, actions.cells, actions.items)))
        try:
            found = yield from observe(actions.committer_of(client), map(as_stored, keys), actions._timeout_s(), rng)
        except EXPECTED_ERRORS:
            return
        since = dict.fromkeys(keys, actions.timeline.moment)
        if rng.random() < 0.3:
            yield from self._come_and_go(client, rng.choice(keys))
        yield Pause(rng.choice((0.0, 0.0, 0.005, 0.03, 0.35)))
        reads = rng.random() < 0.4
        writes = rng.random() < 0.7

        def function(tx: RecordingTransaction) -> Procedure[None]:
            tx.seen.watched = since
            if reads:
                yield from tx.get(*actions._any_keys())
            for key in actions._some(actions.cells) if writes else ():
                tx.put(key, actions._new_value())

        def transact(client: ClientProcess) -> Procedure[None]:
            watched = {read.key: read for read in found}
            error = yield from actions.transact(client, function, actions._timeout_s(), self._count(COMMITTED), watched)
            self._counters[REFUSED] += isinstance(error, WatchedKeyChanged)

        yield from transact(client) if writes or rng.random() < 0.5 else self._without_locks(transact, client)

    def _count(self, counter: str) -> Callable[[Observation, Committed], None]:
        return lambda seen, committed: self._counters.update((counter,))

    # --- Reads without locks ------------------------------------------------------------------------------------------

    def _read_in_turn(self, client: ClientProcess) -> Procedure[None]:
        """Read the flags one after the other, and leave time for a writer in between."""

        def function(tx: RecordingTransaction) -> Procedure[None]:
            for key in self._flags:
                yield from tx.get(key)
                yield Pause(self._rng.choice((0.0, 0.005)))

        yield from self._actions.transact(client, function, self._actions._timeout_s(), self._count(WITHOUT_LOCKS))

    def _read_in_commit(self, client: ClientProcess, keys: list[bytes]) -> Procedure[None]:
        """Read keys as an atomic pipeline does."""

        def queue(tx: RecordingTransaction) -> Procedure[None]:
            for key in keys:
                tx.footprint.add_op(Op(operations.GET, as_stored(key)))
            yield from ()

        def on_commit(seen: Observation, committed: Committed) -> None:
            self._counters[WITHOUT_LOCKS] += 1
            for key, reply in zip(keys, committed.replies, strict=True):
                seen.record_read(key, reply.value)

        yield from self._actions.transact(client, queue, self._actions._timeout_s(), on_commit)

    def _without_locks(self, action: Action, client: ClientProcess) -> Procedure[None]:
        """Run an action, and refuse its locks as the nodes do for a user that may only read."""
        return self._disturbed(action, self._move_flag, client, may_lock=False)

    def _read_until_held(self, client: ClientProcess) -> Procedure[None]:
        """Read the flags, and move them before each step until the reader asks for a hold, and sometimes afterwards."""
        read = partial(self._read_in_commit, keys=self._flags)
        return self._disturbed(read, self._move_flag, client, may_lock=self._rng.random() < 0.5, rate=1.0)

    def _disturbed(
        self, action: Action, writer: Action, client: ClientProcess, *, may_lock: bool = True, rate: float = MOVE_RATE
    ) -> Procedure[None]:
        """Run an action, and sometimes a writer between its steps, which are too close together for other clients."""
        with closing(action(client)) as procedure:
            resume: Callable[[], Any] = partial(next, procedure)
            while True:
                try:
                    step = resume()
                except StopIteration:
                    return
                op = step.plan.op if isinstance(step, Watched) else None
                if op == operations.HOLD:
                    rate = MOVE_RATE
                if op == operations.ATOMIC and self._rng.random() < rate:
                    yield from writer(client)
                try:
                    if not may_lock and op in (operations.LOCK, operations.PREPARE):
                        raise AccessDenied("this user may not take locks")
                    resume = partial(procedure.send, (yield step))
                except ZkvError as error:
                    resume = partial(procedure.throw, error)
