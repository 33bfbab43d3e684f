"""Record which keys clients may serve from their caches, and recall them before they are written (SAFETY 63, 64).

Invariant: `recall` returns a time from which no client serves the keys, and none of them is held again before then.

The node does not know which client caches which key, and never contacts a client. A writer waits only for the clock.
`zkv.core.protocol.cached_reads` defines the terms, and `serving.cache_grants` decides which keys are held.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from itertools import islice, takewhile
from math import inf
from typing import Final

from zkv.core.limits import MIB
from zkv.core.namespaces import Key, owner_of
from zkv.core.node.context import NodeContext
from zkv.core.node.sizes import size_of
from zkv.core.protocol.cached_reads import NODE_LEASE_MS, NodeLease
from zkv.core.protocol.wire import new_tuple
from zkv.core.shares import share_of

MAX_KEYS: Final = 100_000
MAX_BYTES: Final = 32 * MIB
"""The limits on the keys that are held or were just recalled, and on their memory together with that of the logs."""
MEMORY_SHARE: Final = 0.1
"""The fraction of the node's memory limit that this may use in addition."""
KEY_OVERHEAD: Final = 128
LOG_OVERHEAD: Final = 2048
"""The memory for a key in a table or a log apart from its name, and for an empty log."""
LOG_KEYS: Final = 1024
"""The length of a recall log. A client that has missed more recalls loses its entries of the namespace."""
QUIET_MS: Final = 1000.0
"""A key is not held for this long after a write or a recall."""
LEASES_PER_S: Final = 5
"""In each second, writes to a namespace wait for at most this many full node leases at all nodes together."""
MIN_LEASE_MS: Final = 1.0
"""A node grants no shorter node lease, because it would be over before the client could use it."""
SWEEP_MS: Final = 250.0
SWEPT_AT_ONCE: Final = 2048
"""The interval at which lapsed records are removed, and the number of each kind that one step removes."""


class RecallLog:
    """The recalled keys of one namespace. It exists while a key of the namespace is held."""

    __slots__ = (
        "entries",
        "floor",
        "granted_until_ms",
        "held_bytes",
        "held_keys",
        "own_bytes",
        "position",
        "recalled_ms",
    )

    def __init__(self, position: int) -> None:
        self.entries: deque[tuple[int, Key]] = deque()
        """(position, key), oldest first."""
        self.floor = position
        """The position after which `entries` is complete."""
        self.position = position
        self.granted_until_ms = -inf
        """The time by which all node leases for the namespace have ended, on any client's clock."""
        self.held_keys = self.held_bytes = 0
        self.own_bytes = LOG_OVERHEAD
        self.recalled_ms: deque[float] = deque(maxlen=int(LEASES_PER_S * NODE_LEASE_MS / MIN_LEASE_MS) + 1)
        """The times of the last requests that have recalled a key."""

    def lease_after(self, since: int, duration_ms: float) -> NodeLease:
        """Return a node lease with the recalls that a client at position `since` has missed."""
        if not self.floor <= since < self.position:
            return new_tuple(NodeLease, (duration_ms, self.position, self.position, ()))
        missed = takewhile(lambda entry: entry[0] > since, reversed(self.entries))
        return NodeLease(duration_ms, since, self.position, [key for _, key in missed])


