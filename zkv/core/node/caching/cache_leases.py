"""Record which keys clients may serve from their caches, and recall them before they are written (SAFETY 63, 64).

Invariant: `recall` returns a time from which no client serves the keys, and none of them is held again before then.

The node does not know which client caches which key, and never contacts a client. A writer waits only for the clock.
`zkv.core.protocol.cached_reads` defines the terms, and `serving.cache_grants` decides which keys are held.

While many writes recall keys of a namespace, the primary shortens the node leases for it, and finally grants none, so
that the writers do not spend most of their time waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from itertools import islice, takewhile
from math import inf
from typing import Final

from zkv.core.limits import MIB
from zkv.core.namespaces import Key, is_one_shard, owner_of
from zkv.core.node.entries.sizes import size_of
from zkv.core.node.environment.context import NodeContext
from zkv.core.protocol.cached_reads import KEY_LEASE_MS, NODE_LEASE_MS, NodeLease
from zkv.core.protocol.wire import new_tuple
from zkv.core.shares import share_of

MAX_KEYS: Final = 100_000
MAX_BYTES: Final = 32 * MIB
"""The limits on the keys that are held or were just recalled, and on their memory together with that of the logs."""
MEMORY_SHARE: Final = 0.1
"""The fraction of the node's memory limit that this may use in addition."""
MISSING_SHARE: Final = 0.25
"""A namespace that uses this fraction of either limit gets no further missing key held."""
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
    """The recalled keys of one namespace. It exists while a key of the namespace is held or was just recalled."""

    __slots__ = ("bytes", "entries", "floor", "granted_until_ms", "keys", "position", "recalled_ms")

    def __init__(self, position: int) -> None:
        self.entries: deque[tuple[int, float, Key]] = deque()
        """(position, time, key), oldest first."""
        self.floor = position
        """The position after which `entries` is complete."""
        self.position = position
        self.granted_until_ms = -inf
        """The time by which all node leases for the namespace have ended, on any client's clock."""
        self.keys = self.bytes = 0
        """The keys of the namespace that are held or were just recalled, and their memory with that of this log."""
        self.recalled_ms: deque[float] = deque(maxlen=int(LEASES_PER_S * NODE_LEASE_MS / MIN_LEASE_MS) + 1)
        """The times of the last requests that have recalled a key."""

    def lease_after(self, since: int, duration_ms: float) -> NodeLease:
        """Return a node lease with the recalls that a client at position `since` has missed."""
        # The client has missed nothing, or the log does not reach back to it and it starts a new lease (SAFETY 64).
        if not self.floor <= since < self.position:
            return new_tuple(NodeLease, (duration_ms, self.position, self.position, ()))
        missed = takewhile(lambda entry: entry[0] > since, reversed(self.entries))
        return NodeLease(duration_ms, since, self.position, [key for _, _, key in missed])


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
        """(when its node leases have ended, `held` or `_recalled`) of the generations that have just ended."""
        self._position = 0
        self._bytes = 0
        self._max_bytes = MAX_BYTES
        self._is_shared = False
        self._counters: deque[tuple[float, int]] = deque()
        """Recent samples of (time, the primary's counter)."""
        self.quiet_counter = 0
        """A counter of the primary that is at least `QUIET_MS` old."""
        self._sweep_ms = -inf

    # --- granting -----------------------------------------------------------------------------------------------------

    @property
    def has_node_leases(self) -> bool:
        """Whether some client may serve a key from its cache now."""
        ends_ms = [log.granted_until_ms for log in self.logs.values()]
        ends_ms += [until_ms for until_ms, _ in self._former]
        return max(ends_ms, default=-inf) > self._context.now_ms

    def lease_ms(self, namespace: str | None) -> float:
        """Return the duration of a node lease, or 0 if none is granted. It shrinks while many requests recall keys."""
        context = self._context
        log = self.logs.get(namespace)
        full_ms = full_lease_ms(context)
        while log and log.recalled_ms and log.recalled_ms[0] < context.now_ms - 1000:
            log.recalled_ms.popleft()
        if not (log and log.recalled_ms):
            return full_ms
        primaries = 1 if is_one_shard(namespace) else len(context.map.members)
        # `recalled_ms` now covers the last second. All primaries of the namespace share `LEASES_PER_S`.
        share = min(1.0, LEASES_PER_S / (len(log.recalled_ms) * primaries))
        return share * full_ms if share * NODE_LEASE_MS >= MIN_LEASE_MS else 0.0

    def hold(self, namespace: str | None, key: Key, duration_ms: int, limit_bytes: int, *, is_shared: bool) -> bool:
        """Grant a key lease, unless the key was just recalled or there is no room. Return whether it was granted.

        `limit_bytes` is the node's memory limit, or 0. If the node `is_shared` by users, a namespace gets only a share.
        """
        if key in self._recalled or (self._former and self._free_ms(key) > self._context.now_ms):
            return False
        if key not in self.held:
            self._max_bytes = min(MAX_BYTES, int(MEMORY_SHARE * limit_bytes) or MAX_BYTES)
            self._is_shared = is_shared
            if not self._has_room(namespace):
                return False
            self._add(namespace, key)
        self.held[key] = max(self.held.pop(key, -inf), self._end_of(duration_ms))
        self.is_active = True
        return True

    def has_room_for_missing(self, key: Key) -> bool:
        """Return whether a missing key may be held. Lookups of arbitrary names must leave room for existing keys."""
        log = None if key in self.held else self.logs.get(owner_of(key))
        return log is None or (log.keys < MISSING_SHARE * MAX_KEYS and log.bytes < MISSING_SHARE * self._max_bytes)

    def renew(self, namespace: str | None, since: int, duration_ms: float) -> NodeLease | None:
        """Grant a node lease to a client at position `since`. Return None if the namespace has no log."""
        log = self.logs.get(namespace)
        if log is None:
            return None
        while log.entries and log.entries[0][1] < self._context.now_ms - KEY_LEASE_MS:
            self._forget_oldest(log)  # a client that has missed it has no key lease left
        log.granted_until_ms = max(log.granted_until_ms, self._end_of(duration_ms))
        return log.lease_after(since, duration_ms)

    def _end_of(self, duration_ms: float) -> float:
        """Return when a lease that is granted now has ended, even if the client's clock is slow (SAFETY 29)."""
        return self._context.now_ms + duration_ms * (1 + self._context.settings.drift_margin)

    def _has_room(self, namespace: str | None) -> bool:
        log = self.logs.get(namespace) if self._is_shared else None
        if log and (log.keys >= share_of(MAX_KEYS) or log.bytes >= share_of(self._max_bytes)):
            return False
        return len(self.held) + len(self._recalled) < MAX_KEYS and self._bytes < self._max_bytes

    def _next_position(self) -> int:
        self._position += 1
        return self._position

    def _add(self, namespace: str | None, key: Key) -> None:
        """Count a key that is in neither `held` nor `_recalled`, and is about to enter one of them."""
        log = self.logs.get(namespace)
        if log is None:
            log = self.logs[namespace] = RecallLog(self._next_position())
            self._grow(log, LOG_OVERHEAD)
        log.keys += 1
        self._grow(log, _size_of(key))

    def _remove(self, table: dict[Key, float], key: Key) -> None:
        """Remove a key from `held` or `_recalled`, and the log of its namespace with the last key."""
        namespace = owner_of(key)
        log = self.logs[namespace]
        del table[key]
        log.keys -= 1
        self._grow(log, -_size_of(key))
        if not log.keys:
            del self.logs[namespace]
            self._bytes -= log.bytes

    def _grow(self, log: RecallLog, growth: int) -> None:
        log.bytes += growth
        self._bytes += growth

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
                # A client needs both leases to serve the key, so the write waits for the one that ends first.
                self._mark(key, min(self.held.pop(key), log.granted_until_ms))
                used[log] = None
            else:
                self._remove(self.held, key)  # its key leases have ended, so nothing needs to be recalled
        for log in used:
            log.recalled_ms.append(now_ms)
        waiting = keys if self._former else filter(self._recalled.__contains__, keys)
        return max(map(self._free_ms, waiting), default=-inf)

    def blocks(self, key: Key) -> bool:
        """Recall a key that the node itself wants to delete, and return whether the delete must wait."""
        return self.is_active and self.recall((key,)) > self._context.now_ms

    def keep_free(self, keys: Collection[Key]) -> None:
        """Keep the keys of a waiting request from being held. It could otherwise wait for one key after another.

        The request must just have recalled them.
        """
        for key in keys:
            if key not in self._recalled:
                namespace = owner_of(key)
                if not self._has_room(namespace):
                    continue  # there is no room to hold it either
                self._add(namespace, key)
            self._mark(key, -inf)

    def end_generation(self) -> None:
        """Recall all keys at once, because this node stops serving a shard.

        A later node lease must not cover an entry of that shard. It comes from a new log, whose positions are greater.
        """
        if not self.held:
            return
        until_ms = max(log.granted_until_ms for log in self.logs.values())
        self._former += (until_ms, self.held), (until_ms, self._recalled)
        self.held = {}
        self._recalled = {}
        self.logs = {}
        self._bytes = 0
        self._context.counters["generations of cache leases ended"] += 1

    def _free_ms(self, key: Key) -> float:
        """Return the time from which a key that is not held may be written."""
        return max([self._recalled.get(key, -inf), *(until_ms for until_ms, held in self._former if key in held)])

    def _log(self, log: RecallLog, key: Key) -> None:
        log.position = self._next_position()
        log.entries.append((log.position, self._context.now_ms, key))
        self._grow(log, _size_of(key))
        if len(log.entries) > LOG_KEYS:
            self._forget_oldest(log)
        self._context.counters["cached keys recalled"] += 1

    def _forget_oldest(self, log: RecallLog) -> None:
        log.floor, _, key = log.entries.popleft()
        self._grow(log, -_size_of(key))

    def _mark(self, key: Key, free_ms: float) -> None:
        """Record that a key may be written from `free_ms` on, and must not be held for a while."""
        self._recalled[key] = max(self._recalled.pop(key, -inf), free_ms, self._context.now_ms)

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
        now_ms = self._context.now_ms
        counters = self._counters
        if not counters or counters[-1][1] != counter:
            counters.append((now_ms, counter))
        while counters and counters[0][0] <= now_ms - QUIET_MS:
            self.quiet_counter = counters.popleft()[1]

    def _sweep(self) -> bool:
        """Remove the oldest records if they have lapsed. Return whether more may have."""
        now_ms = self._context.now_ms
        lapsed = _lapsed(self.held, now_ms)
        for key in lapsed:
            self._remove(self.held, key)
        quiet = _lapsed(self._recalled, now_ms - QUIET_MS - full_lease_ms(self._context))
        for key in quiet:
            self._remove(self._recalled, key)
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
