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
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Generator, Hashable
from itertools import count
from math import inf
from operator import attrgetter
from typing import Any, Final

from zkv.client.transactions.contention.parking import Park, do_nothing
from zkv.core.client.recent_delay import RecentDelay

LAPSE_MS: Final = 1000.0
"""How long a turn lasts unless it is renewed, besides the allowance for slow replies."""
COMMITTING: Final = object()
"""A key that each transaction across shards wants to read, and that has room for `CommitLimit.room` readers."""

_LAST: Final = 2**62
_NUMBER: Final = attrgetter("number")
MIN_ROOM: Final = 16
"""Commits may be slow for other reasons, such as a backfill. A hundred callers must then still get a turn in time."""
FIRST_ROOM: Final = 32
MAX_ROOM: Final = 128
SLOW_MS: Final = 250.0
SLOW_FACTOR: Final = 2
"""A commit is slow if it takes `SLOW_MS` and this many times as long as the fastest, which shows the latency."""


class CommitLimit:
    """Limits the number of transactions across shards that one connection commits at a time.

    Beyond some number, more commits at once are not faster, and each only takes longer. If one takes about a second,
    the nodes take it for abandoned, and its work is lost. That number depends on the machines and the transactions, so
    the limit follows the duration of the commits, as the window of TCP Vegas follows the round-trip time.

    Threads may share it, because a lost update does no harm.
    """

    def __init__(self) -> None:
        self.room = FIRST_ROOM
        self._fastest_ms = inf

    def record(self, duration_ms: float, *, is_complete: bool, is_reached: bool) -> None:
        """Adjust the limit after a commit, which may have failed early.

        `is_reached` says whether other transactions are waiting for room.
        """
        if is_complete:
            self._fastest_ms = min(self._fastest_ms, duration_ms)
        if duration_ms > max(SLOW_MS, SLOW_FACTOR * self._fastest_ms):
            self.room = max(MIN_ROOM, self.room - 1)
        elif is_complete and is_reached:
            self.room = min(MAX_ROOM, self.room + 1)


class Ticket:
    """The place of one call in the order of arrival. Its owner must `release` it."""

    __slots__ = ("_queues", "granted_ms", "has_turn", "lapses_ms", "number", "queued_for", "reads", "wake", "writes")

    def __init__(self, queues: KeyQueues, number: int) -> None:
        self._queues = queues
        self.number = number
        self.reads: set[Hashable] = set()
        """The keys that it shares with other readers. None of them is in `writes`."""
        self.writes: set[Hashable] = set()
        self.queued_for: dict[Hashable, None] = {}
        self.has_turn = False
        self.granted_ms = self.lapses_ms = 0.0
        self.wake: Callable[[], object] = do_nothing
        """Ends the `Park` step of its owner."""

    @property
    def is_ready(self) -> bool:
        """Whether its owner need not park."""
        return self.has_turn

    def try_take(self, reads: Collection[Hashable], writes: Collection[Hashable]) -> bool:
        """Want these keys in addition to any earlier ones. Return whether it has its turn, and otherwise queue it."""
        return self._queues.enter(self, reads, writes)

    def wait(self, until_ms: Callable[[float], float]) -> Generator[Park, Any, bool]:
        """Wait for the turn, and return whether it has come in time.

        `until_ms` returns the end of the wait, given how long the last turn on the ticket's keys has taken.
        """
        queues = self._queues
        turn_ms = 0.0
        while not self.has_turn:
            wait_ms = queues.check(self)
            turn_ms = queues.last_turn_ms(self) or turn_ms
            left_ms = until_ms(turn_ms) - queues.clock()
            if self.is_ready or left_ms <= 0:
                break
            yield Park(self, min(wait_ms, left_ms) / 1000)
        return self.has_turn

    def renew(self, at_most_ms: float = inf) -> None:
        """Let the turn last for its usual time from now, or for `at_most_ms` if that is shorter."""
        now_ms = self._queues.clock()
        self.lapses_ms = now_ms + min(at_most_ms, LAPSE_MS + self._queues.delay.allowance_ms(now_ms))
        if at_most_ms < LAPSE_MS:
            self._queues.wake_successors(self)

    def give_way(self) -> bool:
        """Go behind all tickets that have not done so. Return whether it has its turn."""
        self.release()
        self.number += _LAST
        return self.try_take((), ())

    def give_up(self, key: Hashable) -> None:
        """End the turn on a key that it reads, and keep the others."""
        self._queues.stop_reading(self, key)

    def release(self) -> None:
        """End the turn or the wait."""
        if self.has_turn or self.queued_for:
            self._queues.leave(self)


