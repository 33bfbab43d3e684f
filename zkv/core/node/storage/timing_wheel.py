"""Finds expired entries, with a hierarchical timing wheel.

Adding an entry, removing it and finding it when it has expired cost the same however many entries are stored. A slot of
the lowest level is 8 milliseconds wide, and entries that expire within four minutes are put into such slots: most
entries never move. Entries that expire later are put into wide slots. They move down steadily while their slot is the
next one. A slot keeps its keys as a dict, so that an overwritten entry is removed at once, and the wheel holds exactly
the entries that have an expiry.

After Varghese & Lauck, "Hashed and Hierarchical Timing Wheels" (SOSP 1987).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Final

BITS: Final = (3, 18, 32)
"""By level: a slot is 2**bits milliseconds wide (8 ms, 4.4 minutes, 50 days)."""
LEVELS: Final = len(BITS)
MOVED_AT_ONCE: Final = 2048
"""Maximum entries moved down from one level at once, when their slot has begun: about three milliseconds of work."""
MOVED_AHEAD: Final = 64
"""Minimum moved at once before the slot has begun. A wide slot is emptied evenly over one width of time."""

Key = str | bytes


class TimingWheel:
    """The entries with an expiry: key -> shard, ordered by their expiry."""

    __slots__ = ("_expiry_of", "_heaps", "_now_ms", "_parked", "_slots", "count")

    def __init__(self, expiry_of: Callable[[int, Key], int]) -> None:
        """`expiry_of(shard, key)`: cluster time at which an entry expires; 0: it has no expiry any more. (If a client
        names a wrong shard, a key can be in two shards, which are not distinguished here.)"""
        self._expiry_of = expiry_of
        self._now_ms = 0
        self._slots: tuple[dict[int, dict[Key, int]], ...] = tuple({} for _ in BITS)
        """For each level: number of the slot -> its keys, with their shards."""
        self._heaps: tuple[list[int], ...] = tuple([] for _ in BITS)
        """For each level: the numbers of its slots."""
        self._parked: dict[int, dict[Key, None]] = defaultdict(dict)
        """shard -> keys of expired entries that another node has to delete, or that cannot be deleted yet."""
        self.count = 0

    def add(self, shard: int, key: Key, expires_ms: int) -> None:
        """Add an entry that expires at `expires_ms`."""
        left_ms = expires_ms - self._now_ms
        level = 0
        while level < LEVELS - 1 and left_ms >> BITS[level + 1]:
            level += 1
        self._put(level if left_ms > 0 else 0, key, shard, expires_ms)
        self.count += 1

    def _put(self, level: int, key: Key, shard: int, expires_ms: int) -> None:
        number = expires_ms >> BITS[level]
        slot = self._slots[level].get(number)
        if slot is None:
            slot = self._slots[level][number] = {}
            heappush(self._heaps[level], number)
        slot[key] = shard

    def remove(self, shard: int, key: Key, expires_ms: int) -> None:
        """Remove an entry that is deleted or expires at another time. An empty slot stays until its time has come:
        there are few, and a heap cannot remove from its middle."""
        self.count -= 1
        for slots, bits in zip(self._slots, BITS, strict=True):
            slot = slots.get(expires_ms >> bits)
            if slot is not None and slot.pop(key, None) is not None:
                return
        self._parked.get(shard, {}).pop(key, None)

    def shrink(self) -> Iterator[None]:
        """Rebuild the slots, because a dict keeps its size when keys are removed. Yields after each slot. The wheel may
        be changed between steps."""
        for slots in self._slots:
            for number in list(slots):
                if number in slots:
                    slots[number] = dict(slots[number].items())
                    yield

    def take(self, now_ms: int, limit: int, *, exactly: bool = False) -> list[tuple[int, Key]]:
        """Take at most `most` expired entries out of the wheel, oldest slots first, and return their (shard, key). The
        caller has to delete or `park` them. `exactly`: also search the present slot, whose entries have to be checked
        one by one."""
        passed_ms, self._now_ms = now_ms - self._now_ms, now_ms
        for level in reversed(range(1, LEVELS)):
            self._move_down(level, passed_ms)
        found: list[tuple[int, Key]] = []
        slots, heap, bits = self._slots[0], self._heaps[0], BITS[0]
        over = now_ms + 1 >> bits
        while heap and heap[0] < over and len(found) < limit:
            slot = slots[heap[0]]
            while slot and len(found) < limit:
                key, shard = slot.popitem()
                found.append((shard, key))
            if not slot:
                del slots[heappop(heap)]
        if exactly and heap and heap[0] == over:
            slot = slots[over]
            due = [row for row in slots[over].items() if self._expiry_of(row[1], row[0]) <= now_ms]
            for key, shard in due[: limit - len(found)]:
                del slot[key]
                found.append((shard, key))
        return found

    def is_behind(self, now_ms: int) -> bool:
        """Whether there may be expired entries that `take` has not returned."""
        return any(heap and heap[0] << bits <= now_ms for heap, bits in zip(self._heaps, BITS, strict=True))

    def has_elapsed_slots(self, now_ms: int) -> bool:
        """Whether there are slots that are over, or should have moved down."""
        low, *high = zip(self._heaps, BITS, strict=True)
        return bool(low[0] and low[0][0] + 1 << low[1] <= now_ms + 1) or any(
            heap and heap[0] << bits <= now_ms for heap, bits in high
        )

    def _move_down(self, level: int, passed_ms: int) -> None:
        heap, slots, bits = self._heaps[level], self._slots[level], BITS[level]
        expiry_of, put = self._expiry_of, self._put
        moved = 0
        while heap and (begins_in_ms := (heap[0] << bits) - self._now_ms) < 1 << bits:
            slot = slots[heap[0]]
            limit = MOVED_AT_ONCE
            if begins_in_ms > 0:
                limit = min(limit, max(MOVED_AHEAD, len(slot) * passed_ms // begins_in_ms))
            if moved >= limit:
                return
            rows = [slot.popitem() for _ in range(min(len(slot), limit - moved))]
            moved += len(rows)
            for key, shard in rows:
                expires_ms = expiry_of(shard, key)
                if expires_ms:
                    put(level - 1, key, shard, expires_ms)
            if not slot:
                del slots[heappop(heap)]

    def park(self, shard: int, key: Key) -> None:
        """Keep an expired entry that this node may not delete, or not yet."""
        self._parked[shard][key] = None

    def unpark(self, shard: int) -> None:
        """Let `take` return the shard's parked entries again."""
        for key in self._parked.pop(shard, ()):
            expires_ms = self._expiry_of(shard, key)
            if expires_ms:
                self._put(0, key, shard, expires_ms)

    def soonest(self) -> Iterator[tuple[int, Key]]:
        """Yield the (shard, key) of all entries, slot by slot: soonest first, but in no order within a slot. Nothing
        may be changed meanwhile."""
        for slots, heap in zip(self._slots, self._heaps, strict=True):
            numbers = heap[:]
            while numbers:
                for key, shard in slots[heappop(numbers)].items():
                    yield shard, key

    def next_ms(self) -> int | float:
        """When the next slot ends, or entries have to be moved, at the earliest; inf: never."""
        low, *high = zip(self._heaps, BITS, strict=True)
        times: list[int] = [(low[0][0] + 1 << low[1]) - 1] if low[0] else []
        times += [(heap[0] - 1 << bits) + 1 for heap, bits in high if heap]
        return min(times, default=float("inf"))
