"""Eviction, which frees memory for `storage.memory_limit`.

- `evictor`: chooses the victims according to the policy, and deletes them.
- `protected`: the keys that coordinate programs, which are never evicted.
- `share`: makes all primaries of a replicated cache evict their share.
- `sweep`: visits the keys of the active shards in turn, a bounded number at a time.
- `key_filter`: the approximate set of recently used keys for LRU eviction.
"""
