"""The storage node, as a state machine without I/O: frames and the time go in, frames and WAL records come out.

- `node`: the entry point `Node.step`, which dispatches frames and runs the ticks.
- `events`: the inputs of a step other than frames and the time.
- `state`: `NodeState`, through which the components reach the state that they share. Its parts are defined in
  `context`, `outbox`, `stats`, `tick_timer`, `storage.storage`, `replication.peers` and `wal.buffer`.
- `map_sync` fetches newer shard maps, and `map_installer` applies them.
- `abandoned_timeline`: what a node does with a map from a manager that never knew its own.
- `fast_path`: a shortcut for frames that carry a single operation.
- `manager_link`: joining the cluster, heartbeats, idle mode and reports of silent peers.
- `cluster_clock`: this node's estimate of cluster time.
- `stall_monitor`: the waits of this node that make no progress.
- `latency_stats`: latency histograms and the slowest recent requests.
- `memory_survey`: the largest shards and the largest key of a node that is nearly full.
- `invariants`: the checks that the simulator runs after every step.
- `serving/`: client requests, from validation and deduplication to the reply.
- `access/`: what each client may do.
- `replication/`: primary, backup, leases, takeover and backfill.
- `transactions/`: the steps of transactions, the requests that wait for locks, and the cleanup after dead clients.
- `waits/`: the one long poll of each client that waits for something.
- `collections/`: hashes, deques, sets, sorted sets and work queues.
- `streams/`: the verbs of streams, and their trimming by age.
- `storage/`: entries, expiration and the memory limit.
- `eviction/`: the choice of the entries to evict.
- `usage/`: the hottest and the largest keys, and the share of each namespace.
- `wal/`: WAL records, recovery, compaction, and the interface to the runtime that writes the files.

A write passes through these modules in order:

1. `serving.dispatcher` passes the request to `serving.handlers.keys`, which validates it. `serving.admission` checks
   the shards and recognises a retry, and `serving.executor` executes the operations. `fast_path` replaces all of these
   for most requests that hold one write and are not retries.
2. `Storage.apply` updates the store and queues a WAL record. The runtime fetches the records through `wal.port`, and
   appends them to the WAL (`zkv.runtime.wal.writer`) before it sends any frame.
3. `replication.primary` sends the write to the backups, and `replication.backup` applies it there.
4. `replication.primary` acknowledges the write to the client once every in-sync replica has it. With
   `ack="primary"`, the reply normally does not wait for the backups (see `replication.read_leases`).
"""
