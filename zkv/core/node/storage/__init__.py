"""A node's data in memory, and the WAL records that make it durable.

The WAL records are defined in `wal_records` and queued by the methods of `NodeState` that change data. This package
does no I/O: `zkv.runtime.wal` writes and reads the files.

- `store`: one table per shard, with the shard's position and commit position.
- `entries`: the packed form of an entry.
- `sizes`: memory accounting for keys and values.
- `tombstones`: when the tombstones of deleted keys are dropped.
- `expiration`: deletes entries whose TTL has passed.
- `timing_wheel`: the index of entries by expiry time.
- `memory_limit`: refuses writes or evicts entries at the memory limit.
- `key_filter`: the approximate set of recently used keys for LRU eviction.
- `overflow`: spills cold values to the WAL and reads them back.
- `wal_records`: the record types and their encoding.
- `wal_recovery`: replay at startup, segment headers and compaction.
- `disk_health`: what a node may send while its WAL cannot be written.
"""
