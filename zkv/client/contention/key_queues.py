"""Queue the callers of one connection for the keys that they are about to change, first come, first served.

Callers that would only conflict with each other wait here, where waiting costs no request and holds no lock. A caller
draws a `Ticket`, and has its *turn* when it gets all the keys that it wants at once. Several may read one key.

Invariants:

- A ticket waits only for turns and for older tickets, and has no turn meanwhile, so there is no deadlock.
- A ticket first queues only for the keys that are busy, and does not delay the callers of its other keys. If it later
  finds one of those busy, it queues for all, so it does not starve.
- A turn lapses unless it is renewed. A caller that is slow, stuck in an outage or interrupted at a bad moment therefore
  delays the others no longer than its locks in the cluster would.

A signal handler or a finalizer may run at any line, and may raise an exception or use the queues itself. The code here
therefore accepts entries that are missing or left over. The worst result is a conflict, or a wait until a turn lapses.
"""

from __future__ import annotations

import os
import threading
from bisect import insort
from collections.abc import Callable, Collection, Generator, Hashable
from contextlib import suppress
from itertools import count
from math import inf
from operator import attrgetter
from typing import Any, Final, NamedTuple

from zkv.client.contention.commit_limit import CommitLimit

LAPSE_MS: Final = 1000.0
"""How long a turn lasts unless it is renewed."""
COMMITTING: Final = object()
"""A key that each transaction across shards wants to read, and that has room for `CommitLimit.room` readers."""

_NUMBER: Final = attrgetter("number")


def _do_nothing() -> None:
    pass


class Park(NamedTuple):
    """A procedure step that sleeps until `ticket.wake` is called, the ticket has its turn, or `seconds` have passed."""

    ticket: Ticket
    seconds: float


class Ticket:
    """The place of one call in the order of arrival. Its owner must `release` it."""

    __slots__ = ("_queues", "granted_ms", "has_turn", "lapses_ms", "number", "queued_for", "reads", "wake", "writes")

    def __init__(self, queues: KeyQueues, number: int) -> None:
        self._queues, self.number = queues, number
        self.reads: set[Hashable] = set()
        """The keys that it shares with other readers. None of them is in `writes`."""
        self.writes: set[Hashable] = set()
        self.queued_for: dict[Hashable, None] = {}
        self.has_turn = False
        self.granted_ms = self.lapses_ms = 0.0
        self.wake: Callable[[], object] = _do_nothing
        """Ends the `Park` step of its owner."""

    def try_take(self, reads: Collection[Hashable], writes: Collection[Hashable]) -> bool:
        """Want these keys in addition to any earlier ones. Return whether it has its turn, and otherwise queue it."""
        return self._queues.enter(self, reads, writes)

    def wait(self, until_ms: Callable[[float], float]) -> Generator[Park, Any, bool]:
        """Wait for the turn, and return whether it has come in time.

        `until_ms` returns the end of the wait, given how long the last turn on the ticket's keys has taken.
        """
        queues, turn_ms = self._queues, 0.0
        while True:
            wait_ms, turn_ms = queues.check(self), queues.last_turn_ms(self) or turn_ms
            left_ms = until_ms(turn_ms) - queues.clock()
            if self.has_turn or left_ms <= 0:
                return self.has_turn
            yield Park(self, min(wait_ms, left_ms) / 1000)

    def renew(self, at_most_ms: float = inf) -> None:
        """Let the turn last for `LAPSE_MS` from now, or for `at_most_ms` if that is shorter."""
        self.lapses_ms = self._queues.clock() + min(at_most_ms, LAPSE_MS)
        if at_most_ms < LAPSE_MS:
            self._queues.wake_successors(self)

    def release(self) -> None:
        """End the turn or the wait."""
        if self.has_turn or self.queued_for:
            self._queues.leave(self)


