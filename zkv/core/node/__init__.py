"""The storage node, as a state machine without I/O: frames and the time go in, frames and WAL records come out.

Its parts are listed here from the bottom up. A part imports only parts that are listed before it, which
`tests/project/test_layering.py` checks against this list.

The data, and the state that all components share:

- `sizes`: memory accounting for keys and values.
- `entries`: the packed form of an entry.
- `events`: the inputs of a step other than frames and the time.
- `cluster_clock`: this node's estimate of cluster time.
- `tick_timer`: when the next tick is due.
- `context`: the settings, the shard map and the time of the current step.
- `pacing`: the load of the clients, and the time that it leaves for background work.
- `node_quotas`: the policies of namespaces, and this node's allowance of each quota.
- `cache_leases`: the keys that clients may serve from their caches, and their recall before a write.
- `requests/`: a request and its reply, and the queue of those that did not fit into a step.
- `storage/`: the tables, their indexes, and the WAL records of their changes.
- `access/`: what each client may do.
- `measurements/`: counters, latencies, a sample of the traffic, and the largest and busiest shards.
- `outbox`: the frames that the current step sends.
- `peers/`: the streams and leases between this node and each other node.
- `state`: `NodeState`, through which the components reach all of the above.

The components:

- `peer_silence`: which peers have stopped replying or sending.
- `announcer`: the reports of this node's release and state to the manager, which also ask for cluster time.
- `manager_link`: joining the cluster, heartbeats and idle mode. It sends the reports of the two parts above.
- `map_sync`: fetches newer shard maps.
- `wal/`: recovery, compaction, and the interface to the runtime that writes the files.
- `replication/`: primary, backup, lease renewal, takeover and backfill.
- `collections/`: the verbs of hashes, deques, sets, sorted sets, work queues and streams.
- `usage/`: the hottest and the largest keys, and the share of each namespace.
- `memory/`: the memory limit, eviction, expiration and other cleanup.
- `execution/`: staged execution of transactions and of calls on collections, and the requests that wait for locks.
- `waits/`: the long polls of clients that wait for something.
- `serving/`: client requests, from validation and deduplication to the reply.
- `fast_path`: a shortcut for frames that carry a single operation.
- `stall_monitor`: the waits of this node that make no progress.
- `abandoned_timeline`: what a node does with a map from a manager that never knew its own.
- `copy_keeper`: keeps the copies that the map no longer counts on, until they are replaced.
- `map_installer`: applies a newer shard map to the components.
- `planned_stop`: the handover of a node that is asked to stop.
- `idle_mode`: wakes the components of an idle node.

The whole:

- `frames/`: checks each frame that arrives, and passes it to its component.
- `node`: creates the components, and runs them in `Node.step`.

A write passes through these modules in order:

1. `serving.dispatcher` passes the request to `serving.handlers.keys`, which validates it. `serving.admission` checks
   the shards and recognises a retry, and `serving.executor` executes the operations. `fast_path` replaces all of these
   for most requests that hold one write and are not retries.
2. `Storage.apply` updates the store and queues a WAL record. The runtime fetches the records through `wal.port`, and
   appends them to the WAL (`zkv.runtime.wal`). The write is not committed before that has ended.
3. `replication.primary` sends the write to the backups, and `replication.backup` applies it there.
4. `replication.primary` acknowledges the write to the client once every in-sync replica has it. With
   `ack="primary"`, the reply normally does not wait for the backups (see `replication.read_leases`).
"""
