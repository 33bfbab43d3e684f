"""Keeps a node within its memory limit, its disk and its quotas, and frees entries that are not needed.

- `budget`: the rules by which any of these limits admits, delays or refuses a write.
- `budgets`: finds the budgets of a write, and asks them.
- `memory_limit`: the budget of the node's memory.
- `disk_budget`: the budget of a full disk.
- `reservations`: records the growth of the transactions that are not applied yet.
- `growth`: computes by how much a write enlarges the entries.
- `memory_port`: the runtime's view of the memory in use.

Quotas:

- `policies`: finds the quota and the evictor that are responsible for a key.
- `quota`: the budget of one namespace.
- `quota_plans`: decides how a write that exceeds the allowance gets room, before anything is evicted.
- `tallies`: asks the other primaries for the present size of a namespace.

Eviction:

- `evictor`: chooses the victims according to the policy, and deletes them.
- `evictable`: measures how much an evictor could free.
- `protected`: the keys that coordinate programs, which are never evicted.
- `eviction_share`: makes all primaries of a replicated cache evict their share.
- `sweep`: visits the keys of the active shards in turn, a bounded number at a time.
- `size_bias`: makes LRU eviction prefer large keys.
- `key_filter`: the approximate set of recently used keys for LRU eviction.

Cleanup:

- `expiration`: deletes entries whose TTL has passed.
- `tombstone_gc`: drops the tombstones of deleted keys.
- `garbage`: deletes the members of collections that no longer exist.
- `trimmer`: removes the entries of streams that are too old, and streams that have no others.
- `slices`: spaces out the work of `garbage` and `trimmer`.
"""
