"""Find the shards of a node that are much larger or much busier than its others, for the manager.

Such a shard is an *outlier*. It typically holds a one-shard namespace, a large collection or a hot key. The manager
spreads outliers over the nodes (`zkv.core.manager.shards.outliers`). A node whose data and load are even reports none.

Rates come from the sample of `traffic`. Sizes are estimated like those of `memory_survey`, but only for the few shards
that can be outliers, and only while the node's data changes. No read or write pays for either.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from heapq import nlargest
from math import ceil, inf
from typing import Final

from xxhash import xxh3_64_intdigest

from zkv.core import operations
from zkv.core.node.environment.context import NodeContext
from zkv.core.node.measurements.memory_survey import measure_shard
from zkv.core.node.measurements.traffic import Traffic
from zkv.core.node.storage.store import Store
from zkv.core.protocol.messages import REPORTED_SHARDS, OutlierReport
from zkv.core.shardmap import shard_of

FACTOR: Final = 4
"""An outlier is at least this many times as large or as busy as the node's median shard."""
FRACTION: Final = 0.05
"""It also has at least this fraction of the node's memory or operations."""
MIN_BYTES: Final = 16 * 1024 * 1024
MIN_OPERATIONS_PER_S: Final = 100
"""A smaller or quieter shard is no outlier, because its place does not matter."""
PAUSE_MS: Final = 5000.0
"""The time between two surveys."""
EXAMINED_SAMPLES: Final = 600
"""Maximum number of the traffic's samples that one survey examines."""


class OutlierSurvey:
    """The outliers of one node."""

    def __init__(self) -> None:
        self._rates: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._measured: Counter[int] = Counter()
        """The sizes that the survey in progress has found."""
        self._unmeasured: list[int] = []
        """The shards that it has yet to measure. The first is the median shard, which is measured last."""
        self._surveyed = (0, 0)
        """The version of the map and the bytes of the store when the sizes were last surveyed."""
        self._due_ms = -inf

    def advance(self, context: NodeContext, store: Store, traffic: Traffic) -> None:
        """Measure one more shard, and begin a survey if one is due. Call this with each heartbeat."""
        if self._unmeasured:
            shard = self._unmeasured.pop()
            self._measured[shard] = min(max(self._measured[shard], measure_shard(store, shard).bytes), store.bytes)
            if not self._unmeasured:
                self._sizes = _outliers(self._measured, self._measured[shard], store.bytes, MIN_BYTES)
        if context.now_ms >= self._due_ms:
            self._due_ms = context.now_ms + PAUSE_MS
            self._rates = _busy_shards(context, traffic)
            if store.bytes < MIN_BYTES:
                self._sizes = {}
                self._unmeasured = []
                self._surveyed = (0, 0)
            elif not self._unmeasured and self._surveyed != (context.map.version, store.bytes):
                self._surveyed = (context.map.version, store.bytes)
                self._choose_shards(context, store)

    def _choose_shards(self, context: NodeContext, store: Store) -> None:
        """Choose the shards to measure: those with the most entries or with large values, and the median one."""
        held = sorted(
            (n for n, shard in enumerate(context.map.shards) if context.boot in shard.replicas), key=store.count_in
        )
        self._measured = Counter()
        for size, shard, _ in store.large_values.ranked():  # a sample of a shard may miss these
            self._measured[shard] += size
        with_large_values = [shard for shard, size in self._measured.most_common(REPORTED_SHARDS) if size >= MIN_BYTES]
        candidates = {*held[-REPORTED_SHARDS:], *with_large_values}
        self._unmeasured = [held[(len(held) - 1) // 2], *sorted(candidates)] if held else []

    def report(self) -> OutlierReport | None:
        """Return the outliers that the last survey has found, or None if there are none."""
        sizes = self._sizes
        rates = self._rates
        if not sizes and not rates:
            return None
        return OutlierReport(list(sizes), list(sizes.values()), list(rates), list(rates.values()))


def _busy_shards(context: NodeContext, traffic: Traffic) -> dict[int, int]:
    """Return the operations per second of the outliers among the shards of which this node is the primary."""
    duration_ms, samples = traffic.recent(context.now_ms)
    stride = max(1, ceil(len(samples) / EXAMINED_SAMPLES))
    shards = context.map.shards
    counts: Counter[int] = Counter()
    if len(shards) < 2:  # this node has no map yet, or there is no shard to compare with
        return {}
    for first in range(0, len(samples) - stride + 1, stride):
        key, op, weight = samples[first + xxh3_64_intdigest(b"", first) % stride]  # a workload may have this period
        if op not in operations.SHARD_READS:  # the key of a scan is only a prefix
            counts[shard_of(key, len(shards))] += weight * stride
    rates = {shard: int(1000 * count / duration_ms) for shard, count in counts.items()}
    if max(rates.values(), default=0) < MIN_OPERATIONS_PER_S:
        return {}
    led = {number: rates.get(number, 0) for number, shard in enumerate(shards) if shard.primary == context.boot}
    if not led:
        return {}
    median = sorted(led.values())[(len(led) - 1) // 2]  # `statistics` is slow to import
    return _outliers(led, median, sum(led.values()), MIN_OPERATIONS_PER_S)


def _outliers(figures: Mapping[int, int], median: int, total: int, minimum: int) -> dict[int, int]:
    """Return the highest of the sizes or rates in `figures` that make their shards outliers."""
    least = max(FACTOR * median, FRACTION * total, minimum)
    highest = nlargest(REPORTED_SHARDS, figures, key=figures.__getitem__)
    return {shard: figures[shard] for shard in highest if figures[shard] >= least}
