"""Dumps a cluster through a client, by fetching the pages that `zkv.dump.snapshots` requests."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zkv import __version__
from zkv.client.operations import call_error
from zkv.client.plans import FetchMap, Many
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.dump.format import Head, Sink
from zkv.dump.snapshots import ATTEMPTS, Dumped, SnapshotWriter

if TYPE_CHECKING:
    from collections.abc import Sequence

    from zkv.client import Client
    from zkv.core.client.calls import Call
    from zkv.core.shardmap import ShardMap

__all__ = ["ATTEMPTS", "Dumped", "dump"]


def dump(
    kv: Client,
    sink: Sink,
    *,
    cluster_ms: int = 0,
    timeout_s: Duration | None = None,
    show: Callable[[Dumped], object] = lambda _: None,
) -> Dumped:
    """Write all namespaces of the cluster to `sink`, which is only appended to and is not closed.

    `cluster_ms` is the cluster time, recorded for information. `timeout_s` applies to each request. `show` is called
    with the progress after each round of pages. Raises ZkvError, or any exception of `sink`; the output is then
    unusable.
    """

    def finish(call: Call, _: ShardMap) -> tuple[Sequence[int], Sequence[Any]]:
        if call.failures:
            raise call_error(call, kv.manager)
        versions, pages, _statuses, _sources = call.columns()
        call.batches.clear()  # break the reference cycle, so that the pages are freed at once
        return versions, pages

    shard_map: ShardMap = kv._run(FetchMap(timeout_s))
    head = Head(shard_map.cluster, len(shard_map.shards), cluster_ms, f"zkv {__version__}")
    snapshots = SnapshotWriter(sink, head, random.getrandbits, attempts=ATTEMPTS)
    show(snapshots.state)
    while not snapshots.done:
        request = snapshots.next_request()
        plan = Many(
            operations.SCAN,
            request.prefixes,
            finish,
            values=request.values,
            operands=request.operands,
            shards=request.shards,
            timeout_s=timeout_s,
            stored=True,
        )
        snapshots.write_pages(*kv._run(plan))
        show(snapshots.state)
    return snapshots.state