class KeyQueues:
    """The turns and the waiting tickets of one connection. Threads may share it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock` returns the time in milliseconds."""
        self.clock = clock
        self.commit_limit = CommitLimit()
        self._numbers = count()
        self._writers: dict[Hashable, Ticket] = {}
        self._readers: dict[Hashable, dict[Ticket, None]] = {}
        self._queues: dict[Hashable, list[Ticket]] = {}
        """The tickets that wait for each key, oldest first."""
        self._turn_ms: dict[Hashable, float] = {}
        """How long the last turn has taken, for each key that has a queue."""
        self._mutex = threading.RLock()
        self._pid = os.getpid()

    def __len__(self) -> int:
        """Return the number of entries, which is 0 when all tickets have been released."""
        return len(self._writers) + len(self._readers) + len(self._queues)

    def new_ticket(self) -> Ticket:
        """Return a ticket that is younger than all others, and wants no key yet."""
        return Ticket(self, next(self._numbers))

    def any_busy(self, keys: Collection[Hashable]) -> bool:
        """Return whether a ticket has its turn to write one of `keys`, or waits for one."""
        return any(key in self._writers or key in self._queues for key in keys)

    def enter(self, ticket: Ticket, reads: Collection[Hashable], writes: Collection[Hashable]) -> bool:
        """Implement `Ticket.try_take`."""
        if os.getpid() != self._pid:  # another thread may have held the mutex at the fork
            return True
        with self._mutex:
            if (
                ticket.has_turn
                and ticket.writes.issuperset(writes)
                and (ticket.reads | ticket.writes).issuperset(reads)
            ):
                return True
            held = self._end_turn(ticket) if ticket.has_turn else ()
            ticket.writes.update(writes)
            if reads or ticket.reads:
                ticket.reads = ticket.reads.union(reads) - ticket.writes
            if not self._try_grant(ticket):
                self._advance(held)
                self.check(ticket)
            return ticket.has_turn

    def leave(self, ticket: Ticket) -> None:
        """Implement `Ticket.release`."""
        if os.getpid() != self._pid:
            return
        with self._mutex:
            freed = [*self._end_turn(ticket), *ticket.queued_for] if ticket.has_turn else list(ticket.queued_for)
            if ticket.queued_for:
                self._unqueue(ticket, list(ticket.queued_for))
            if freed:
                self._advance(freed)

    def check(self, ticket: Ticket) -> float:
        """End the lapsed turns for which a ticket waits. Return the time until it should check again."""
        with self._mutex:
            now_ms, wait_ms = self.clock(), LAPSE_MS
            for key in list(ticket.queued_for):
                for holder in [self._writers.get(key), *self._readers.get(key, ())]:
                    if holder is not None and holder.lapses_ms > now_ms:
                        wait_ms = min(wait_ms, holder.lapses_ms - now_ms)
                    elif holder is not None:
                        self._advance(self._end_turn(holder))
            self._advance(list(ticket.queued_for))  # in case an interrupted release has not done so
            return wait_ms

    def last_turn_ms(self, ticket: Ticket) -> float:
        """Return the longest of the last turns on the keys for which a ticket waits."""
        return max((self._turn_ms.get(key, 0.0) for key in list(ticket.queued_for)), default=0.0)

    def wake_successors(self, ticket: Ticket) -> None:
        """Have the first tickets that wait for a turn check it again."""
        for key in ticket.writes:
            for successor in self._queues.get(key, [])[:1]:
                successor.wake()

    def _try_grant(self, ticket: Ticket) -> bool:
        """Give a ticket its turn if none of its keys is busy. Otherwise queue it for those that are."""
        if (self._writers or self._readers or self._queues) and (busy := self._busy_keys(ticket)):
            wanted = busy
            found_before = ticket.queued_for.keys() - {COMMITTING}
            if found_before and any(key not in found_before and key is not COMMITTING for key in busy):
                wanted = [*busy, *_in_order((ticket.reads | ticket.writes) - {COMMITTING})]
            for key in wanted:
                if key not in ticket.queued_for:
                    ticket.queued_for[key] = None
                    insort(self._queues.setdefault(key, []), ticket, key=_NUMBER)
            if COMMITTING in ticket.queued_for and COMMITTING not in busy:
                self._unqueue(ticket, [COMMITTING])  # or each end of a transaction would visit it
            return False
        ticket.granted_ms = self.clock()
        ticket.lapses_ms, ticket.has_turn = ticket.granted_ms + LAPSE_MS, True
        self._writers.update(dict.fromkeys(ticket.writes, ticket))
        for key in ticket.reads:
            self._readers.setdefault(key, {})[ticket] = None
        if ticket.queued_for:
            self._unqueue(ticket, list(ticket.queued_for))
            ticket.wake()
        return True

    def _busy_keys(self, ticket: Ticket) -> list[Hashable]:
        """Return the keys on which another ticket has its turn, or is older and waits, unless both only read."""
        wanted = ticket.reads | ticket.writes
        busy = (self._writers.keys() & wanted) | (self._readers.keys() & ticket.writes)
        busy.update(key for key in self._queues.keys() & wanted if self._is_behind(ticket, key))
        if COMMITTING in wanted and len(self._readers.get(COMMITTING, ())) >= self.commit_limit.room:
            busy.add(COMMITTING)
        return _in_order(busy)

    def _is_behind(self, ticket: Ticket, key: Hashable) -> bool:
        for other in () if key is COMMITTING else self._queues.get(key, ()):
            if other.number >= ticket.number:
                break
            if key in ticket.writes or key in other.writes:
                return True
        return False

    def _end_turn(self, ticket: Ticket) -> list[Hashable]:
        """Free the keys of a ticket, and return those for which others wait."""
        writers, readers = self._writers, self._readers
        for key in ticket.writes:
            if writers.get(key) is ticket:
                writers.pop(key, None)
        for key in ticket.reads:
            if key in readers:
                readers[key].pop(ticket, None)
                if not readers[key]:
                    readers.pop(key, None)
        ticket.has_turn = False
        if not self._queues:
            return []
        awaited = _in_order(self._queues.keys() & (ticket.reads | ticket.writes))
        self._turn_ms.update(dict.fromkeys(awaited, self.clock() - ticket.granted_ms))
        return awaited

    def _advance(self, keys: Collection[Hashable]) -> None:
        """Give their turns to the first tickets that wait for `keys`, as far as that is possible."""
        for key in keys:
            queue, at = self._queues.get(key, []), 0
            while at < len(queue) and key not in self._writers:
                ticket = queue[at]
                if ticket.has_turn or key not in ticket.queued_for:  # left over
                    queue.remove(ticket)
                elif not self._try_grant(ticket) and key in ticket.queued_for:
                    if key is COMMITTING or key in ticket.writes:
                        break
                    at += 1

    def _unqueue(self, ticket: Ticket, keys: Collection[Hashable]) -> None:
        for key in keys:
            queue = self._queues.get(key, [])
            with suppress(ValueError):
                queue.remove(ticket)
            if not queue:
                self._queues.pop(key, None)
                self._turn_ms.pop(key, None)
            ticket.queued_for.pop(key, None)


def _in_order(keys: set[Hashable]) -> list[Hashable]:
    """Return keys in an order that does not depend on their hashes. `COMMITTING` is last, so that the successor of a
    transaction on a shared key gets its room.
    """
    return list(keys) if len(keys) < 2 else sorted(keys, key=lambda key: (key is COMMITTING, repr(key)))
