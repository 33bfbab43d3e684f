"""Let the retries of EXECs that have failed on the same watched keys take turns.

Redis clients retry such an EXEC at once. If N of them did so together, they would all read the same versions again, and
each commit would cost N attempts. A retry begins with a WATCH, which may come on any connection of the client's pool.
Each failure therefore makes one later WATCH of its key wait for a turn, before that WATCH reads any version.

A turn is no lock: only other retries wait for it, and every EXEC checks its watched keys. It ends with the client's
EXEC, DISCARD or UNWATCH, or after 0.1 seconds.

Unless hundreds of commands wait, none waits longer than `MAX_WAIT_S`, because its client may have a short timeout.
After that, retries are *overdue*: they go ahead without a turn, and nearly all of them fail. To leave the cluster to
the retries that have a turn, an overdue WATCH uses the versions that another WATCH has read. Its EXEC is delayed, and
fails without a request if other versions have been read by then. No other EXEC is delayed, because its client may not
retry.

Invariant: a retry uses only reads that began after its WATCH arrived. It could have made any of them itself, so its
EXEC misses no write, and fails only if the key has been written since that arrival.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from typing import Final, TypeGuard

from zkv.client.internal.keys import StoredKey
from zkv.client.internal.transactions import KeyQueues, Ticket, WatchedKey, WatchedKeyChanged, WatchedKeys
from zkv.runtime.clock import now_ms, now_s

TURN_S: Final = 0.1
"""The longest turn. Its client may be slow, or may never send an EXEC."""
MAX_WAIT_S: Final = 0.4
"""The usual limit of a wait. It must be well below one second, which is a common timeout of clients."""
OVERDUE_PER_S: Final = 500
CROWDED_WAIT_S: Final = 2.0
"""More overdue commands per second would saturate the gateway. To prevent that, a command may wait up to this long."""
SPACING_S: Final = 0.02
"""An overdue EXEC waits this long for each one that waits. The first ones thus return soon, and refill the queue."""
CONTENDED_MS: Final = 5000.0
"""How long a key counts as contended after it has failed an EXEC."""
MAX_KEYS: Final = 1024


@dataclass(slots=True)
class _Contention:
    failures: int = 0
    """The failed EXECs for which no WATCH has arrived yet."""
    until_ms: float = 0.0
    read: WatchedKey | None = None
    read_began_s: float = -inf
    """Of the reads that WATCHes have completed, the one that began last, and when it began."""


def _is_overdue(ticket: Ticket | None) -> TypeGuard[Ticket]:
    """Return whether a retry has stopped waiting without getting its turn. None stands for a WATCH that is no retry."""
    return ticket is not None and not ticket.granted_ms


class WatchRetries:
    """The contended keys of one database, and the retries that wait for them."""

    def __init__(self) -> None:
        self._contended: OrderedDict[StoredKey, _Contention] = OrderedDict()
        """In the order of their last failures."""
        self._queues = KeyQueues(now_ms)
        self._waiting_commands = self._delayed_execs = 0

    def record_failure(self, key: StoredKey) -> None:
        """Record that an EXEC has failed because this watched key has changed."""
        contention = self._contended.pop(key, _Contention())
        self._contended[key] = contention  # it moves to the end
        contention.failures += 1
        contention.until_ms = now_ms() + CONTENDED_MS
        if len(self._contended) > MAX_KEYS:
            self._contended.popitem(last=False)

    async def take_turn(self, watched: Iterable[StoredKey]) -> Ticket | None:
        """Wait for a turn if a WATCH of these keys counts as a retry. Return the ticket that can end the turn early."""
        keys = self._count_retry(watched)
        if not keys:
            return None
        ticket = self._queues.new_ticket()
        granted = asyncio.Event()
        ticket.wake = granted.set
        try:
            if not ticket.try_take(reads=(), writes=keys):
                with suppress(TimeoutError), self._waiting() as limit_s:
                    async with asyncio.timeout(limit_s):
                        await granted.wait()
        finally:
            if ticket.has_turn:
                asyncio.get_running_loop().call_later(TURN_S, ticket.release)
            else:
                ticket.release()
        return ticket

    async def read(
        self,
        keys: Collection[StoredKey],
        ticket: Ticket | None,
        arrived_s: float,
        observe: Callable[[list[StoredKey]], Awaitable[list[WatchedKey]]],
    ) -> WatchedKeys:
        """Return the state of the keys of a WATCH that arrived at `arrived_s`. `observe` reads from the cluster."""
        # To spare the cluster, a retry that got no turn reuses what other WATCHes have read since its arrival.
        reads = self._latest_reads(keys, arrived_s) if _is_overdue(ticket) else {}
        unread = [key for key in keys if key not in reads]
        if unread:
            began_s = now_s()
            for read in await observe(unread):
                reads[read.key] = read
                contention = self._contended.get(read.key)
                if contention and began_s >= contention.read_began_s:
                    contention.read = read
                    contention.read_began_s = began_s
        return reads

    async def check_overdue(self, ticket: Ticket | None, watched: WatchedKeys) -> None:
        """Let the EXEC of an overdue retry wait, and raise WatchedKeyChanged if it is then known to fail."""
        if not _is_overdue(ticket):
            return
        self._delayed_execs += 1
        try:
            with self._waiting() as limit_s:
                await asyncio.sleep(min(self._delayed_execs * SPACING_S, limit_s))
        finally:
            self._delayed_execs -= 1
        for key, latest in self._latest_reads(watched).items():
            if key in ticket.writes and latest.version != watched[key].version:  # the ticket names the contended keys
                raise WatchedKeyChanged(changed=key)

    @contextmanager
    def _waiting(self) -> Iterator[float]:
        """Count a command as waiting, and yield the longest time for which it may wait."""
        limit_s = max(MAX_WAIT_S, min(self._waiting_commands / OVERDUE_PER_S, CROWDED_WAIT_S))
        self._waiting_commands += 1
        try:
            yield limit_s
        finally:
            self._waiting_commands -= 1

    def _latest_reads(self, keys: Iterable[StoredKey], after_s: float = -inf) -> dict[StoredKey, WatchedKey]:
        """Return the latest read of each contended key among `keys`, if it began after `after_s`."""
        known = filter(None, map(self._contended.get, keys))
        return {entry.read.key: entry.read for entry in known if entry.read and entry.read_began_s > after_s}

    def _count_retry(self, watched: Iterable[StoredKey]) -> list[StoredKey]:
        """Match a WATCH with one failure, and return its contended keys. Return none if no failure is left for it."""
        contended = self._contended
        while contended and next(iter(contended.values())).until_ms <= now_ms():
            contended.popitem(last=False)
        keys = [key for key in watched if key in contended]
        for key in keys:
            if contended[key].failures:
                contended[key].failures -= 1
                return keys
        return []
