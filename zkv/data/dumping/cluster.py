"""Dumps a cluster: finds a cut with `barrier`, and fetches the pages that `snapshots` requests."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

from zkv import __version__
from zkv.client.internal.plans import FetchMap, Step, run_plan
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.core.namespaces import prefix_of, split
from zkv.data.dumping.barrier import Barrier
from zkv.data.dumping.ephemeral import list_ephemeral
from zkv.data.dumping.output import DumpOutput, Output
from zkv.data.dumping.snapshots import ATTEMPTS, CONCURRENT_SHARDS, Dumped, SnapshotWriter
from zkv.data.format import DumpWriter, Entries, Head, Sink
from zkv.runtime.clock import now_ms
from zkv.runtime.randomness import SYSTEM_RANDOM

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.core.shardmap import ShardMap

__all__ = ["ATTEMPTS", "Dumped", "dump", "dump_procedure", "fetch_into", "head_of", "read_positions"]


def dump(
    kv: Client,
    sink: Sink,
    *,
    namespace: str | None = None,
    cluster_ms: int = 0,
    date_ms: int = 0,
    timeout_s: Duration | None = None,
    show: Callable[[Dumped], object] = lambda _: None,
    narrow: Callable[[Entries], Entries] | None = None,
) -> Dumped:
    """Write the keys of the cluster to `sink`, which is only appended to and is not closed.

    `namespace` selects one namespace, or if empty the keys outside namespaces.

    `narrow` returns the part of a page that is written.

    `cluster_ms` is the cluster time at the date `date_ms`. Without them, a load assumes that the two were equal.

    `timeout_s` applies to each request. `show` is called with the progress after each round of pages. Raises ZkvError,
    or any exception of `sink`; the output is then unusable.
    """
    steps = dump_procedure(
        kv.manager, sink, cluster_ms, show, date_ms=date_ms, namespace=namespace, timeout_s=timeout_s, narrow=narrow
    )
    return run_plan(kv, steps)


def dump_procedure(
    manager: str,
    sink: Sink,
    cluster_ms: int,
    show: Callable[[Dumped], object],
    *,
    date_ms: int = 0,
    namespace: str | None = None,
    timeout_s: Duration | None = None,
    clock: Callable[[], float] = now_ms,
    new_scan_id: Callable[[int], int] = SYSTEM_RANDOM.getrandbits,
    concurrency: int = CONCURRENT_SHARDS,
    narrow: Callable[[Entries], Entries] | None = None,
) -> Generator[Step, Any, Dumped]:
    """Do what `dump` does, as a procedure (`zkv.client.plans`) that the simulator can run too."""
    shard_map: ShardMap = yield FetchMap(timeout_s)
    output = DumpOutput(DumpWriter(sink), head_of(shard_map, cluster_ms, date_ms), narrow)
    steps = fetch_into(
        output,
        manager,
        shard_map,
        show,
        namespace=namespace,
        timeout_s=timeout_s,
        clock=clock,
        new_scan_id=new_scan_id,
        concurrency=concurrency,
    )
    return (yield from steps)


def read_positions(kv: Client, namespace: str | None = None) -> list[int]:
    """Return the position that a dump would now record for each shard. Raises ZkvError."""

    def steps() -> Generator[Step, Any, list[int]]:
        shard_map: ShardMap = yield FetchMap(None)
        barrier = Barrier(kv.manager, shard_map, None, now_ms, "" if namespace is None else prefix_of(namespace))
        cut = yield from barrier.find_cut(ATTEMPTS)
        yield from barrier.release(len(shard_map.shards))
        return list(cut.positions)

    return run_plan(kv, steps())


def head_of(shard_map: ShardMap, cluster_ms: int, date_ms: int) -> Head:
    """Return the head of a dump that this release begins at the given time."""
    return Head(shard_map.cluster, len(shard_map.shards), cluster_ms, f"zkv {__version__}", date_ms)


def fetch_into(
    output: Output,
    manager: str,
    shard_map: ShardMap,
    show: Callable[[Dumped], object],
    *,
    namespace: str | None,
    timeout_s: Duration | None,
    clock: Callable[[], float],
    new_scan_id: Callable[[int], int],
    concurrency: int,
) -> Generator[Step, Any, Dumped]:
    """Find a cut of the cluster that has `shard_map`, and pass the pages that `output` needs of it."""
    shards = len(shard_map.shards)
    barrier = Barrier(manager, shard_map, timeout_s, clock, "" if namespace is None else prefix_of(namespace))
    try:
        cut = yield from barrier.find_cut(ATTEMPTS)
        snapshots = SnapshotWriter(output, new_scan_id, cut, attempts=ATTEMPTS, concurrency=concurrency)
        show(snapshots.state)
        while not snapshots.done:
            yield from barrier.renew(snapshots.first_needed)
            snapshots.write_pages(*(yield barrier.plan(operations.SCAN, *snapshots.next_request())))
            show(snapshots.state)
            if snapshots.has_lost_cut:
                snapshots.restart_all((yield from barrier.find_cut(ATTEMPTS)))
    except Exception:
        yield from barrier.release(shards)
        raise
    yield from barrier.release(shards)
    ephemeral = yield from list_ephemeral(manager, shards, timeout_s, new_scan_id)
    snapshots.finish([[key for key in keys if namespace in (None, split(key)[0] or "")] for keys in ephemeral])
    return snapshots.state
