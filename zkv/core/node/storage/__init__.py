"""A node's data in memory.

- `storage`: `Storage`, which owns the data. Its methods apply changes and queue their WAL records.
- `store`: one table per shard, with the shard's position and commit position.
- `tables`: the form that a table takes while it is being copied.
- `copies`: copies of a table for scans, dumps, backfills and WAL rewrites.
- `chores`: spreads copying and freeing over many steps.
- `entries`: the packed form of an entry.
- `ordered_index`: the tuple keys of each shard, in order.
- `old_jobs`: recognises the keys of jobs in the format of zkv 0.1, which the store counts.
- `locks`: the locks of open transactions, derived from their records and intents.
- `suffixes`: the short form of an append in the stream and the WAL.
- `sizes`: memory accounting for keys and values.
- `tombstones` tracks the tombstones of deleted keys, and `tombstone_gc` drops them.
- `expiration`: deletes entries whose TTL has passed.
- `debts`: makes writers wait for cleanup that has fallen behind.
- `timing_wheel`: the index of entries by expiry time.
- `memory_limit`: admits, delays or refuses writes at the memory limit.
- `overflow`: spills cold values to the WAL and reads them back.
- `memory_port`: the runtime's view of the memory in use.
"""
