"""What one process knows about a lock object, and which of its threads or tasks may use that object."""

from __future__ import annotations

import threading
from collections import deque
from typing import Final, NamedTuple
from weakref import WeakSet

from zkv.client.contention.key_queues import Ticket
from zkv.client.recipes.blocks import WithBlock
from zkv.client.recipes.callers import Caller
from zkv.client.recipes.lock_claims import Claim, Failure, Failures
from zkv.client.recipes.lock_line import LockLine
from zkv.client.recipes.lock_record import LockRecord
from zkv.client.recipes.lock_stamp import StampReading
from zkv.client.results import Entry
from zkv.runtime.clock import now_s

LONG_HOLD_S: Final = 0.02
"""After holding a lock for this long, a process acquires it again behind any that are waiting.

After a shorter time it does not ask, because a waiting process then polls often enough to find the lock free.
"""
ABANDONED_KEPT: Final = 64
"""How many interrupted calls an object remembers."""


class HolderTurn(NamedTuple):
    """What a holder must do for the order of the waiting callers when it releases the lock."""

    ticket: Ticket
    line: LockLine
    acquired_s: float


class LockState:
    """One process's state of a lock object. A forked child starts with a new state, as a different owner."""

    def __init__(self, name: str, ttl_s: float) -> None:
        self.key = LockRecord(name, ttl_s)
        self.abandoned: deque[LockRecord] = deque(maxlen=ABANDONED_KEPT)
        """The owners of interrupted calls. If their cleanup has met an outage, the lock may still name one of them."""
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
        self.failures = Failures()
        self._former_holders: WeakSet[Caller] = WeakSet()
        """The callers that have released a lock of their own through this object."""
        self._last_claim = self._first_busy_claim = 0
        """The numbers of the newest claim, and of the one that began the busy period."""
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

    def has_written(self, entry: Entry) -> bool:
        """Return whether this object has written the lock, so that it may replace it at once."""
        return any(key.is_ours(entry) for key in (self.key, *self.abandoned))

    # --- what a caller may see and do ---------------------------------------------------------------------------------

    def claim_of(self, caller: Caller) -> Claim | None:
        """Return the local owner if the caller has made that claim, or has renewed its lock."""
        owner = self.local_owner
        return owner if owner is not None and caller in (owner.caller, owner.recipient) else None

    def is_held_by(self, caller: Caller) -> bool:
        """Return whether the lock is valid, and the caller has acquired it or may have been handed it."""
        claim = self.claim_of(caller)
        if claim:
            claim.knows_expiry = not self.is_valid
            return not claim.knows_expiry
        failure = self.failures.get(caller)
        if failure and not failure.is_checked:
            failure.is_checked = True
            return False
        return self.is_valid and self.exclusion(caller) is None

    def exclusion(self, caller: Caller) -> Failure | None:
        """Return the failure because of which the caller may not renew or release the lock, or None if it may."""
        if self.claim_of(caller):
            return None
        owner = self.local_owner
        failure = self.failures.get(caller)
        handled = self.failures.being_handled()
        if failure is None:  # a later claim may be the handler's own retry
            if handled and owner and owner.number <= handled.last_claim:
                return handled
            return None
        may_be_handed = failure.last_claim < self._first_busy_claim and owner not in self.acquiring and not self.block
        if not may_be_handed:
            return failure
        if handled or failure.is_takeover:
            return failure
        return None

    def is_second_release(self, caller: Caller) -> bool:
        """Return whether a former holder would free the lock of another caller that is inside its `with` block.

        That caller releases the lock itself. Any other holder may have handed the lock over.
        """
        owner = self.local_owner
        if self.block is None or owner is None or owner.caller is caller:
            return False
        if owner.caller.has_ended:  # it has entered the block on behalf of another caller
            return False
        return caller in self._former_holders

    def note_release(self, caller: Caller, owner: Claim | None) -> None:
        """Remember that a caller has released its own lock. One that releases the locks of others may do so again."""
        if owner is not None and caller is owner.caller:
            self._former_holders.add(caller)

    def note_failure(self, subject: Caller | BaseException, *, is_takeover: bool = False) -> None:
        """Remember that a caller, or the code that handles an error, does not hold the lock."""
        self.failures[subject] = Failure(self._last_claim, is_takeover)

    # --- changes of the local owner -----------------------------------------------------------------------------------

    def begin_acquiring(self, claim: Claim) -> None:
        """Register a call of `acquire`, which starts a busy period if the object is not in use."""
        self.acquiring.add(claim)
        claim.number = self._last_claim = self._last_claim + 1
        if self.local_owner is None and len(self.acquiring) == 1:
            self._first_busy_claim = claim.number

    def claim_locally(self, claim: Claim) -> bool:
        """Make `claim` the local owner, unless another caller may still believe that it holds the lock."""
        with self.guard:
            owner = self.local_owner
            if owner is not None:
                is_abandoned = owner.is_abandoned and self.block is None and owner not in self.acquiring
                if self.is_valid or not (claim.repeats(owner) or is_abandoned):
                    return False
                self.note_failure(owner.caller, is_takeover=True)
                self._end_turn()
            self.local_owner = claim
            return True

    def hand_to(self, caller: Caller) -> None:
        """Treat the caller as the one that has acquired the lock."""
        self.failures.pop(caller, None)
        owner = self.local_owner
        if owner is not None:
            owner.caller, owner.runner, owner.recipient = caller, caller.runner(), None

    def release_locally(self) -> None:
        """Let other threads or tasks use this object, unless the local owner is still inside its `with` block."""
        self._end_turn()
        if self.block is None:
            self.local_owner = None

    def _end_turn(self) -> None:
        """Let the next caller of the connection acquire the lock."""
        turn = self.turn
        self.turn = None
        if turn is not None:
            if turn.line.has_waited or now_s() - turn.acquired_s >= LONG_HOLD_S:
                turn.line.expect_others()
            turn.ticket.release()

    def end_block(self) -> None:
        """Leave a `with` block.

        If the release failed, the next `acquire` must check whether this owner still has the lock.
        """
        if self.token is not None:
            self.in_doubt = True
        self.token = self.block = self.local_owner = None
        self._end_turn()

    def end_interrupted_block(self) -> None:
        """Leave a `with` block that an exception has ended before `__exit__` could do so."""
        with self.guard:
            block = self.block
            if block is not None and not block.is_running and self.block is block:
                self.end_block()
