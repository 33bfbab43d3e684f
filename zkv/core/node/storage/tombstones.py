"""Track tombstones by age, so that `tombstone_gc` can drop the old ones (SAFETY 10, 20, 21).

A delete leaves a *tombstone*, a version without a value, so that an older entry cannot reappear under its key. Every
tombstone in the store is listed here, however it arrived. Tombstones are queued as the columns in which they arrived,
oldest first. Those that are old enough but cannot be dropped yet are *postponed*, and then kept by shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import heappush
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire

BATCH_TOMBSTONES: Final = 128
"""Maximum number of tombstones in a batch. The smallest slice of `tombstone_gc` is one batch."""
SAMPLE_STRIDE: Final = 32
"""Of this many expired or evicted entries that are removed together, one is a sample."""
PRESSURE_THRESHOLD: Final = 0.8
"""Above this fraction of the memory limit, tombstones of all kinds are dropped as soon as they are committed."""
PRESSURE_MS: Final = 2.0
"""Under memory pressure, the age at which a tombstone is first checked, and the interval between drops."""


class TombstoneBatch(NamedTuple):
    """Tombstones that were created together."""

    at_ms: float
    columns: bytes
    """Shards, versions and keys as MessagePack. As objects they would take nearly as much memory as the tombstones."""
    samples: tuple[tuple[int, int], ...]
    """The (shard, version) of a few of them, from which the collector guesses whether all are committed."""

    @classmethod
    def of(
        cls, at_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any], *, sampled: bool = False
    ) -> TombstoneBatch:
        """Return a batch with the given columns packed."""
        samples = tuple(zip(shards[::-SAMPLE_STRIDE], versions[::-SAMPLE_STRIDE], strict=True)) if sampled else ()
        return wire.new_tuple(cls, (at_ms, wire.pack([list(shards), list(versions), list(keys)]), samples))


class Recheck(NamedTuple):
    """The next check of a shard's postponed tombstones of one kind."""

    due_ms: float
    delay_ms: float
    """The time between the previous check and this one."""
    shard: int
    by_client: bool


class Tombstones:
    """The tombstones of one node."""

    def __init__(self, keep_ms: float) -> None:
        """Create empty queues. `keep_ms` is how long the tombstones of client deletes are kept."""
        self.keep_ms = keep_ms
        self.deleted: deque[TombstoneBatch] = deque()
        """The tombstones of client deletes, and those whose cause is not known."""
        self.removed: deque[TombstoneBatch] = deque()
        """The tombstones of internal keys and of expired or evicted entries that this node has created as a primary."""
        self.removed_at_backup: deque[TombstoneBatch] = deque()
        """Such tombstones that other primaries have created."""
        self.postponed: dict[tuple[int, bool], deque[tuple[int, TombstoneBatch]]] = {}
        """(shard, whether from `deleted`) -> batches of postponed tombstones, each with its newest version."""
        self.rechecks: list[Recheck] = []
        """A heap with one item for each key of `postponed`."""

    def add_deleted(self, now_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any]) -> None:
        """Queue the tombstones of client deletes."""
        _add(self.deleted, now_ms, shards, versions, keys)

    def add_removed(
        self, now_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any], *, here: bool
    ) -> None:
        """Queue tombstones to which no condition can refer. `here` means that this node is their primary."""
        queue = self.removed if here else self.removed_at_backup
        _add(queue, now_ms, shards, versions, keys, sampled=len(keys) >= SAMPLE_STRIDE)

    def postpone(self, now_ms: float, shard: int, rows: Sequence[tuple[int, int, Any]], *, by_client: bool) -> None:
        """Set aside the (shard, version, key) of tombstones of `shard` that cannot be dropped yet."""
        batches = self.postponed.get((shard, by_client))
        if batches is None:
            batches = self.postponed[shard, by_client] = deque()
            heappush(self.rechecks, Recheck(now_ms + PRESSURE_MS, PRESSURE_MS, shard, by_client))
        for first in range(0, len(rows), BATCH_TOMBSTONES):
            shards, versions, keys = zip(*rows[first : first + BATCH_TOMBSTONES], strict=True)
            batches.append((max(versions), TombstoneBatch.of(now_ms, shards, versions, keys)))

    def forget(self, shards: Iterable[int]) -> None:
        """Forget the postponed tombstones of `shards`, which are being cleared. Their versions may never commit."""
        for shard in shards:
            for by_client in (False, True):
                batches = self.postponed.get((shard, by_client))
                if batches:
                    batches.clear()


def take_oldest(
    queue: deque[TombstoneBatch], count: int, is_ready: Callable[[TombstoneBatch], bool] = lambda _: True
) -> list[list[Any]]:
    """Remove the first batch, and further ready ones until there are `count` tombstones. Return the joined columns."""
    shards, versions, keys = wire.unpack(queue.popleft().columns)
    while queue and len(keys) < count and is_ready(queue[0]):
        more = wire.unpack(queue.popleft().columns)
        shards += more[0]
        versions += more[1]
        keys += more[2]
    return [shards, versions, keys]


def _add(queue: deque[TombstoneBatch], now_ms: float, *columns: Sequence[Any], sampled: bool = False) -> None:
    """Queue columns of shards, versions and keys, in batches of at most `BATCH_TOMBSTONES`."""
    count = len(columns[0])
    if 0 < count <= BATCH_TOMBSTONES:
        queue.append(TombstoneBatch.of(now_ms, *columns, sampled=sampled))
        return
    for first in range(0, count, BATCH_TOMBSTONES):
        portion = [column[first : first + BATCH_TOMBSTONES] for column in columns]
        queue.append(TombstoneBatch.of(now_ms, *portion, sampled=sampled))
