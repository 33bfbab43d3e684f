"""Let the retries of EXECs that have failed on the same watched keys take turns.

Redis clients retry such an EXEC at once. If N of them did so together, they would all read the same versions again, and
each commit would cost N attempts. A retry begins with a WATCH, which may come on any connection of the client's pool.
Each failure therefore makes one later WATCH of its key wait for a turn, before that WATCH reads any version.

A turn is no lock: only other retries wait for it, and every EXEC checks its watched keys. It ends with the client's
EXEC, DISCARD or UNWATCH, or after 0.1 seconds.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from zkv.client.for_gateway import KeyQueues, StoredKey, Ticket
from zkv.runtime.clock import now_ms

TURN_S: Final = 0.1
"""The longest turn. Its client may be slow, or may never send an EXEC."""
MAX_WAIT_S: Final = 2.0
"""A retry goes ahead without a turn after this time, which must be less than `limits.DEADLINE_S`."""
CONTENDED_MS: Final = 5000.0
"""How long a key counts as contended after it has failed an EXEC."""
MAX_KEYS: Final = 1024


class _Contention(NamedTuple):
    failures: int
    """The failed EXECs for which no WATCH has arrived yet."""
    until_ms: float


class WatchRetries:
    """The contended keys of one database, and the retries that wait for them."""

    def __init__(self) -> None:
        self._contended: OrderedDict[StoredKey, _Contention] = OrderedDict()
        """In the order of their last failures."""
        self._queues = KeyQueues(now_ms)

    def record_failure(self, key: StoredKey) -> None:
        """Record that an EXEC has failed because this watched key has changed."""
        earlier = self._contended.pop(key).failures if key in self._contended else 0
        self._contended[key] = _Contention(earlier + 1, now_ms() + CONTENDED_MS)
        if len(self._contended) > MAX_KEYS:
            self._contended.popitem(last=False)

    async def take_turn(self, watched: Iterable[StoredKey]) -> Ticket | None:
        """Wait for a turn if a WATCH of these keys counts as a retry. Return the ticket that can end the turn early."""
        if not (keys := self._count_retry(watched)):
            return None
        ticket, granted = self._queues.new_ticket(), asyncio.Event()
        ticket.wake = granted.set
        try:
            if not ticket.try_take((), keys):
                with suppress(TimeoutError):
                    async with asyncio.timeout(MAX_WAIT_S):
                        await granted.wait()
        finally:
            if ticket.has_turn:
                asyncio.get_running_loop().call_later(TURN_S, ticket.release)
            else:
                ticket.release()
        return ticket

    def _count_retry(self, watched: Iterable[StoredKey]) -> list[StoredKey]:
        """Match a WATCH with one failure, and return its contended keys. Return none if no failure is left for it."""
        contended = self._contended
        while contended and next(iter(contended.values())).until_ms <= now_ms():
            contended.popitem(last=False)
        keys = [key for key in watched if key in contended]
        for key in keys:
            if failures := contended[key].failures:
                contended[key] = contended[key]._replace(failures=failures - 1)
                return keys
        return []
