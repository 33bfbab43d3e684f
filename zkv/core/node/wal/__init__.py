"""The node's side of the write-ahead log (WAL). It does no I/O: `zkv.runtime.wal` writes and reads the files.

- `records`: the record types and their encoding.
- `buffer`: the records of the current step, and how many appends have been synced.
- `port`: the interface through which the runtime takes records and recovers a node.
- `recovery`: replay at startup, and the shards that it has recovered.
- `replayed_tombstones`: which tombstones replay keeps.
- `rewrite`: segment headers, compaction, and the full rewrite after a disk failure.
- `disk_health`: what a node may send while its WAL cannot be written.
"""
