"""The node's side of the write-ahead log (WAL). It does no I/O: `zkv.runtime.wal` writes and reads the files.

The records themselves are defined in `storage.wal_records`, and collected in `storage.wal_buffer`.

- `port`: the interface through which the runtime takes records and recovers a node.
- `recovery`: replay at startup, and the shards that it has recovered.
- `replayed_tombstones`: which tombstones replay keeps.
- `copy_loader`: brings an adopted stale copy back into the store.
- `rewrite`: segment headers, and the records of compaction.
"""
