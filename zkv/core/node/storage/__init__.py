"""A node's data in memory, and everything that must change together with it.

- `storage`: `Storage`, which owns the data. Its methods apply changes and queue their WAL records.

The tables:

- `contents`: one table per shard, with the shard's positions, and the methods that read and measure entries.
- `store`: `Store`, which adds the methods that change entries.
- `defragmentation`: moves the entries to fresh memory.
- `tables`: the form that a table takes while it is being copied.
- `split_dict`: the form of a table with very many keys, which grows without long pauses.
- `copies`: copies of a table for scans, dumps, backfills and WAL rewrites.
- `chores`: spreads copying and freeing over many steps.
- `suffixes`: the short form of an append in the stream and the WAL.
- `stale_copies`: the copies of shards of which the node is no longer an in-sync replica.
- `overflow`: spills cold values to the WAL and reads them back.

Indexes, which are derived from the tables:

- `ordered_index`: the tuple keys of each shard, in order.
- `registry`: the members of all collections, the size of each collection, and which generations are garbage.
- `member_ranges`: the keys with which one row deletes many members.
- `anchor_index`: the work queues, and the streams that have consumer groups, in order.
- `ledger`: the keys of each namespace, and the exact size of the namespaces that have a policy.
- `key_counts`: the number of keys of each namespace.
- `selections`: reads one namespace's part of a shard through the ledger.
- `locks`: the locks of open transactions, derived from their records and intents.
- `timing_wheel`: the entries by expiry time.
- `trim_schedule`: when each stream is due to be trimmed.
- `tombstones`: the tombstones of deleted keys.
- `large_keys`: the largest values and collections.

What a write leaves behind:

- `unfinished`: the collections that loads are building aside.
- `dropped_tombstones`: how recently a key may have been deleted, after its tombstone is gone.
- `followed_streams`: the last stream that has ended under each name that has followers.
- `tails`: the entries that are not yet known to be committed.
- `sessions`: the stored results of each client's writes, which make retries idempotent.
- `renewals`: which keys are ephemeral.
- `recent_pops`: what a primary needs to undo its latest pops.
- `watch_history`: the recent writes from which watch events are taken.
- `watch_pins`: the events of open watches that the history has dropped.
- `wal_records`: the record types of the WAL, and their encoding.
- `wal_buffer`: the records of the current step, and how many appends have been synced.
- `debts`: makes writers wait for cleanup that has fallen behind.
- `kept_entries`: the entries that a returning node still has, and that a backfill can therefore skip.
"""
