"""Keep a random sample of the operations that a node has served in the last `WINDOW_MS`.

An operation that is not sampled costs one subtraction for its whole request. The distance between two samples is
pseudo-random, so that it cannot coincide with the period of a workload. Its mean grows with the load, which bounds both
the time and the memory: a quiet node records every operation, and a busy one about `SAMPLES_PER_SLOT` a second.

Single calls and batches are sampled separately. Otherwise one bulk load would hide the keys of all other programs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from zkv.core import operations
from zkv.core.key_names import WHOLE_KEY_BYTES, abbreviated, namespace_of
from zkv.core.keys import is_tuple, partition_prefix

WINDOW_MS: Final = 10_000.0
SLOT_MS: Final = 1000.0
"""The least time between two calls of `Traffic.rotate`."""
SAMPLES_PER_SLOT: Final = 300
"""Of each sampler under a steady load. A sudden load gets more, by a factor of the logarithm of its growth."""
SIGNIFICANT_SAMPLES: Final = 4
"""A key with fewer samples is not reported unless they are exact. Under an even load, many keys get one or two."""
_EVALUATING: Final = (operations.ATOMIC, operations.PREPARE)
_COUNTED_KINDS: Final = ("key", "replica read", "cached read", "range", "collection", "scan", "multi-shard scan")
_UNCOUNTED: Final = frozenset(op for op, row in operations.TABLE.items() if row.kind not in _COUNTED_KINDS)
"""Long polls, and the operations whose key is not an application's."""

Key = str | bytes
Sample = tuple[Key, int, int]
"""(key, operation, the number of operations that the sample stands for)."""


class Sampler:
    """Samples one stream of operations."""

    __slots__ = ("_draws", "_gap", "_least_gap", "_operations", "_samples", "countdown")

    def __init__(self) -> None:
        self.countdown = 1
        """The number of operations up to the next sample. The fast path decrements it, and calls `take` at 0."""
        self._gap = self._least_gap = 1
        """The mean from which `countdown` was drawn, and the lowest mean in this slot."""
        self._operations = self._draws = 0
        self._samples: list[Sample] = []

    def add(self, keys: Sequence[Key], ops: int | Sequence[int]) -> None:
        """Count the operations of a request, which has one code for all keys or one for each."""
        self.countdown -= len(keys)
        while self.countdown <= 0:
            at = self.countdown - 1  # counted from the end
            self.take(keys[at], ops if isinstance(ops, int) else ops[at])

    def take(self, key: Key, op: int) -> None:
        """Record the operation at which `countdown` ran out, and draw the distance to the next."""
        if 4 * len(key) > WHOLE_KEY_BYTES:  # a character takes up to 4 bytes
            key = abbreviated(key)
        self._samples.append((key, op, self._gap))
        self._operations += self._gap
        gap = self._gap = max(self._least_gap, 1 + self._operations // SAMPLES_PER_SLOT)
        self._draws += 1
        self.countdown += 1 + xxh3_64_intdigest(b"", self._draws) % (2 * gap - 1)

    @property
    def samples(self) -> list[Sample]:
        """The samples of the current slot."""
        return self._samples

    def rotate(self) -> list[Sample]:
        """Begin a new slot, and return the samples of the last."""
        samples = self._samples
        self._samples = []
        self._least_gap = max(1 + self._operations // SAMPLES_PER_SLOT, self._least_gap // 2)
        self._operations = 0
        if self._gap > 2 * self._least_gap or self._least_gap == 1:  # the load has dropped
            self._gap = self._least_gap
            self.countdown = 1 + xxh3_64_intdigest(b"", self._draws) % self._gap
        return samples


class TrafficSummary(NamedTuple):
    """Estimated numbers of operations."""

    duration_ms: float
    keys: dict[Key, list[int]]
    """Key -> [reads, writes], for the keys that have enough samples."""
    namespaces: dict[str, int]
    samples: int


class Traffic:
    """The samples of one node."""

    def __init__(self) -> None:
        self.singles = Sampler()
        self._batches = Sampler()
        self._slots: deque[tuple[float, float, list[Sample]]] = deque()
        """(beginning, end, samples) of the finished slots."""
        self._began_ms: float | None = None

    def add(self, op: int | bytes, keys: Sequence[Key], values: Sequence[Any] | None) -> None:
        """Count the operations of a valid request. A transaction's steps count as the operations in them."""
        if op not in _UNCOUNTED:
            sampler = self.singles if len(keys) == 1 else self._batches
            sampler.add(keys, op)
        elif op in _EVALUATING:
            for step in values or ():
                sampler = self.singles if len(step.ops) == 1 else self._batches
                if sampler.countdown > len(step.ops):
                    sampler.countdown -= len(step.ops)
                else:
                    sampler.add([inner.key for inner in step.ops], [inner.op for inner in step.ops])

    def rotate(self, now_ms: float) -> None:
        """Begin a new slot, and drop those that have left the window."""
        samples = self.singles.rotate() + self._batches.rotate()
        if samples:
            self._slots.append((now_ms if self._began_ms is None else self._began_ms, now_ms, samples))
        self._began_ms = now_ms
        while self._slots and self._slots[0][1] <= now_ms - WINDOW_MS:
            self._slots.popleft()

    def recent(self, now_ms: float) -> tuple[float, list[Sample]]:
        """Return the time since the first slot in the window that has any samples, and the samples of that time."""
        slots = [slot for slot in self._slots if slot[1] > now_ms - WINDOW_MS]
        began_ms = slots[0][0] if slots else self._began_ms or now_ms
        samples = [sample for slot in slots for sample in slot[2]] + self.singles.samples + self._batches.samples
        return min(max(SLOT_MS, now_ms - began_ms), WINDOW_MS + SLOT_MS), samples

    def summary(self, now_ms: float) -> TrafficSummary:
        """Add up the `recent` samples."""
        duration_ms, samples = self.recent(now_ms)
        by_namespace: dict[str, int] = {}
        by_key: dict[Key, list[int]] = {}
        for key, op, weight in samples:
            namespace = namespace_of(key)
            by_namespace[namespace] = by_namespace.get(namespace, 0) + weight
            if op in operations.SHARD_READS:
                continue  # the key of a scan is only a prefix
            name = partition_prefix(key) if op == operations.RANGE and is_tuple(key) else key  # type: ignore[arg-type]
            counts = by_key.get(name)  # [reads, writes, samples]
            if counts is None:
                counts = by_key[name] = [0, 0, 0]
            column = 1 if op in operations.WRITES else 0
            counts[column] += weight
            counts[2] += 1
        significant = {
            key: [reads, writes]
            for key, (reads, writes, count) in by_key.items()
            if count >= SIGNIFICANT_SAMPLES or (count == reads + writes and len(samples) < SAMPLES_PER_SLOT)
        }
        return TrafficSummary(duration_ms, significant, by_namespace, len(samples))
