"""Batches (operations under one identity), attempts (the requests that carry them), and queues of small operations.

Operations of small calls are queued in an `OpQueue` by node and kind. The next request takes all of them as one batch:
those that were submitted together, or while earlier ones were in flight. A single operation is sent immediately, and no
operation waits for more than a few milliseconds.

Each operation of a shared batch finishes independently, at the latest at the deadline of its own call. The node replies
to the batch as a whole, however, so an operation that waits for a silent replica delays the others.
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
    """The properties that operations must share to be sent in one batch."""

    op: int
    ack: int
    any_replica: bool
    """Whether any in-sync replica may serve the operations."""
    timeout_class: int
    """Binary order of magnitude of the calls' timeouts. A batch has one deadline, which must suit all of them."""


class Batch:
    """Operations for one primary (or for a replica that may serve them instead), under one identity.

    A batch either belongs to one call or is shared by several. It delivers each result to the operation's call.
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
        """The call that owns all operations, or None for a shared batch, in which `calls` has one call for each."""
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
        """The batch to send after this one is done, to preserve the order of operations."""
        self.under_replicated = False
        """Whether an attempt was refused because a shard has too few in-sync replicas."""
        self.attempts = 0
        self.latest_attempt: dict[int, int] = {}
        """The latest attempt number by index, for operations that were attempted more than once."""
        self.in_doubt: set[int] = set()
        """Indices of operations that some attempt may have executed."""
        self.remaining: set[int] | None = None
        """Indices of unfinished operations; None while all are unfinished and no partial reply has arrived."""
        self.versions: Sequence[int] = ()
        self.values: Sequence[Any] = ()
        self.statuses: Sequence[int] = ()
        self.sources: Sequence[int] = ()
        """For each operation, the boot id of the node that replied."""

    def open_indices(self) -> Sequence[int]:
        """Return the indices of the unfinished operations."""
        return range(len(self.keys)) if self.remaining is None else sorted(self.remaining)

    @property
    def done(self) -> bool:
        """Whether every operation has finished."""
        return self.remaining is not None and not self.remaining

    def owner(self, index: int) -> Call:
        return self.call if self.call is not None else self.calls[index]

    def open_indices_of(self, call: Call) -> Sequence[int]:
        """Return the indices of the unfinished operations of `call`."""
        return (
            self.open_indices()
            if self.call is call
            else [index for index in self.open_indices() if self.owner(index) is call]
        )

    def deadline_ms(self) -> float:
        """Return the earliest deadline of the unfinished calls.

        No operation may be executed after its caller has been told that it failed.
        """
        if self.call is not None:
            return self.call.deadline_ms
        if self.remaining is None:
            nearest_ms: float = min(map(_DEADLINE_MS, self.calls))
            return nearest_ms
        return min(self.calls[index].deadline_ms for index in self.open_indices())

    def op_at(self, index: int) -> int:
        return self.op if isinstance(self.op, int) else self.op[index]

    def is_latest(self, index: int, attempt: int) -> bool:
        """Return whether `attempt` is the number of this operation's latest attempt."""
        return self.latest_attempt.get(index, 1) == attempt

    # --- results ------------------------------------------------------------------------------------------------------

    def complete_all(
        self, versions: Sequence[int], values: Sequence[Any] | None, sender: int, finished: list[Call]
    ) -> None:
        """Record a reply in which every operation of the batch succeeded. Append completed calls to `finished`."""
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
        """Record the results of one attempt individually, and return the indices to retry (SAFETY 24, 25)."""
        self._track_individually()
        assert self.remaining is not None
        to_retry: list[int] = []
        for position, index in enumerate(attempt.indices):
            if index not in self.remaining:
                continue
            status = statuses[position]
            latest = self.is_latest(index, attempt.number)
            # A failed condition is final only for the latest attempt, which could still succeed after an older one
            # failed.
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
        """Prepare for operations that finish one at a time."""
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
        """Fail some unfinished operations. This must be fast: a large call can fail a hundred thousand at once."""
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
        """Update the call of a finished operation, and append the call to `finished` if it is now done."""
        if self.call is not None and self.remaining:
            return
        call = self.owner(index)
        call.pending -= 1
        if not call.pending:
            finished.append(call)


class Attempt:
    """One request that carries a batch, or some of its operations, to one node."""

    __slots__ = ("batch", "hedged", "indices", "kind", "large", "number", "offset_ms", "op", "sent_ms", "timeout_ms")

    def __init__(
        self, batch: Batch, op: int | bytes, indices: Sequence[int], attempt: int, kind: BatchKind | None = None
    ) -> None:
        self.batch = batch
        self.op = op
        """The batch's operation, or its variant for the replica that is asked."""
        self.indices = indices
        """Indices of the operations in the batch. A `range` means the whole batch."""
        self.number = attempt
        self.kind = kind
        """Set if the operations come from small calls."""
        self.hedged = False
        """Whether the read was also sent to another replica."""
        self.large = False
        """Whether the request is large, so that the node interleaves it with those of other clients."""
        self.sent_ms = 0.0
        self.timeout_ms = 0.0
        self.offset_ms = 0.0
        """The estimated offset of the node's clock when the request was sent."""

    def mark_in_doubt(self) -> None:
        """Record that the attempt was sent and got no reply, so it may have been executed or may still be."""
        self.batch.in_doubt.update(self.indices)

    def still_open(self) -> list[int]:
        """Return the indices that are unfinished and have no newer attempt."""
        remaining, is_latest = self.batch.remaining, self.batch.is_latest
        return [
            index
            for index in self.indices
            if (remaining is None or index in remaining) and is_latest(index, self.number)
        ]


class OpQueue:
    """Operations of small calls that are queued for the next request to their node, stored as columns."""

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
        """Return a queue of the operations whose calls are not done."""
        kept = OpQueue()
        for call, position, shard in zip(self.calls, self.positions, self.shards, strict=True):
            if call.pending:
                kept.add(call, position, shard)
        return kept


def picker(chosen: Sequence[int]) -> Callable[[Sequence[Any]], Sequence[Any]]:
    """Return a function that selects the items at the indices `chosen` from a column."""
    if len(chosen) == 1:
        (only,) = chosen
        return lambda column: (column[only],)
    return itemgetter(*chosen)


def split_batches(
    positions: Sequence[int], values: Sequence[Any] | None, max_ops: int, max_bytes: int
) -> Iterator[Sequence[int]]:
    """Split `positions` into batches of at most `max_ops` operations and `max_bytes` of values.

    A larger value gets a batch of its own. Pass None for `values` if they are so small that only their number matters.
    """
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
    """Return whether all values are strings or bytes of at most `limit` in length. This is a fast check."""
    kinds = set(map(type, values))
    return kinds <= {bytes, str} and max(map(len, values), default=0) <= limit


def _size(value: Any) -> int:
    """Return the approximate size of a value on the wire."""
    if isinstance(value, bytes | str):
        return len(value)
    return len(value.data) if isinstance(value, ExtType) else 9
