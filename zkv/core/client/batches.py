"""Batches (operations under one identity), tries (the requests that carry them), and operations that wait for a batch.

Operations of small calls are queued in a `OpQueue`, by node and kind. The next request takes all of them as one batch:
those that were submitted at once, or while earlier ones were under way. A single operation is sent at once, and none
waits for longer than some milliseconds.

Each operation of a shared batch ends by itself, at the deadline of its own call. But the node answers the batch as a
whole: an operation that waits for a silent member delays the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from msgpack import ExtType

from zkv.core.client.calls import Call, Failure, OpResult
from zkv.core.protocol import wire

_DEADLINE_MS: Final = attrgetter("deadline_ms")


class BatchKind(NamedTuple):
    """What operations of one batch have in common."""

    op: int
    ack: int
    any_replica: bool
    """Whether other replicas may answer as well."""
    timeout_class: int
    """Magnitude of the calls' timeouts: a batch has one deadline, which must suit all."""


class Batch:
    """Operations for one primary (or for replicas that may answer instead), under one identity.

    All belong to one call, or each to any call. The batch hands each answer to its call.
    """

    __slots__ = (
        "ack",
        "any_replica",
        "attempts",
        "call",
        "calls",
        "in_doubt",
        "keys",
        "latest_attempt",
        "next",
        "number",
        "op",
        "operands",
        "positions",
        "remaining",
        "shards",
        "sources",
        "statuses",
        "ttls",
        "under_replicated",
        "values",
        "versions",
        "wire_values",
    )

    def __init__(
        self,
        op: int | bytes,
        ack: int,
        positions: Sequence[int],
        shards: Sequence[int],
        keys: Sequence[Any],
        wire_values: Sequence[Any] | None,
        operands: Sequence[int] | None,
        ttls: Sequence[int] | None = None,
        *,
        call: Call | None = None,
        calls: Sequence[Call] = (),
        number: int = 0,
        any_replica: bool = False,
    ) -> None:
        self.call = call
        """The call of all operations; None: `calls` has one for each."""
        self.calls = calls
        self.op = op
        self.ack = ack
        self.number = number
        """Identity of a batch of writes; 0 for reads."""
        self.positions = positions
        """Position of each operation in its call."""
        self.shards = shards
        self.keys = keys
        self.wire_values = wire_values
        self.operands = operands
        self.ttls = ttls
        self.any_replica = any_replica
        self.next: Batch | None = None
        """The batch to be sent when this one is over, to keep the order of operations."""
        self.under_replicated = False
        """Whether a try was refused because its shard has too few in-sync copies."""
        self.attempts = 0
        self.latest_attempt: dict[int, int] = {}
        """index -> newest attempt, for operations that were tried more than once."""
        self.in_doubt: set[int] = set()
        """Indices that some try may have done."""
        self.remaining: set[int] | None = None
        """Indices of open operations; None: all of them, and no try has been answered in part."""
        self.versions: Sequence[int] = ()
        self.values: Sequence[Any] = ()
        self.statuses: Sequence[int] = ()
        self.sources: Sequence[int] = ()
        """Boot id of the node that answered, by operation."""

    def open_indices(self) -> Sequence[int]:
        """Return the indices of open operations."""
        return range(len(self.keys)) if self.remaining is None else sorted(self.remaining)

    @property
    def done(self) -> bool:
        """Whether every operation has ended."""
        return self.remaining is not None and not self.remaining

    def owner(self, index: int) -> Call:
        return self.call if self.call is not None else self.calls[index]

    def open_indices_of(self, call: Call) -> Sequence[int]:
        """Return the indices of the call's open operations."""
        return (
            self.open_indices()
            if self.call is call
            else [index for index in self.open_indices() if self.owner(index) is call]
        )

    def deadline_ms(self) -> float:
        """Return the earliest deadline of the open calls: nothing may be done after its caller was told that it
        failed."""
        if self.call is not None:
            return self.call.deadline_ms
        if self.remaining is None:
            nearest_ms: float = min(map(_DEADLINE_MS, self.calls))
            return nearest_ms
        return min(self.calls[index].deadline_ms for index in self.open_indices())

    def op_at(self, index: int) -> int:
        return self.op if isinstance(self.op, int) else self.op[index]

    def is_latest(self, index: int, attempt: int) -> bool:
        """Whether `attempt` is the newest try of this operation."""
        return self.latest_attempt.get(index, 1) == attempt

    # --- answers ---------------------------------------------------------------------------------------------------

    def complete_all(
        self, versions: Sequence[int], values: Sequence[Any] | None, sender: int, finished: list[Call]
    ) -> None:
        """Take an answer to the whole batch, with everything done. Calls that end with it are added to `ended`."""
        self.remaining = set()
        count = len(self.keys)
        if values is None:
            values = (None,) * count
        call = self.call
        if call is not None:
            self.versions, self.values = versions, values
            self.statuses, self.sources = (wire.OK,) * count, (sender,) * count
            call.pending -= 1
            if not call.pending:
                finished.append(call)
            return
        make = wire.new_tuple
        for call, position, version, value in zip(self.calls, self.positions, versions, values, strict=True):
            call.results[position] = make(OpResult, (wire.OK, version, value, sender))
            call.pending -= 1
            if not call.pending:
                finished.append(call)

    def merge(
        self,
        attempt: Attempt,
        sender: int,
        statuses: bytes,
        versions: Sequence[int],
        values: Sequence[Any] | None,
        finished: list[Call],
    ) -> list[int]:
        """Take the results of one try, one by one (SAFETY 24, 25); returns the indices to be tried again."""
        self._track_individually()
        assert self.remaining is not None
        to_retry: list[int] = []
        for position, index in enumerate(attempt.indices):
            if index not in self.remaining:
                continue
            status = statuses[position]
            latest = self.is_latest(index, attempt.number)
            # A failed condition counts only as the answer to the newest try: that may yet succeed after an older one.
            if status == wire.OK or (status in wire.FAILED and latest):
                value = None if values is None else values[position]
                self._complete(index, OpResult(status, versions[position], value, sender), finished)
                continue
            if status not in wire.DEFINITE:
                self.in_doubt.add(index)
            if latest:
                to_retry.append(index)
        return to_retry

    def _track_individually(self) -> None:
        """Prepare for operations that end one by one."""
        if self.remaining is None:
            count = len(self.keys)
            self.remaining = set(range(count))
            if self.call is not None:
                self.versions, self.values, self.statuses = [0] * count, [None] * count, [0] * count
                self.sources = [0] * count

    def _complete(self, index: int, result: OpResult, finished: list[Call]) -> None:
        assert self.remaining is not None
        self.remaining.discard(index)
        if self.call is None:
            call = self.calls[index]
            call.results[self.positions[index]] = result
        else:
            for column, what in zip((self.statuses, self.versions, self.values, self.sources), result, strict=True):
                column[index] = what  # type: ignore[index]  # they are lists from `_look_at_each` on
        self._on_finished(index, finished)

    def fail(self, indices: Sequence[int], failures: Sequence[Failure], finished: list[Call]) -> None:
        """End some open operations without an answer. A large call may end with a hundred thousand at once."""
        self._track_individually()
        assert self.remaining is not None
        self.remaining.difference_update(indices)
        if self.call is not None:
            self.call.failures.update(zip(map(self.positions.__getitem__, indices), failures, strict=True))
            if indices:
                self._on_finished(indices[0], finished)
            return
        for index, failure in zip(indices, failures, strict=True):
            self.calls[index].failures[self.positions[index]] = failure
            self._on_finished(index, finished)

    def _on_finished(self, index: int, finished: list[Call]) -> None:
        """Note that an operation has ended. With the last one its call ends, too."""
        if self.call is not None and self.remaining:
            return
        call = self.owner(index)
        call.pending -= 1
        if not call.pending:
            finished.append(call)


