"""What one process knows about a lock object, and which of its threads or tasks may use that object."""

from __future__ import annotations

import threading
from typing import Final, NamedTuple

from zkv.client.contention.key_queues import Ticket
from zkv.client.recipes.blocks import WithBlock
from zkv.client.recipes.lock_callers import Attempt, Caller, Claim, Ending, PastAttempts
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
        self.local_owner: Claim | None = None
        """The call that holds or is acquiring the lock through this object. Others that share the object wait."""
        self.acquiring: set[Claim] = set()
        """The calls of `acquire` that have not returned."""
        self.attempts = PastAttempts()
        self.block: WithBlock | None = None
        """The `with` block until whose end `local_owner` stays set, even if the lock is released or lost earlier."""
        self.turn: HolderTurn | None = None
        """The holder's turn among the callers of its connection."""
        self.guard = threading.Lock()
        """Makes `claim_locally` atomic. It is never held while waiting."""

    @property
    def is_valid(self) -> bool:
        """Whether some caller has acquired the lock, and its time to live has not run out."""
        return self.token is not None and now_s() < self.until_s

    # --- what a caller may see and do ---------------------------------------------------------------------------------

    def claim_of(self, caller: Caller) -> Claim | None:
        """Return the local owner if the caller has made that claim."""
        owner = self.local_owner
        return owner if owner is not None and caller in (owner.caller, owner.runner) else None

    def is_held_by(self, caller: Caller) -> bool:
        """Return whether the lock is valid, and the caller has acquired it or may have been handed it."""
        if claim := self.claim_of(caller):
            claim.knows_expiry = not self.is_valid
            return not claim.knows_expiry
        attempt = self.attempts.of_caller(caller)
        if attempt is not None and (attempt.ending is not Ending.RELEASED or self._has_competed(attempt)):
            return False
        return self.is_valid and self.exclusion(caller) is None

    def exclusion(self, caller: Caller) -> Ending | None:
        """Return why the caller may not renew or release the lock, or None if it may."""
        if self.claim_of(caller):
            return None
        attempt, handled = self.attempts.of_caller(caller), self.attempts.of_handled_error()
        if attempt is None or attempt.ending is Ending.RELEASED:
            return Ending.FAILED if handled and self._has_competed(handled) else None
        if attempt.ending is Ending.DISPLACED or handled or self._has_competed(attempt):
            return attempt.ending
        return None

    def _has_competed(self, attempt: Attempt) -> bool:
        """Return whether the present holder is a rival of this attempt, and not one that may hand its lock over."""
        keeps_lock = self.local_owner in self.acquiring or self.block is not None
        return keeps_lock or attempt.busy_period == self.attempts.busy_period

    # --- changes of the local owner -----------------------------------------------------------------------------------

    def begin_acquiring(self, claim: Claim) -> None:
        """Register a call of `acquire`, which starts a busy period if the object is not in use."""
        self.acquiring.add(claim)
        if self.local_owner is None and len(self.acquiring) == 1:
            self.attempts.busy_period += 1

    def claim_locally(self, claim: Claim) -> bool:
        """Make `claim` the local owner, unless another caller may still believe that it holds the lock."""
        with self.guard:
            if (owner := self.local_owner) is not None:
                has_given_up = owner.knows_expiry and self.block is None and owner not in self.acquiring
                if self.is_valid or not (claim.repeats(owner) or owner.is_orphaned or has_given_up):
                    return False
                self.attempts.record(owner.caller, Ending.DISPLACED)
                self._end_turn()
            self.local_owner = claim
            return True

    def hand_to(self, caller: Caller) -> None:
        """Treat the caller as the one that has acquired the lock."""
        self.attempts.forget(caller)
        if (owner := self.local_owner) is not None:
            owner.caller = caller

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
