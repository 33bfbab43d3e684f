"""Keep short-lived collections from displacing keys (SAFETY 54). The node's `KeyRules` say which collections these are.

Invariant: a *short-lived collection* does not count when a node admits or evicts keys, is not evicted, and nothing is
evicted for it. These collections always have a small part of the memory that keys may not use, and beyond that they
get only memory that is free.

Such a collection either expires unless its writer renews it, or is a stream that is *trimmed by size*. An entry of that
stream stays for at least `GRACE_MS`, in which its followers fetch it. After that, the trimmer removes it if the stream
is larger than `kept_bytes`. A writer that finds no room waits for the trimmer.

In a namespace with a quota, `Quota.admit_short_lived` must admit the write as well.
"""

from __future__ import annotations

from math import inf
from typing import Final

from zkv.core.limits import MIB
from zkv.core.namespaces import owner_of
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.protocol import wire

GRACE_MS: Final = 1000
ASSURED: Final = 0.05
"""The fraction of the memory limit that short-lived collections may use even on a full node."""
BORROWED: Final = 0.25
"""The fraction that they may use if the memory is free. Beyond it, only a collection that is still small may grow."""
KEPT_BYTES: Final = 32 * MIB
BURST_BYTES: Final = 128 * MIB
"""The size to which a stream is trimmed, and that at which its writers wait, whatever the memory limit."""


def least_limit_bytes(state: NodeState, key: Key) -> float:
    """Return the node's memory limit, or the quota of a key's namespace if that is less. Infinity means neither."""
    return min(state.storage.limit_bytes or inf, state.quotas.table.quotas.get(owner_of(key) or "", inf))


def kept_bytes(state: NodeState, key: Key) -> float:
    """Return the size to which a stream is trimmed, if it is trimmed by size."""
    return min(KEPT_BYTES, ASSURED / 2 * least_limit_bytes(state, key))


def stored_bytes(state: NodeState, shard: int, key: Key) -> int:
    """Return the size of a collection, in memory and on disk."""
    registry = state.storage.store.collections
    return registry.size_of(shard, key) + registry.spilled_size_of(shard, key)


def admit(state: NodeState, shard: int, key: Key, growth: int) -> int:
    """Return OK if the collection under `key` may grow, BUSY if the write must wait, and NO_ROOM if it is refused."""
    storage = state.storage
    limit = state.storage.limit_bytes or inf
    size = stored_bytes(state, shard, key)
    is_small = size <= kept_bytes(state, key)
    will_shrink = state.key_rules.is_trimmed_by_size(key) and not is_small
    total = storage.store.collections.short_lived_bytes + growth
    is_free = storage.used_bytes + growth <= limit
    is_assured = growth <= 0 or total <= ASSURED * limit
    may_borrow = total <= BORROWED * limit or is_small
    fits = is_assured or (is_free and may_borrow)
    exceeds_burst = will_shrink and size > BURST_BYTES
    if fits and not exceeds_burst:
        return wire.OK
    if not will_shrink or growth > limit:
        return wire.NO_ROOM
    hasten_trimmer(state, shard, key)
    return wire.BUSY


def hasten_trimmer(state: NodeState, shard: int, key: Key) -> None:
    """Make the trimmer visit a stream whose header was written under a higher limit, or under none."""
    registry = state.storage.store.collections
    anchor = registry.live_anchor(shard, key)
    if anchor is not None and registry.trims.due_ms.get(anchor, inf) > state.cluster_ms + 2 * GRACE_MS:
        registry.trims.set(shard, anchor, state.cluster_ms)
        state.timer.request()