class Attempt:
    """One request under way."""

    __slots__ = ("batch", "hedged", "indices", "kind", "large", "number", "offset_ms", "op", "sent_ms", "timeout_ms")

    def __init__(
        self, batch: Batch, op: int | bytes, indices: Sequence[int], attempt: int, kind: BatchKind | None = None
    ) -> None:
        self.batch = batch
        self.op = op
        """That of the batch, unless another replica is asked."""
        self.indices = indices
        """A range stands for the whole batch."""
        self.number = attempt
        self.kind = kind
        """Set if the operations are those of small calls."""
        self.hedged = False
        """Whether another replica was asked as well."""
        self.large = False
        """Whether it is large: the node alternates it with those of other clients."""
        self.sent_ms = 0.0
        self.timeout_ms = 0.0
        self.offset_ms = 0.0
        """By how much the node's clock was thought to be ahead when this was sent."""

    def mark_in_doubt(self) -> None:
        """Note that the try was sent and not answered: it may be done, now or later."""
        self.batch.in_doubt.update(self.indices)

    def still_open(self) -> list[int]:
        """Return the indices that are open and have no newer try."""
        remaining, is_latest = self.batch.remaining, self.batch.is_latest
        return [
            index
            for index in self.indices
            if (remaining is None or index in remaining) and is_latest(index, self.number)
        ]


