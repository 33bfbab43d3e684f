"""Writes the next link of a chain from a running cluster: a full dump, or an increment over a baseline."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from zkv.client.internal.plans import FetchMap, Step, run_plan
from zkv.core.durations import Duration
from zkv.data.dumping.barrier import Cut
from zkv.data.dumping.cluster import Dumped, fetch_into, head_of
from zkv.data.dumping.output import ShardEnd
from zkv.data.dumping.snapshots import CONCURRENT_SHARDS
from zkv.data.format import DumpWriter, Entries, Head, Sink
from zkv.data.increments.baseline import EMPTY_SHARD, Baseline, Comparison, ShardBaseline
from zkv.data.increments.format import IncrementWriter, Totals
from zkv.data.increments.links import Link
from zkv.data.increments.rows import rows_of
from zkv.runtime.clock import now_ms
from zkv.runtime.randomness import SYSTEM_RANDOM
from zkv.runtime.system import wall_us

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.core.shardmap import ShardMap


def back_up(
    kv: Client,
    sink: Sink,
    baseline: Baseline | None,
    *,
    cluster_ms: int,
    date_ms: int,
    timeout_s: Duration | None = None,
) -> Baseline:
    """Write the link that follows `baseline` to `sink`, and return the new link's baseline.

    The link is a full dump if `baseline` is None or is of another cluster. Its `parent` is then None. The other
    arguments and the errors are those of `dumping.cluster.dump`.
    """
    steps = back_up_procedure(kv.manager, sink, baseline, cluster_ms=cluster_ms, date_ms=date_ms, timeout_s=timeout_s)
    return run_plan(kv, steps)


def _date_rounded_up_ms() -> int:
    return wall_us() // 1000 + 1


def back_up_procedure(
    manager: str,
    sink: Sink,
    baseline: Baseline | None,
    *,
    cluster_ms: int,
    date_ms: int,
    timeout_s: Duration | None = None,
    show: Callable[[Dumped], object] = lambda _: None,
    date: Callable[[], int] = _date_rounded_up_ms,
    clock: Callable[[], float] = now_ms,
    new_scan_id: Callable[[int], int] = SYSTEM_RANDOM.getrandbits,
    concurrency: int = CONCURRENT_SHARDS,
) -> Generator[Step, Any, Baseline]:
    """Do what `back_up` does, as a procedure (`zkv.client.plans`). `date` gives the date of the cut, which is not 0."""
    shard_map: ShardMap = yield FetchMap(timeout_s)
    head = head_of(shard_map, cluster_ms, date_ms)
    output: FullOutput | IncrementOutput
    if baseline is not None and _is_same_cluster(baseline.link.head, head):
        output = IncrementOutput(sink, head, date, baseline)
    else:
        output = FullOutput(sink, head, date)
    yield from fetch_into(
        output,
        manager,
        shard_map,
        show,
        namespace=None,
        timeout_s=timeout_s,
        clock=clock,
        new_scan_id=new_scan_id,
        concurrency=concurrency,
    )
    return Baseline(output.link, output.shards)


def _is_same_cluster(old: Head, new: Head) -> bool:
    return old.cluster == new.cluster and old.shards == new.shards


class _LinkOutput:
    """What the `Output` of both kinds of links does: it dates the cut, and builds the next baseline."""

    link: Link
    """Valid after `finish`, like `shards`."""

    def __init__(self, head: Head, date: Callable[[], int], old: Sequence[ShardBaseline]) -> None:
        self._head = head
        self._date = date
        self._old = old
        self._cut_date_ms = 0
        self._positions: Sequence[int] = ()
        self._comparisons: dict[int, Comparison] = {}
        """Those of the shards in progress."""
        self.shards = list(old)

    def start(self, cut: Cut) -> Iterable[int]:
        self._cut_date_ms = self._date()
        self._positions = cut.positions
        self._comparisons = {}
        self.shards = list(self._old)
        return range(len(cut.positions))

    def begin(self, shard: int) -> int:
        comparison = self._comparisons[shard] = Comparison(self._old[shard])
        return comparison.since

    def keep(self, shard: int, versions: bytes) -> bool:
        return self._comparisons[shard].keep(versions)

    def complete(self, shard: int, attempt: int) -> int:
        self.shards[shard] = self._comparisons.pop(shard).result(self._positions[shard])
        return self.shards[shard].keys


class FullOutput(_LinkOutput):
    """The `Output` that writes the dump with which a chain begins."""

    def __init__(self, sink: Sink, head: Head, date: Callable[[], int]) -> None:
        super().__init__(head, date, [EMPTY_SHARD] * head.shards)
        self._writer = DumpWriter(sink, with_member_versions=True)
        self._writer.head(head)
        self._attempt_bytes: Counter[tuple[int, int]] = Counter()

    @property
    def written_bytes(self) -> int:
        return self._writer.bytes

    def write(self, page: Entries) -> None:
        self._comparisons[page.shard].changes_in(rows_of(page))
        before = self.written_bytes
        self._writer.entries(page)
        self._attempt_bytes[page.shard, page.attempt] += self.written_bytes - before

    def finish(self, ends: Sequence[ShardEnd]) -> None:
        for end in ends:
            self._writer.end(*end)
            del self._attempt_bytes[end.shard, end.attempt]  # only abandoned attempts remain
        keys = self._writer.foot(self._cut_date_ms).records
        data_bytes = self.written_bytes - self._attempt_bytes.total()
        self.link = Link(
            self._writer.checksum, None, self._head, self._cut_date_ms, keys, data_bytes, self.written_bytes
        )


class IncrementOutput(_LinkOutput):
    """The `Output` that writes an increment."""

    def __init__(self, sink: Sink, head: Head, date: Callable[[], int], baseline: Baseline) -> None:
        super().__init__(head, date, baseline.shards)
        self._parent = baseline.link
        self._writer = IncrementWriter(sink, baseline.link.id, head)

    @property
    def written_bytes(self) -> int:
        return self._writer.bytes

    def start(self, cut: Cut) -> Iterable[int]:
        return filter(self._has_changed, super().start(cut))

    def _has_changed(self, shard: int) -> bool:
        """Return whether a shard differs from the parent. It may have gone back to a lower position (SAFETY 49)."""
        return self._positions[shard] != self._old[shard].position

    def write(self, page: Entries) -> None:
        changes = self._comparisons[page.shard].changes_in(rows_of(page))
        if changes.rows.keys:
            self._writer.changes(changes)

    def complete(self, shard: int, attempt: int) -> int:
        for changes in self._comparisons[shard].deletions(shard, attempt):
            self._writer.changes(changes)
        return super().complete(shard, attempt)

    def finish(self, ends: Sequence[ShardEnd]) -> None:
        for end in ends:
            if self._has_changed(end.shard):
                self._writer.end(end)
            elif end.ephemeral:
                self._writer.end(end._replace(attempt=0))  # an attempt for an earlier cut must not count
        growth = sum(shard.data_bytes for shard in self.shards) - sum(shard.data_bytes for shard in self._old)
        keys = sum(shard.keys for shard in self.shards)
        totals = Totals(self._cut_date_ms, keys, max(0, self._parent.data_bytes + growth))
        self._writer.foot(totals)
        self.link = Link(self._writer.checksum, self._parent.id, self._head, *totals, self.written_bytes)
