"""Keep the lines of the clients that wait for an item in a collection or a ready job in a queue.

A waiter is a shared wait (`zkv.core.node.waits`) or a long poll of its own (AWAIT). It gets only a hint that a pop is
worth trying, and so needs no lease and does not end idle mode.

The primary wakes as many waiters as there are items, in their order of arrival. A cancelled shared wait leaves the
line, but the primary is not told when a client dies, so a woken one may never pop. For as long as items remain, it
therefore wakes further waiters every `RECHECK_MS`, and twice as many each time.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from heapq import heappop, heappush
from itertools import count, islice
from math import inf
from typing import Final

from zkv.core.node.collections import queues
from zkv.core.node.collections.collection import Collection
from zkv.core.node.replication.primary import Primary
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.storage.registry import Key
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, user_of
from zkv.core.protocol.collections import QUEUE, header_of
from zkv.core.shares import Shares

MAX_POLLS: Final = 8192
"""A further AWAIT is refused as BUSY."""
FULL_RETRY_MS: Final = 200
RECHECK_MS: Final = 20.0
CHECKED_AT_ONCE: Final = 256
"""The number of lines that a step checks."""

Waiter = Callable[[int, bool], None]
"""Is called once, with OK or MOVED, and whether there is an item."""


class _Line:
    """The waiters on one key."""

    __slots__ = ("recheck_ms", "round_size", "shard", "timer_ms", "waiters", "woken")

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.waiters: OrderedDict[Waiter, None] = OrderedDict()
        self.timer_ms = inf
        """When it is checked without a write."""
        self.woken = 0
        """How many of the items are left to clients that have been woken."""
        self.recheck_ms = inf
        """When the next round wakes further waiters. Items that arrive meanwhile do not postpone it."""
        self.round_size = 0
        """How many the last round has woken, or 0 if there has been none since the key had no items."""


class ItemWaits:
    """The lines of one node."""

    def __init__(self, primary: Primary) -> None:
        self.state = primary.state
        self.primary = primary
        self.by_key: dict[Key, _Line] = {}
        """Read-only for other classes."""
        self._due: dict[Key, None] = {}
        self._timers: list[tuple[float, int, Key, Waiter | None]] = []
        """A heap of the times at which a line is checked or an AWAIT ends. None is more than `IDLE_POLL_MS` ahead."""
        self._numbers = count()
        self._polls: dict[PendingReply, tuple[Key, Waiter]] = {}
        """The AWAIT requests."""
        self._shares = Shares()
        self._map = self.state.map
        """The map of the last tick."""

    def add(self, reply: PendingReply, key: Key) -> None:
        """Hold an AWAIT until there is an item, for at most `wire.IDLE_POLL_MS`, and not beyond its deadline."""
        if len(self._polls) >= MAX_POLLS or self.state.users.lacks_share(reply.route, self._shares, MAX_POLLS):
            reply.busy_ms = FULL_RETRY_MS
            self._send(reply, wire.BUSY, False)
            return
        until_ms = min(self.state.now_ms + wire.IDLE_POLL_MS, reply.deadline_ms - wire.AWAIT_MARGIN_MS)
        reply.timing = None  # the wait is not a latency
        waiter = partial(self._send, reply)
        self._polls[reply] = key, waiter
        self._shares.add(user_of(reply.route))
        self.join(reply.shards[0], key, waiter)
        heappush(self._timers, (until_ms, next(self._numbers), key, waiter))

    def end_polls(self, is_ended: Callable[[Address], bool]) -> None:
        """Reply that there is no item to each AWAIT whose route `is_ended` selects."""
        for reply, (key, waiter) in list(self._polls.items()):
            if is_ended(reply.route) and self.leave(key, waiter):
                waiter(wire.OK, False)

    def join(self, shard: int, key: Key, waiter: Waiter) -> None:
        """Put a waiter at the end of a line."""
        if key not in self.by_key:
            self.by_key[key] = _Line(shard)
        self.by_key[key].waiters[waiter] = None
        self.on_writes((key,))

    def leave(self, key: Key, waiter: Waiter) -> bool:
        """Take a waiter out of its line, and return whether it was still there."""
        if (line := self.by_key.get(key)) is None or waiter not in line.waiters:
            return False
        del line.waiters[waiter]
        if not line.waiters:
            del self.by_key[key]
        return True

    def on_writes(self, keys: Iterable[Key]) -> None:
        """Have the lines of these keys checked at the end of this step."""
        for key in keys:
            if key in self.by_key:
                self._due[key] = None
                self.state.timer.request()

    def tick(self) -> float:
        """Wake the waiters that have an item, have timed out or are at the wrong node. Return the next due time."""
        state, timers, ended = self.state, self._timers, []
        if self._map is not state.map:
            self._follow_map()
        while timers and timers[0][0] <= state.now_ms:
            due_ms, _, key, waiter = heappop(timers)
            line = self.by_key.get(key)
            if line is not None and waiter is None and line.timer_ms == due_ms:
                line.timer_ms, self._due[key] = inf, None
            elif line is not None and waiter is not None:
                ended.append((line.shard, key, waiter))
        if self._due:
            for key in list(islice(self._due, CHECKED_AT_ONCE)):
                del self._due[key]
                if key in self.by_key:
                    self._check(key, self.by_key[key])
        for shard, key, waiter in ended:
            if self.leave(key, waiter):
                waiter(wire.OK, self._items(shard, key)[0] > 0)
        return state.now_ms if self._due else timers[0][0] if timers else inf

    def _follow_map(self) -> None:
        """Have the lines checked whose shards have changed."""
        old, self._map = self._map.shards, self.state.map
        if self.by_key:
            same = {shard for shard, (was, now) in enumerate(zip(old, self._map.shards, strict=False)) if was == now}
            self._due.update({key: None for key, line in self.by_key.items() if line.shard not in same})

    def _check(self, key: Key, line: _Line) -> None:
        now_ms = self.state.now_ms
        if self.state.map.shards[line.shard].primary != self.state.boot:
            self._wake(key, line, len(line.waiters), wire.MOVED)
            return
        items, due_ms = self._items(line.shard, key)
        wanted, line.woken = max(0, items - line.woken), items
        if not items:
            line.recheck_ms, line.round_size = inf, 0
        elif now_ms >= line.recheck_ms:
            line.recheck_ms, line.round_size = now_ms + RECHECK_MS, max(items, 2 * line.round_size)
            wanted = max(wanted, line.round_size)
        else:
            line.recheck_ms = min(line.recheck_ms, now_ms + RECHECK_MS)
        self._wake(key, line, wanted, wire.OK)
        due_ms = min(due_ms, line.recheck_ms)
        if line.waiters and due_ms < line.timer_ms:
            line.timer_ms = min(due_ms, now_ms + wire.IDLE_POLL_MS)
            heappush(self._timers, (line.timer_ms, next(self._numbers), key, None))

    def _wake(self, key: Key, line: _Line, wanted: int, status: int) -> None:
        for waiter in list(islice(line.waiters, min(wanted, len(line.waiters)))):
            self.leave(key, waiter)
            waiter(status, status == wire.OK)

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

    def _send(self, reply: PendingReply, status: int, has_item: bool) -> None:
        if self._polls.pop(reply, None) is not None:
            self._shares.add(user_of(reply.route), -1)
        reply.versions = [int(has_item)]
        if status:
            reply.set_status(0, status)
        self.state.outbox.send_reply(reply)
