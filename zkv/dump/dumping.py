"""Dumps a cluster through a client: fetches the pages that `pictures` asks for."""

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
    """Write the whole cluster, with all namespaces, into `sink`, which is only appended to, and not closed.

    `cluster_ms`: the cluster's time, for information. `timeout_s`: for each of the requests that it takes. `show`:
    called with the progress after each page. Raises ZkvError and what `sink` raises. What was written by then is
    useless.
    """

    def finish(call: Call, _: ShardMap) -> tuple[Sequence[int], Sequence[Any]]:
        if call.failures:
            raise call_error(call, kv.manager)
        versions, pages, _statuses, _sources = call.columns()
        call.batches.clear()  # calls and batches refer to each other: pages would wait for the garbage collector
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