class _Queue:
    """The tickets that wait for one key, oldest first."""

    __slots__ = ("readers", "turn_ms", "writers")

    def __init__(self) -> None:
        self.readers: list[Ticket] = []
        self.writers: list[Ticket] = []
        self.turn_ms = 0.0
        """How long the last turn on the key has taken, unless it has lapsed."""

    def __len__(self) -> int:
        return len(self.readers) + len(self.writers)

    def is_ahead_of(self, ticket: Ticket, *, writes: bool) -> bool:
        """Return whether an older ticket waits here, unless both only read."""
        firsts = self.writers[:1]
        if writes:
            firsts += self.readers[:1]
        return min(map(_NUMBER, firsts), default=inf) < ticket.number


class KeyQueues:
    """The turns and the waiting tickets of one connection. Threads may share it."""

    def __init__(self, clock: Callable[[], float], delay: RecentDelay | None = None) -> None:
        """`clock` returns the time in milliseconds. `delay` is that of the connection whose replies a turn awaits."""
        self.clock = clock
        self.delay = delay or RecentDelay()
        self.commit_limit = CommitLimit()
        self._numbers = count()
        self._writers: dict[Hashable, Ticket] = {}
        self._readers: dict[Hashable, dict[Ticket, None]] = {}
        self._queues: dict[Hashable, _Queue] = {}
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
        return self.any_awaited(keys) or not self._writers.keys().isdisjoint(keys)

    def any_awaited(self, keys: Collection[Hashable]) -> bool:
        """Return whether a ticket waits for one of `keys`."""
        return not self._queues.keys().isdisjoint(keys)

    # --- what a ticket does -------------------------------------------------------------------------------------------

    def enter(self, ticket: Ticket, reads: Collection[Hashable], writes: Collection[Hashable]) -> bool:
        """Implement `Ticket.try_take`."""
        if os.getpid() != self._pid:  # another thread may have held the mutex at the fork
            return True
        with self._mutex:
            held: Collection[Hashable] = ()
            if ticket.has_turn:
                if ticket.writes.issuperset(writes) and (ticket.reads | ticket.writes).issuperset(reads):
                    return True
                held = self._end_turn(ticket)
            ticket.writes.update(writes)
            if reads or ticket.reads:
                ticket.reads = ticket.reads.union(reads) - ticket.writes
            if not self._try_grant(ticket):
                self._advance(held, ticket)
            return ticket.has_turn

    def leave(self, ticket: Ticket) -> None:
        """Implement `Ticket.release`."""
        if os.getpid() != self._pid:
            return
        with self._mutex:
            freed = self._end_turn(ticket) if ticket.has_turn else []
            if freed:
                for key in freed:
                    queue = self._queues.get(key)
                    if queue is not None:
                        queue.turn_ms = self.clock() - ticket.granted_ms
                self._advance(freed, ticket)
            if ticket.queued_for:
                awaited = list(ticket.queued_for)
                queues = ((key, self._queues.get(key, _Queue())) for key in awaited)
                freed = [key for key, queue in queues if ticket in queue.writers[:1] + queue.readers[:1]]
                self._unqueue(ticket, awaited)
                self._advance(freed, ticket)

    def stop_reading(self, ticket: Ticket, key: Hashable) -> None:
        """Implement `Ticket.give_up`."""
        with self._mutex:
            ticket.reads.discard(key)
            self._remove_reader(ticket, key)
            self._advance((key,), ticket)

    def check(self, ticket: Ticket) -> float:
        """End the lapsed turns for which a ticket waits, and offer it its own. Return the time until the next check."""
        with self._mutex:
            now_ms = self.clock()
            wait_ms = LAPSE_MS
            for key in list(ticket.queued_for):
                waits_for_readers = key in ticket.writes or key is COMMITTING
                readers = self._readers.get(key, ()) if waits_for_readers else ()
                for holder in filter(None, [self._writers.get(key), *readers]):
                    if holder.lapses_ms > now_ms:
                        wait_ms = min(wait_ms, holder.lapses_ms - now_ms)
                    else:
                        self._advance(self._end_turn(holder), holder)
                if ticket.queued_for and key not in self._writers and key is not COMMITTING:
                    self._advance_writer(key)  # in case an interrupted release has not done so
            if not ticket.has_turn and self._writers.keys().isdisjoint(ticket.queued_for):
                self._try_grant(ticket)
            return wait_ms

    def last_turn_ms(self, ticket: Ticket) -> float:
        """Return the longest of the last turns on the keys for which a ticket waits."""
        queues = filter(None, map(self._queues.get, list(ticket.queued_for)))
        return max((queue.turn_ms for queue in queues), default=0.0)

    def wake_successors(self, ticket: Ticket) -> None:
        """Have the first tickets that wait for a turn check it again."""
        for queue in filter(None, map(self._queues.get, ticket.writes)):
            for successor in queue.writers[:1]:
                successor.wake()

    # --- turns --------------------------------------------------------------------------------------------------------

    def _try_grant(self, ticket: Ticket) -> bool:
        """Give a ticket its turn if none of its keys is busy. Otherwise queue it."""
        if self._writers or self._readers or self._queues:  # otherwise no key can be busy
            busy = self._busy_keys(ticket)
            if busy:
                self._queue(ticket, busy)
                return False
        ticket.granted_ms = self.clock()
        ticket.lapses_ms = ticket.granted_ms + LAPSE_MS + self.delay.allowance_ms(ticket.granted_ms)
        ticket.has_turn = True
        self._writers.update(dict.fromkeys(ticket.writes, ticket))
        for key in ticket.reads:
            self._readers.setdefault(key, {})[ticket] = None
        if ticket.queued_for:
            self._unqueue(ticket, list(ticket.queued_for))
            ticket.wake()
        return True

    def _busy_keys(self, ticket: Ticket) -> set[Hashable]:
        """Return the keys on which another ticket has its turn, or is older and waits, unless both only read."""
        wanted = ticket.reads | ticket.writes
        busy = (self._writers.keys() & wanted) | (self._readers.keys() & ticket.writes)
        for key in self._queues.keys() & wanted:
            queue = self._queues.get(key)
            if queue and queue.is_ahead_of(ticket, writes=key in ticket.writes):
                busy.add(key)
        if COMMITTING in wanted and not self._has_room():
            busy.add(COMMITTING)
        return busy

    def _has_room(self) -> bool:
        return len(self._readers.get(COMMITTING, ())) < self.commit_limit.room

    def _end_turn(self, ticket: Ticket) -> list[Hashable]:
        """Free the keys of a ticket, and return those for which others wait."""
        writers = self._writers
        for key in ticket.writes:
            if writers.get(key) is ticket:
                writers.pop(key, None)
        for key in ticket.reads:
            self._remove_reader(ticket, key)
        ticket.has_turn = False
        if not self._queues:
            return []
        return _in_order(self._queues.keys() & (ticket.reads | ticket.writes))

    def _remove_reader(self, ticket: Ticket, key: Hashable) -> None:
        readers = self._readers.get(key, {})
        readers.pop(ticket, None)
        if not readers:
            self._readers.pop(key, None)

    # --- queues -------------------------------------------------------------------------------------------------------

    def _advance(self, keys: Collection[Hashable], gone: Ticket) -> None:
        """Give their turns to the tickets for which `gone` has stood in the way on `keys`, as far as that is possible.

        The readers of a key are visited only after a writer, because they may be many, and may wait for other keys.
        """
        for key in keys:
            queue = self._queues.get(key)
            if queue is None or key in self._writers:
                continue
            if key is COMMITTING:
                while queue.readers and self._has_room():
                    first = queue.readers[0]
                    self._offer(first, key)
                    self._unqueue(first, (key,))  # if it still waits, then for another key
                continue
            if key in gone.writes:
                before = queue.writers[0].number if queue.writers else inf
                for reader in queue.readers[: bisect_left(queue.readers, before, key=_NUMBER)]:
                    self._offer(reader, key)
            self._advance_writer(key)

    def _advance_writer(self, key: Hashable) -> None:
        if key in self._readers:
            return
        queue = self._queues.get(key)
        if queue is not None:
            for first in queue.writers[:1]:
                self._offer(first, key)

    def _offer(self, ticket: Ticket, key: Hashable) -> None:
        if ticket.has_turn or key not in ticket.queued_for:  # it is left over
            self._unqueue(ticket, (key,))
        else:
            self._try_grant(ticket)

    def _queue(self, ticket: Ticket, busy: set[Hashable]) -> None:
        if COMMITTING not in busy and COMMITTING in ticket.queued_for:
            self._unqueue(ticket, (COMMITTING,))
        new = busy.difference(ticket.queued_for)
        if new - {COMMITTING} and ticket.queued_for.keys() - {COMMITTING}:  # it has been overtaken
            new |= (ticket.reads | ticket.writes).difference(ticket.queued_for, (COMMITTING,))
        for key in _in_order(new):
            ticket.queued_for[key] = None
            queue = self._queues.setdefault(key, _Queue())
            tickets = queue.writers if key in ticket.writes else queue.readers
            insort(tickets, ticket, key=_NUMBER)

    def _unqueue(self, ticket: Ticket, keys: Collection[Hashable]) -> None:
        for key in keys:
            queue = self._queues.get(key, _Queue())
            for tickets in (queue.writers, queue.readers):
                at = bisect_left(tickets, ticket.number, key=_NUMBER)
                if tickets[at : at + 1] == [ticket]:
                    del tickets[at]
                elif tickets[:1] == [ticket]:  # it was left over when its number changed
                    del tickets[0]
            if not queue:
                self._queues.pop(key, None)
            ticket.queued_for.pop(key, None)


def _in_order(keys: set[Hashable]) -> list[Hashable]:
    """Return keys in an order that does not depend on their hashes. `COMMITTING` is last, so that the successor of a
    transaction on a shared key gets its room.
    """
    return list(keys) if len(keys) < 2 else sorted(keys, key=lambda key: (key is COMMITTING, repr(key)))
