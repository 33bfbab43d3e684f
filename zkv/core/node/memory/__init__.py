"""Keeps a node within its memory limit, and frees the memory of entries that are no longer needed.

- `memory_limit`: admits, delays or refuses writes at the memory limit.
- `memory_port`: the runtime's view of the memory in use.

Eviction:

- `evictor`: chooses the victims according to the policy, and deletes them.
- `protected`: the keys that coordinate programs, which are never evicted.
- `eviction_share`: makes all primaries of a replicated cache evict their share.
- `sweep`: visits the keys of the active shards in turn, a bounded number at a time.
- `size_bias`: makes LRU eviction prefer large keys.
- `key_filter`: the approximate set of recently used keys for LRU eviction.

Cleanup:

- `expiration`: deletes entries whose TTL has passed.
- `tombstone_gc`: drops the tombstones of deleted keys.
- `garbage`: deletes the members of collections that no longer exist.
"""