class OpQueue:
    """Operations that are queued for the next request to their node, as columns."""

    __slots__ = ("calls", "keys", "operands", "positions", "shards", "ttls", "values")

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.positions: list[int] = []
        self.shards: list[int] = []
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.operands: list[int] = []
        self.ttls: list[int] = []

    def __len__(self) -> int:
        return len(self.calls)

    def add(self, call: Call, position: int, shard: int) -> None:
        self.calls.append(call)
        self.positions.append(position)
        self.shards.append(shard)
        self.keys.append(call.keys[position])
        if call.values is not None:
            self.values.append(call.values[position])
        if call.operands is not None:
            self.operands.append(call.operands[position])
        self.ttls.append(0 if call.ttls is None else call.ttls[position])

    def take(self, max_ops: int, max_bytes: int) -> OpQueue:
        """Remove and return the first operations that fit into one batch."""
        first = OpQueue()
        if not self.calls:
            return first
        sized = self.values if self.values and not are_small(self.values, max_bytes // max_ops) else None
        taken = len(next(split_batches(range(len(self)), sized, max_ops, max_bytes)))
        for name in self.__slots__:
            column = getattr(self, name)
            setattr(first, name, column[:taken])
            del column[:taken]
        return first

    def without_finished_calls(self) -> OpQueue:
        """Return the operations whose calls are open."""
        kept = OpQueue()
        for call, position, shard in zip(self.calls, self.positions, self.shards, strict=True):
            if call.pending:
                kept.add(call, position, shard)
        return kept


def picker(chosen: Sequence[int]) -> Callable[[Sequence[Any]], Sequence[Any]]:
    """A function that takes the chosen places of a column."""
    if len(chosen) == 1:
        (only,) = chosen
        return lambda column: (column[only],)
    return itemgetter(*chosen)


def split_batches(
    positions: Sequence[int], values: Sequence[Any] | None, max_ops: int, max_bytes: int
) -> Iterator[Sequence[int]]:
    """Cut `positions` into batches of at most `most` operations, and of `most_bytes` unless one value is larger.
    `values`: None if all of them are so small that their number alone counts."""
    if values is None:
        for start in range(0, len(positions), max_ops):
            yield positions[start : start + max_ops]
        return
    batch: list[int] = []
    size = 0
    for position in positions:
        length = _size(values[position])
        if batch and (len(batch) == max_ops or size + length > max_bytes):
            yield batch
            batch, size = [], 0
        batch.append(position)
        size += length
    yield batch


def are_small(values: Sequence[Any], limit: int) -> bool:
    """Whether all values are certainly at most `limit` long. This is quick for columns of text and bytes."""
    kinds = set(map(type, values))
    return kinds <= {bytes, str} and max(map(len, values), default=0) <= limit


def _size(value: Any) -> int:
    """About how many bytes a value takes on the wire."""
    if isinstance(value, bytes | str):
        return len(value)
    return len(value.data) if isinstance(value, ExtType) else 9
