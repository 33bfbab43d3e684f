"""Remove the entries of streams that have reached their maximum age, and streams that have no others (SAFETY 54).

The header of a stream says when that is due, and every replica keeps these times in a timing wheel. A silent stream
therefore costs nothing until then, and a new primary continues where the old one has stopped. As with expiries, backups
park what is due.
"""

from __future__ import annotations

from math import inf
from typing import Final

from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.garbage import may_write_in_background
from zkv.core.node.storage.entries import unpack_entry
from zkv.core.node.streams import verbs
from zkv.core.node.transactions.step_executor import RESOLVER, StepExecutor
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of

STREAMS_AT_ONCE: Final = 32
ENTRIES_AT_ONCE: Final = 512
"""Maximum number of streams that one step visits, and of entries that it removes."""
PAUSE_MS: Final = 2.0
RETRY_MS: Final = 20
"""The delay for a stream that is locked, or whose replicas are behind."""
_EXPIRER: Final = RESOLVER._replace(batch=wire.EXPIRE_EVENT)
"""Watches report the end of a stream as an expiry."""


class StreamTrimmer:
    """Trims the streams in the shards of which this node is the primary."""

    def __init__(self, steps: StepExecutor) -> None:
        self.state = steps.state
        self.primary = steps.primary
        self._steps = steps
        self._pause_until_ms = -inf

    def tick(self) -> float:
        """Trim some of the streams that are due. Return the time of the next tick."""
        state, schedule = self.state, self.state.storage.store.collections.trims
        if not (schedule.wheel.count and state.cluster_ms) or self.primary.is_out_of_versions:
            return inf
        if state.now_ms >= self._pause_until_ms:
            due, most = schedule.take(state.cluster_ms, STREAMS_AT_ONCE), ENTRIES_AT_ONCE
            for shard, anchor in due:
                if shard not in self.primary.active:
                    schedule.wheel.park(shard, anchor)
                elif most <= 0:
                    schedule.set(shard, anchor, state.cluster_ms)
                else:
                    most -= self._trim(shard, anchor, most)
            self._pause_until_ms = state.now_ms + PAUSE_MS if due else -inf
        return max(self._pause_until_ms, state.now_ms + schedule.wheel.next_ms() - state.cluster_ms)

    def _trim(self, shard: int, anchor: bytes, most: int) -> int:
        """Trim one stream or postpone that, and return the number of entries that were removed."""
        state, store = self.state, self.state.storage.store
        name = store.value(shard, anchor)
        _, value, expires_ms = unpack_entry(store.entry(shard, name))
        is_blocked = store.locks.blocks(shard, name, writes=True) or not may_write_in_background(self.primary, shard)
        if is_blocked or 0 < expires_ms <= state.cluster_ms:
            store.collections.trims.set(shard, anchor, state.cluster_ms + RETRY_MS)
            return 0
        header = header_of(value)
        assert header is not None, "only a generation that a header names is scheduled"
        stream = Collection(state, shard, header, name)
        if verbs.expire(stream, most):
            self._steps.apply(_EXPIRER, shard, [*stream.changed_rows(), (name, None, 0)])
            state.stats.expired += 1
            state.counters["streams expired"] += 1
            return 0
        self._steps.apply(RESOLVER, shard, [*stream.changed_rows(), (name, stream.header.packed(), expires_ms)])
        state.counters["entries of streams expired"] += header.length - stream.length
        return header.length - stream.length
