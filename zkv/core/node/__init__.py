"""The storage node, as a state machine without I/O: frames and the time go in, frames and WAL records come out.

- `node`: the entry point `Node.step`, which dispatches frames, installs shard maps and runs the timers.
- `state`: `NodeState`, the data and the output buffers that all components of the node share.
- `fast_path`: a shortcut for frames that carry a single operation.
- `manager_link`: joining the cluster, heartbeats, idle mode and reports of silent peers.
- `cluster_clock`: this node's estimate of cluster time.
- `latency_stats`: latency histograms and the slowest recent requests.
- `invariants`: the checks that the simulator runs after every step.
- `serving/`: client requests, from validation and deduplication to the reply.
- `replication/`: primary, backup, leases, takeover and backfill.
- `storage/`: entries, expiration, the memory limit, WAL records and WAL recovery.

A write passes through these modules in order:

1. `serving.executor` validates the request and deduplicates retries against `serving.sessions`.
2. `NodeState.apply` updates the store and queues the WAL record (`storage.wal_records`). The runtime fetches the
   records with `Node.take_wal_records` and appends them to the WAL (`zkv.runtime.wal`) before it sends any frame.
3. `replication.primary` sends the write to the backups, and `replication.backup` applies it there.
4. `replication.primary` acknowledges the write to the client once every in-sync replica has it.
"""