class CacheLeases:
    """The key leases and node leases that one node has granted."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self.is_active = False
        """Whether any write may have to wait. If it is false, writers need not call this class."""
        self.held: dict[Key, float] = {}
        """Key -> when its key leases have ended, in the order of the last grants. Read-only for other classes."""
        self.logs: dict[str | None, RecallLog] = {}
        """By namespace. Read-only for other classes."""
        self._recalled: dict[Key, float] = {}
        """Key -> the time from which it may be written, for the keys that a recent write has asked for."""
        self._former: list[tuple[float, dict[Key, float]]] = []
        """(when its node leases have ended, `held`) of the generations that have just ended."""
        self._position = 0
        self._bytes, self._max_bytes = 0, MAX_BYTES
        self._counters: deque[tuple[float, int]] = deque()
        """Recent samples of (time, the primary's counter)."""
        self.quiet_counter = 0
        """A counter of the primary that is at least `QUIET_MS` old."""
        self._sweep_ms = -inf

    # --- granting -----------------------------------------------------------------------------------------------------

    def lease_ms(self, namespace: str | None) -> float:
        """Return the duration of a node lease, or 0 if none is granted. It shrinks while many requests recall keys."""
        context, log = self._context, self.logs.get(namespace)
        full_ms = full_lease_ms(context)
        while log and log.recalled_ms and log.recalled_ms[0] < context.now_ms - 1000:
            log.recalled_ms.popleft()
        if not (log and log.recalled_ms):
            return full_ms
        share = min(1.0, LEASES_PER_S / (len(log.recalled_ms) * len(context.map.members)))
        return share * full_ms if share * NODE_LEASE_MS >= MIN_LEASE_MS else 0.0

    def hold(self, namespace: str | None, key: Key, duration_ms: int, limit_bytes: int, *, is_shared: bool) -> bool:
        """Grant a key lease, unless the key was just recalled or there is no room. Return whether it was granted.

        `limit_bytes` is the node's memory limit, or 0. If the node `is_shared` by users, a namespace gets only a share.
        """
        if key in self._recalled:
            return False
        if key not in self.held:
            max_bytes = self._max_bytes = min(MAX_BYTES, int(MEMORY_SHARE * limit_bytes) or MAX_BYTES)
            if self._is_full():
                return False
            log = self.logs.get(namespace) or self._start_log(namespace)
            if is_shared and (log.held_keys >= share_of(MAX_KEYS) or log.held_bytes >= share_of(max_bytes)):
                return False
            self._count(log, key, 1)
        self.held[key] = max(self.held.pop(key, -inf), self._end_of(duration_ms))
        self.is_active = True
        return True

    def renew(self, namespace: str | None, since: int, duration_ms: float) -> NodeLease | None:
        """Grant a node lease to a client at position `since`. Return None if no key of the namespace is held."""
        if (log := self.logs.get(namespace)) is None:
            return None
        log.granted_until_ms = max(log.granted_until_ms, self._end_of(duration_ms))
        return log.lease_after(since, duration_ms)

    def _end_of(self, duration_ms: float) -> float:
        """Return when a lease that is granted now has ended, even if the client's clock is slow (SAFETY 29)."""
        return self._context.now_ms + duration_ms * (1 + self._context.settings.drift_margin)

    def _is_full(self) -> bool:
        return self._bytes >= self._max_bytes or len(self.held) + len(self._recalled) >= MAX_KEYS

    def _next_position(self) -> int:
        self._position += 1
        return self._position

    def _start_log(self, namespace: str | None) -> RecallLog:
        log = self.logs[namespace] = RecallLog(self._next_position())
        self._bytes += LOG_OVERHEAD
        return log

    def _count(self, log: RecallLog, key: Key, change: int) -> None:
        log.held_keys += change
        log.held_bytes += change * _size_of(key)
        self._bytes += change * _size_of(key)

    # --- recalling ----------------------------------------------------------------------------------------------------

    def concerns(self, key: Key) -> bool:
        """Return whether a write to `key` needs `recall`."""
        return key in self.held or self._free_ms(key) > self._context.now_ms

    def recall(self, keys: Collection[Key]) -> float:
        """Recall those of `keys` that are held, and return the time from which all may be written."""
        now_ms = self._context.now_ms
        used: dict[RecallLog, None] = {}
        for key in filter(self.held.__contains__, keys):
            if self.held[key] > now_ms:
                log = self.logs[owner_of(key)]
                self._log(log, key)
                self._mark(key, min(self.held[key], log.granted_until_ms))
                used[log] = None
            self._release(key)
        for log in used:
            log.recalled_ms.append(now_ms)
        waiting = keys if self._former else filter(self._recalled.__contains__, keys)
        return max(map(self._free_ms, waiting), default=-inf)

    def blocks(self, key: Key) -> bool:
        """Recall a key that the node itself wants to delete, and return whether the delete must wait."""
        return self.is_active and self.recall((key,)) > self._context.now_ms

    def keep_free(self, keys: Collection[Key]) -> None:
        """Keep the keys of a waiting request from being held. It could otherwise wait for one key after another."""
        for key in keys:
            if self._is_full():
                break  # no key is held while the table is full
            self._mark(key, -inf)

    def end_generation(self) -> None:
        """Recall all keys at once, because this node stops serving a shard.

        A later node lease must not cover an entry of that shard. It comes from a new log, whose positions are greater.
        """
        if not self.held:
            return
        self._former.append((max(log.granted_until_ms for log in self.logs.values()), self.held))
        self._bytes -= sum(log.held_bytes + log.own_bytes for log in self.logs.values())
        self.held, self.logs = {}, {}
        self._context.counters["generations of cache leases ended"] += 1

    def _free_ms(self, key: Key) -> float:
        """Return the time from which a key that is not held may be written."""
        return max([self._recalled.get(key, -inf), *(until_ms for until_ms, held in self._former if key in held)])

    def _log(self, log: RecallLog, key: Key) -> None:
        log.position = self._next_position()
        log.entries.append((log.position, key))
        growth = _size_of(key)
        if len(log.entries) > LOG_KEYS:
            log.floor, dropped = log.entries.popleft()
            growth -= _size_of(dropped)
        log.own_bytes += growth
        self._bytes += growth
        self._context.counters["cached keys recalled"] += 1

    def _mark(self, key: Key, free_ms: float) -> None:
        """Record that a key may be written from `free_ms` on, and must not be held for a while."""
        if key not in self._recalled:
            self._bytes += _size_of(key)
        self._recalled[key] = max(self._recalled.pop(key, -inf), free_ms, self._context.now_ms)

    def _release(self, key: Key) -> None:
        namespace = owner_of(key)
        log = self.logs[namespace]
        del self.held[key]
        self._count(log, key, -1)
        if not log.held_keys:
            del self.logs[namespace]
            self._bytes -= log.own_bytes

    # --- periodic work ------------------------------------------------------------------------------------------------

    def tick(self, counter: int) -> float:
        """Sample the primary's counter, and remove lapsed records. Return the time of the next tick."""
        now_ms = self._context.now_ms
        if now_ms < self._sweep_ms:
            return inf
        self._sweep_ms = now_ms + SWEEP_MS
        self._sample(counter)
        if self.is_active and self._sweep():
            self._sweep_ms = now_ms
            return now_ms
        return inf

    def _sample(self, counter: int) -> None:
        now_ms, counters = self._context.now_ms, self._counters
        if not counters or counters[-1][1] != counter:
            counters.append((now_ms, counter))
        while counters and counters[0][0] <= now_ms - QUIET_MS:
            self.quiet_counter = counters.popleft()[1]

    def _sweep(self) -> bool:
        """Remove the oldest records if they have lapsed. Return whether more may have."""
        now_ms = self._context.now_ms
        lapsed = _lapsed(self.held, now_ms)
        for key in lapsed:
            self._release(key)
        quiet = _lapsed(self._recalled, now_ms - QUIET_MS - full_lease_ms(self._context))
        for key in quiet:
            del self._recalled[key]
            self._bytes -= _size_of(key)
        self._former = [generation for generation in self._former if generation[0] > now_ms]
        self.is_active = bool(self.held or self._recalled or self._former)
        return SWEPT_AT_ONCE in (len(lapsed), len(quiet))


def full_lease_ms(context: NodeContext) -> float:
    """Return the longest node lease of a cluster."""
    return NODE_LEASE_MS + 2 * context.settings.round_trip_ms


def _lapsed(table: dict[Key, float], before_ms: float) -> list[Key]:
    """Return the first keys of a table, as long as their times are not after `before_ms`."""
    return list(takewhile(lambda key: table[key] <= before_ms, islice(table, SWEPT_AT_ONCE)))


def _size_of(key: Key) -> int:
    return size_of(key) + KEY_OVERHEAD
