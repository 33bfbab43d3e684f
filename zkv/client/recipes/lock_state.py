"""What one process knows about a lock object, and which of its threads or tasks may use that object."""

from __future__ import annotations

import threading
from typing import Any, Final, NamedTuple

from zkv.client.contention.key_queues import Ticket
from zkv.client.recipes.blocks import WithBlock
from zkv.client.recipes.lock_line import LockLine
from zkv.client.recipes.lock_record import LockRecord
from zkv.client.recipes.lock_stamp import StampReading
from zkv.runtime.clock import now_s

LONG_HOLD_S: Final = 0.02
"""After holding a lock for this long, a process acquires it again behind any that are waiting.

After a shorter time it does not ask, because a waiting process then polls often enough to find the lock free.
"""


class HolderTurn(NamedTuple):
    """What a holder must do for the order of the waiting callers when it releases the lock."""

    ticket: Ticket
    line: LockLine
    acquired_s: float


class LockState:
    """One process's state of a lock object. A forked child starts with a new state, as a different owner."""

    def __init__(self, name: str, ttl_s: float) -> None:
        self.key = LockRecord(name, ttl_s)
        self.token: int | None = None
        self.version = self.stamp_version = 0
        self.until_s = 0.0
        self.seen = ""
        self.seen_s = 0.0
        """Another holder's lock has been in the state `seen` since at least this time. Kept between attempts."""
        self.stamp_reading: StampReading | None = None
        """The stamp that was read for `seen`, or None if it has not been read."""
        self.in_doubt = False
        """Whether the lock may have been acquired by a write that received no reply."""
        self.local_owner: Any = None
        """The thread or task that holds or is acquiring the lock through this object.

        Others that share the object wait.
        """
        self.block: WithBlock | None = None
        """The `with` block until whose end `local_owner` stays set, even if the lock is released or lost earlier."""
        self.turn: HolderTurn | None = None
        """The holder's turn among the callers of its connection."""
        self.guard = threading.Lock()
        """Makes `_claim_locally` atomic. It is never held while waiting."""

    def release_locally(self) -> None:
        """Let other threads or tasks use this object, unless the local owner is still inside its `with` block."""
        self._end_turn()
        if self.block is None:
            self.local_owner = None

    def _end_turn(self) -> None:
        """Let the next caller of the connection acquire the lock."""
        turn, self.turn = self.turn, None
        if turn is not None:
            if turn.line.has_waited or now_s() - turn.acquired_s >= LONG_HOLD_S:
                turn.line.expect_others()
            turn.ticket.release()

    def end_block(self) -> None:
        """Leave a `with` block.

        If the release failed, the next `acquire` must check whether this owner still has the lock.
        """
        self.in_doubt |= self.token is not None
        self.token = self.block = self.local_owner = None
        self._end_turn()

    def end_interrupted_block(self) -> None:
        """Leave a `with` block that an exception has ended before `__exit__` could do so."""
        with self.guard:
            if (block := self.block) is not None and not block.is_running and self.block is block:
                self.end_block()
