"""Form batches: queue the operations of small calls, and split large calls by count and size.

Operations of small calls are queued in an `OpQueue` by node and kind. The next request takes all of them as one
`calls.Batch`: those that were submitted together, or while earlier ones were in flight. A single operation is sent
immediately, and no operation waits for more than a few milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil
from typing import Any, Final

from msgpack import ExtType

from zkv.core.client.calls import Call
from zkv.core.columns import picker, types_in

_NUMBER_BYTES: Final = 9
"""The size of the longest number in MessagePack."""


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

    def extend(self, call: Call, positions: Sequence[int], shards: Sequence[int]) -> None:
        """Add several operations of a call. `shards` has the shard of each of the call's keys."""
        pick = picker(positions)
        self.calls += [call] * len(positions)
        self.positions += positions
        self.shards += pick(shards)
        self.keys += pick(call.keys)
        if call.values is not None:
            self.values += pick(call.values)
        if call.operands is not None:
            self.operands += pick(call.operands)
        self.ttls += [0] * len(positions) if call.ttls is None else pick(call.ttls)

    def take(self, max_ops: int, max_bytes: int) -> OpQueue:
        """Remove and return the first operations that fit into one batch."""
        first = OpQueue()
        if not self.calls:
            return first
        has_large_values = bool(self.values) and not are_small(self.values, max_bytes // max_ops)
        # None means that only the number of operations limits the batch.
        sized = self.values if has_large_values else None
        batches = split_batches(range(len(self)), sized, max_ops, max_bytes)
        taken = len(next(batches))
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


def even_length(count: int, max_ops: int) -> int:
    """Return the batch length that divides `count` operations evenly among the fewest batches of at most `max_ops`."""
    return ceil(count / ceil(count / max_ops))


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
            batch = []
            size = 0
        batch.append(position)
        size += length
    yield batch


def are_small(values: Sequence[Any], limit: int) -> bool:
    """Return whether all values are numbers, or all are strings or bytes of at most `limit` in length."""
    kinds = types_in(values)
    if kinds <= {int, float, bool}:
        return True
    return kinds <= {bytes, str} and max(map(len, values)) <= limit


def _size(value: Any) -> int:
    """Return the approximate size of a value on the wire."""
    if isinstance(value, bytes | str):
        return len(value)
    return len(value.data) if isinstance(value, ExtType) else _NUMBER_BYTES
