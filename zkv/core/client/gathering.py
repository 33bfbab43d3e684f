"""Run the single operations that many coroutines start in one turn of an event loop as one call.

A `Turn` is routed as columns into the queues of small calls. Its results are delivered as the replies arrive, so no
operation waits for another node.

A turn handles only the common case. It is *split* into one ordinary `Call` for each undelivered operation as soon as
one of them is cancelled, reaches its deadline, fails or was retried. These calls take the turn's places in the queues
and batches, so each operation keeps its identity, its place in the order, and the record of whether it may have been
executed (SAFETY 24, 25).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final, cast

from zkv.core import operations
from zkv.core.client.batches import OpQueue
from zkv.core.client.calls import Batch, Call, OpResult
from zkv.core.client.fast_path import SingleOp, single_call
from zkv.core.client.routing import BATCH_OPS, Router
from zkv.core.client.state import ClientState
from zkv.core.shardmap import shards_of

MIN_TURN_OPS: Final = 4
"""Fewer operations than this are cheaper as separate calls."""

Row = tuple[SingleOp, float, float, Any, Any]
"""An operation with the `started_ms`, `deadline_ms`, `waiter` and `user` that its own call would have."""
WAITER: Final = 3
USER: Final = 4
_SINGLE, _DEADLINE_MS, _WAITER = itemgetter(0), itemgetter(2), itemgetter(WAITER)
_KEY, _VALUE, _OPERAND, _TTL_MS = map(attrgetter, ("key", "value", "operand", "ttl_ms"))


class Turn(Call):
    """Single operations of one `BatchKind`."""

    __slots__ = ("delivered", "parts", "rows")

    def __init__(self, op: int, ack: int) -> None:
        super().__init__(op, (), None, 0.0, 0.0, ack)
        self.rows: list[Row] = []
        self.parts: dict[int, Call] = {}
        """The operations that have left the turn for calls of their own, by position."""
        self.delivered = 0
        """How many of the `results` have been delivered. That dict keeps them in the order of their arrival."""

    def fill_columns(self) -> None:
        """Derive the columns of the call from the rows. The call gets the earliest of their deadlines."""
        singles = list(map(_SINGLE, self.rows))
        self.keys, self.count = list(map(_KEY, singles)), len(singles)
        self.values = None if singles[0].value is None else list(map(_VALUE, singles))
        self.operands = None if singles[0].operand is None else list(map(_OPERAND, singles))
        self.ttls = list(map(_TTL_MS, singles))
        _, self.started_ms, self.deadline_ms, _, _ = min(self.rows, key=_DEADLINE_MS)

    def detach(self, position: int) -> Call:
        """Give an operation a call of its own, which takes over its result or failure."""
        single, started_ms, deadline_ms, waiter, user = self.rows[position]
        call = self.parts[position] = single_call(single, started_ms, deadline_ms)
        call.waiter, call.user = waiter, user
        if position in self.results:
            call.results[0], call.pending = self.results[position], 0
        elif position in self.failures:
            call.failures[0], call.pending = self.failures[position], 0
        return call

    def hand_over(self, holder: Batch | OpQueue) -> list[Call]:
        """Put the detached calls in the places that the turn has in a batch or a queue, and return those calls."""
        calls, positions = cast(list[Call], holder.calls), cast(list[int], holder.positions)
        parts, index = [], -1
        for _ in range(calls.count(self)):
            index = calls.index(self, index + 1)
            if (part := self.parts.get(positions[index])) is not None:  # otherwise its result has been delivered
                calls[index], positions[index] = part, 0
                parts.append(part)
        return parts


class Turns:
    """The turns of one client. The runtime calls `add` for each operation, and `submit_gathered` before a step."""

    def __init__(
        self,
        state: ClientState,
        router: Router,
        calls: dict[Call, None],
        admit: Callable[[Call], None],
        submit: Callable[[Call], object],
    ) -> None:
        """`calls` is the client's set of unfinished calls. `admit` adds a call to it, and `submit` also routes it."""
        self.state = state
        self.router = router
        self.calls = calls
        self._admit = admit
        self._submit = submit
        self.gathering: dict[tuple[int, int, int, bool, bool], Turn] = {}
        """The turns that still accept operations, by kind."""
        self.running: dict[Turn, None] = {}
        """The turns that have been routed, and are neither finished nor split."""
        self.answered: list[tuple[Any, OpResult]] = []
        """The waiter and the result of each operation that has finished within its turn. The runtime empties it."""
        self.count = 0
        """The number of undelivered operations in gathering and running turns."""

    def add(self, single: SingleOp, started_ms: float, deadline_ms: float, waiter: Any, user: Any) -> Turn:
        """Append an operation to the rows of the turn of its kind, and return that turn."""
        timeout_class = int(deadline_ms - started_ms).bit_length()
        kind = single.op, single.ack, timeout_class, single.value is None, single.operand is None
        turn = self.gathering.get(kind)
        if turn is None or len(turn.rows) == BATCH_OPS:
            if turn is not None:
                self.submit_gathered()
            turn = self.gathering[kind] = Turn(single.op, single.ack)
        turn.rows.append((single, started_ms, deadline_ms, waiter, user))
        self.count += 1
        return turn

    def submit_gathered(self) -> None:
        """Queue the gathered operations for their nodes. The next step sends them."""
        for kind, turn in list(self.gathering.items()):
            if self._qualifies(turn):
                self._route(turn)
            else:
                self._submit_each(turn, range(len(turn.rows)))
                self.count -= len(turn.rows)
            del self.gathering[kind]

    def _qualifies(self, turn: Turn) -> bool:
        """Return whether the operations can be routed at once as one call, and if so fill its columns.

        Reads that any replica may serve are meant to avoid slow nodes, so they do not wait for each other.
        """
        gate = self.state.gate
        if (
            len(turn.rows) < MIN_TURN_OPS
            or not self.router.primaries
            or turn.op in operations.REPLICA_READS
            or turn.op in gate.closed_ops
        ):
            return False
        turn.fill_columns()
        return not (gate.holds_keys and gate.missing_for_keys(turn.keys))

    def _submit_each(self, turn: Turn, positions: Sequence[int]) -> None:
        for position in positions:
            self._submit(turn.detach(position))

    def _route(self, turn: Turn) -> None:
        primaries = self.router.primaries
        shards = shards_of(turn.keys, len(primaries))
        by_primary: dict[int, list[int]] = defaultdict(list)
        for position, shard in enumerate(shards):
            by_primary[primaries[shard]].append(position)
        assert isinstance(turn.op, int)
        kind = self.router.kind_of(turn, turn.op, any_replica=False)
        turn.pending = 0
        for boot, positions in by_primary.items():
            link = self.state.links.get(boot)
            if link is None or link.broken:  # the turn would keep running, and every step visits it
                self._submit_each(turn, positions)
            else:
                link.small_ops.setdefault(kind, OpQueue()).extend(turn, positions, shards)
                turn.pending += len(positions)
        self.count -= len(turn.parts)
        if turn.pending:
            self.running[turn] = None
            self._admit(turn)

    def settle(self) -> None:
        """Move the results that a step has brought to `answered`, or split their turn if they need calls."""
        for turn in [turn for turn in self.running if len(turn.results) > turn.delivered or turn.failures]:
            if turn.failures or any(batch.attempts > 1 for batch in turn.batches):
                self.split(turn)
                continue
            results, start = turn.results, turn.delivered
            waiters = map(_WAITER, map(turn.rows.__getitem__, islice(results, start, None)))
            self.answered += zip(waiters, islice(results.values(), start, None), strict=True)
            turn.delivered = len(results)
            self.count -= len(results) - start
            if turn.done:
                self._retire(turn)

    def split_expiring(self, before_ms: float) -> None:
        """Split the running turns whose earliest deadline is `before_ms` or earlier, so that it can fail alone."""
        for turn in [turn for turn in self.running if turn.deadline_ms <= before_ms]:
            self.split(turn)

    def call_of(self, turn: Turn, position: int) -> Call | None:
        """Return the call of one operation, so that it can be abandoned, or None if its result has been delivered."""
        if position not in turn.parts and position not in turn.results:
            self.split(turn)
        return turn.parts.get(position)

    def split(self, turn: Turn) -> None:
        """Give each undelivered operation of a turn its own call in `turn.parts`."""
        if turn in self.gathering.values():
            self.submit_gathered()
        if turn not in self.running:
            return
        gone = {*turn.parts, *islice(turn.results, turn.delivered)}
        parts = [turn.detach(position) for position in range(turn.count) if position not in gone]
        for batch in turn.batches:
            if not batch.done:
                owners = turn.hand_over(batch)
            else:  # it has forgotten its calls, which need it only to report their retries
                keys = set(batch.keys) if batch.attempts > 1 else ()
                owners = [part for part in parts if part.done and part.keys[0] in keys]
            for part in owners:
                part.batches.append(batch)
        for link in self.state.links.values():
            for queued in link.small_ops.values():
                turn.hand_over(queued)
        self.calls.update((part, None) for part in parts if part.pending)
        self.state.finished += [part for part in parts if part.done]
        self.count -= len(parts)
        self._retire(turn)

    def _retire(self, turn: Turn) -> None:
        del self.running[turn], self.calls[turn]
        if turn.done:
            self.state.finished.remove(turn)
