"""Hold the long polls (AWAIT) of clients that wait for an item in a deque or a ready job in a queue.

The reply is only a hint: its version is 1 if a pop is worth trying, and 0 if the poll has merely timed out. A poll
therefore needs no lease and does not end idle mode.

The primary wakes as many waiters as there are items, in their order of arrival. It is not told when a wait is cancelled
or a client dies, so a woken client may never pop. For as long as items remain, it therefore wakes further waiters every
`RECHECK_MS`, and twice as many each time. `MAX_POLLS` abandoned polls thus delay an item by 13 of these rounds.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from zkv.core.node.collections import queues
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.registry import Key
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.replies import PendingReply
from zkv.core.protocol import wire
from zkv.core.protocol.collections import QUEUE, header_of

MAX_POLLS: Final = 8192
"""Further polls are refused as BUSY."""
FULL_RETRY_MS: Final = 200
RECHECK_MS: Final = 20.0


class _Waiters:
    """The polls on one key."""

    __slots__ = ("due_ms", "polls", "recheck_ms", "round_size", "shard", "woken")

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.polls: list[tuple[float, PendingReply]] = []
        """(end of the wait, reply), oldest first."""
        self.due_ms = -inf
        self.woken = 0
        """How many of the items are left to clients that have been woken."""
        self.recheck_ms = inf
        """When the next round wakes further waiters. Items that arrive meanwhile do not postpone it."""
        self.round_size = 0
        """How many the last round has woken, or 0 if there has been none since the key had no items."""


class ItemWaits:
    """The long polls of one node."""

    def __init__(self, primary: Primary) -> None:
        self.state = primary.state
        self.primary = primary
        self.by_key: dict[Key, _Waiters] = {}
        """Read-only for other classes."""
        self._count = 0
        self._due_ms = inf
        self._map_version = 0

    def add(self, reply: PendingReply, key: Key) -> None:
        """Hold a poll until there is an item, for at most `wire.IDLE_POLL_MS`, and not beyond its deadline."""
        if self._count >= MAX_POLLS:
            reply.busy_ms = FULL_RETRY_MS
            self._send(reply, wire.BUSY)
            return
        until_ms = min(self.state.now_ms + wire.IDLE_POLL_MS, reply.deadline_ms - wire.AWAIT_MARGIN_MS)
        reply.timing = None  # the wait is not a latency
        self.by_key.setdefault(key, _Waiters(reply.shards[0])).polls.append((until_ms, reply))
        self._count += 1
        self.on_writes((key,))

    def on_writes(self, keys: Iterable[Key]) -> None:
        """Have the polls on these keys checked at the end of this step."""
        for key in self.by_key.keys() & keys:
            self._due_ms = self.by_key[key].due_ms = -inf
            self.state.timer.request()

    def tick(self) -> float:
        """Reply to the polls that have an item, have timed out or are at the wrong node. Return the next due time."""
        state = self.state
        has_moved, self._map_version = self._map_version != state.map.version, state.map.version
        if has_moved or state.now_ms >= self._due_ms:
            for key, waiters in list(self.by_key.items()):
                if has_moved or state.now_ms >= waiters.due_ms:
                    self._count -= len(waiters.polls)
                    self._check(key, waiters)
                    self._count += len(waiters.polls)
                    if not waiters.polls:
                        del self.by_key[key]
            self._due_ms = min((waiters.due_ms for waiters in self.by_key.values()), default=inf)
        return self._due_ms

    def _check(self, key: Key, waiters: _Waiters) -> None:
        now_ms = self.state.now_ms
        if self.state.map.shards[waiters.shard].primary != self.state.boot:
            for _, reply in waiters.polls:
                self._send(reply, wire.MOVED)
            waiters.polls = []
            return
        items, due_ms = self._items(waiters.shard, key)
        wanted, waiters.woken = max(0, items - waiters.woken), items
        if not items:
            waiters.recheck_ms, waiters.round_size = inf, 0
        elif now_ms >= waiters.recheck_ms:
            waiters.recheck_ms, waiters.round_size = now_ms + RECHECK_MS, max(items, 2 * waiters.round_size)
            wanted = max(wanted, waiters.round_size)
        else:
            waiters.recheck_ms = min(waiters.recheck_ms, now_ms + RECHECK_MS)
        left = []
        for rank, (until_ms, reply) in enumerate(waiters.polls):
            if rank < wanted or now_ms >= until_ms:
                self._send(reply, wire.OK, has_item=items > 0)
            else:
                left.append((until_ms, reply))
        waiters.polls = left
        waiters.due_ms = min(due_ms, waiters.recheck_ms, *(until_ms for until_ms, _ in left))

    def _items(self, shard: int, key: Key) -> tuple[int, float]:
        """Return the number of items that a pop could get, and when that may change without a write."""
        state = self.state
        if shard not in self.primary.active or not state.cluster_ms:
            return 0, state.now_ms + RECHECK_MS
        header = header_of(state.storage.store.value(shard, key))
        if header is None or header.kind != QUEUE:
            return 0 if header is None else header.length, inf
        queue = Collection(state, shard, header)
        return queues.counts(queue)[0], state.now_ms + queues.next_due_ms(queue) - state.cluster_ms

    def _send(self, reply: PendingReply, status: int, *, has_item: bool = False) -> None:
        reply.versions = [int(has_item)]
        if status:
            reply.set_status(0, status)
        self.state.outbox.send_reply(reply)
