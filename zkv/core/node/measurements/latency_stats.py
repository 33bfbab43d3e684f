"""Collect a node's operation counts, latency histograms and slowest recent requests.

This module reads no clock. A request is timed from the step in which it arrived to the end of the step in which its
reply was sent; the runtime reports that time once, after it has sent the frames. A request is one sample, however many
operations it holds. The time that a frame spent in the socket, waiting for the previous step to finish, is not
measured.

A wait that the caller has asked for is no latency. A long poll is therefore no sample, and the time that a request
spends in the line for a `Lock` is subtracted from its sample.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from heapq import heappush, heappushpop
from typing import Any, Final

from zkv.core import operations
from zkv.core.key_names import abbreviated, name_of, shortened
from zkv.core.node.requests.replies import PendingReply
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, UserRoute

BOUNDS_MS: Final = (0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000)
"""Upper bounds of the buckets. A histogram has one count for each, then an overflow count, then the sum of all
samples.
"""
SLOWEST: Final = 10
MINUTES: Final = 5
"""The `SLOWEST` slowest requests are kept for each of the last `MINUTES` minutes."""
KEY_CHARS: Final = 100
"""A slow request is reported with at most this many characters of its first key."""
USER_WINDOW_S: Final = 10
REPORTED_USERS: Final = 100
UNCOUNTED_STEPS: Final = 64
"""The replies of this many steps are counted together, which is several times faster than one step at a time."""
MAX_ARRIVALS: Final = 10_000
REQUEST_ID_BYTES: Final = wire.HEADER.size + 10
"""Length of the prefix of a REQUEST frame that holds the client id and the request number."""
MIXED: Final = 0
"""The operation code under which a request with several kinds of operations is counted."""
REFUSALS: Final = {
    getattr(wire, name): name.lower()
    for name in ("MOVED", "NOT_READY", "OLD_ROUTE", "BUSY", "LATE", "MAYBE", "THIN", "TOO_LARGE", "NO_ROOM", "FAR")
}
Replied = tuple[int | bytes, int, Any, float, float, bytearray | None, Address]
"""(operation, count, first key, arrival time, execution time, statuses, route) of one reply."""


def histogram() -> list[float]:
    return [0] * (len(BOUNDS_MS) + 2)


def _add(counts: list[float], took_ms: float) -> None:
    counts[bisect_left(BOUNDS_MS, took_ms)] += 1
    counts[-1] += took_ms


def _key_fields(stored: str | bytes) -> dict[str, Any]:
    name = name_of(stored)
    return {
        "key": str(name.key)[:KEY_CHARS],
        "namespace": name.namespace,
        "label": shortened(name.label(), KEY_CHARS) if name.key else "",
    }


class LatencyStats:
    """Request statistics since the node started."""

    def __init__(self) -> None:
        self.replied: list[Replied] = []
        """The replies of this step."""
        self._uncounted: list[tuple[float, list[Replied]]] = []
        """The send time and the replies of recent steps."""
        self.arrivals: dict[bytes, float] = {}
        """Request id -> arrival time, for requests that may have to wait."""
        self._operations: Counter[int] = Counter()
        self._refusals: Counter[str] = Counter()
        self._requests: defaultdict[int, list[float]] = defaultdict(histogram)
        self._waits = histogram()
        self._commits = histogram()
        """Histograms of the time from arrival to execution and, for writes, from execution to the reply."""
        self._slowest: dict[int, list[tuple[float, float, float, int, int, int, Any, str | None]]] = {}
        """Minute -> min-heap of its slowest requests: (duration, wait, reply time, operation, count, serial
        number, first key, user). The number keeps keys of different types from being compared.
        """
        self._serial = 0
        self._by_user: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """Second -> the operations of each user, for the last `USER_WINDOW_S`."""

    def record_arrival(self, frame: bytes, now_ms: float) -> None:
        if len(self.arrivals) >= MAX_ARRIVALS:
            self.arrivals.clear()  # most of these requests never got a reply
        self.arrivals.setdefault(frame[:REQUEST_ID_BYTES], now_ms)

    def exclude_wait(self, frame: bytes, since_ms: float, now_ms: float) -> None:
        """Leave an intended wait out of the time of a request. The time before and after that wait still counts."""
        request_id = frame[:REQUEST_ID_BYTES]
        if request_id in self.arrivals:
            self.arrivals[request_id] = min(now_ms, self.arrivals[request_id] + now_ms - since_ms)

    def exclude(self, reply: PendingReply) -> None:
        """Leave a request out of the statistics. Its arrival is dropped, so that it displaces none that is needed."""
        if reply.timing is not None:
            self.arrivals.pop(reply.timing[-1], None)
            reply.timing = None

    def record_sent(self, now_ms: float) -> None:
        """Add the replies of the last step to the statistics. The runtime sent them at `now_ms`."""
        if self.replied:
            self._uncounted.append((now_ms, self.replied))
            self.replied = []
            if len(self._uncounted) >= UNCOUNTED_STEPS:
                self._count_all()

    def _count_all(self) -> None:
        for sent_ms, replied in self._uncounted:
            self._count(sent_ms, replied)
        self._uncounted.clear()
        while len(self._by_user) > USER_WINDOW_S + 1:
            del self._by_user[next(iter(self._by_user))]

    def rates_of_users(self, now_ms: float) -> dict[str, float]:
        """Return the operations a second of the busiest users, over about the last `USER_WINDOW_S`."""
        self._count_all()
        seconds = [second for second in self._by_user if second >= now_ms // 1000 - USER_WINDOW_S]
        total: Counter[str] = Counter()
        for second in seconds:
            total.update(self._by_user[second])
        duration_s = max(1.0, now_ms / 1000 - min(seconds, default=0))
        return {user: count / duration_s for user, count in total.most_common(REPORTED_USERS)}

    def _count(self, now_ms: float, replied: list[Replied]) -> None:
        minute = int(now_ms // 60_000)
        slowest = self._slowest.get(minute)
        if slowest is None:
            self._slowest = {
                heap_minute: heap for heap_minute, heap in self._slowest.items() if heap_minute >= minute - MINUTES
            }
            slowest = self._slowest[minute] = []
        for op, count, key, arrived_ms, executed_ms, statuses, route in replied:
            user = route.name if isinstance(route, UserRoute) else None
            if isinstance(op, bytes):
                kinds = {kind: op.count(kind) for kind in set(op)}
                self._operations.update(kinds)
                writes = not operations.WRITES.isdisjoint(kinds)
                op = op[0] if len(kinds) == 1 else MIXED
            elif op == operations.WATCH:
                continue  # a long poll is slow by design
            else:
                self._operations[op] += 1 if op in operations.SHARD_READS else count
                writes = op in operations.WRITES
            if statuses is not None:
                self._refusals.update(
                    {REFUSALS[status]: statuses.count(status) for status in REFUSALS.keys() & statuses}
                )
            if user is not None:
                self._by_user[int(now_ms // 1000)][user] += 1 if op in operations.SHARD_READS else count
            took_ms = now_ms - arrived_ms
            _add(self._requests[op], took_ms)
            _add(self._waits, executed_ms - arrived_ms)
            if writes:
                _add(self._commits, now_ms - executed_ms)
            if len(slowest) < SLOWEST or took_ms > slowest[0][0]:
                self._serial += 1
                row = took_ms, executed_ms - arrived_ms, now_ms, op, count, self._serial, abbreviated(key), user
                if len(slowest) < SLOWEST:
                    heappush(slowest, row)
                else:
                    heappushpop(slowest, row)

    def report(self, now_ms: float) -> dict[str, Any]:
        """Return the statistics in the format of a node's STATUS message (see docs/internals/protocol.md)."""
        self._count_all()
        recent = [row for heap in self._slowest.values() for row in heap if now_ms - row[2] < MINUTES * 60_000]
        return {
            "operations": {operations.label_of(op): count for op, count in self._operations.items()},
            "requests": {operations.label_of(op): counts for op, counts in self._requests.items()},
            "waits": self._waits,
            "commits": self._commits,
            "refusals": dict(self._refusals),
            "user_rates": self.rates_of_users(now_ms),
            "slow": [
                {"took_ms": took, "waited_ms": waited, "ago_ms": now_ms - at, "op": operations.label_of(op)}
                | {"keys": count, "user": user, **_key_fields(key)}
                for took, waited, at, op, count, _, key, user in sorted(recent, reverse=True)[:SLOWEST]
            ],
        }
