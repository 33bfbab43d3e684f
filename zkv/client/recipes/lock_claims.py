"""The calls of `acquire` on one lock object, and those of them that have failed.

Any thread may renew or release a lock that another one has acquired, because programs hand locks over. But the cleanup
of a caller whose own `acquire` has failed must not free the lock of the holder. The object therefore remembers each
caller's last failure, and its *busy period*, a time in which the object always had a holder or a waiter. A caller has
competed with every holder of that period. The holder of a later one may have handed the lock to it.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary

from zkv.client.recipes.callers import Caller, Runner, has_exited

MAX_CAUSES: Final = 16
"""How far a chain of exceptions is followed. It can be a cycle."""


@dataclass(eq=False)
class Claim:
    """One call of `acquire`, and the time for which it holds the lock."""

    caller: Caller
    runner: Runner
    """Who runs the call. This is a task of its own under `asyncio.gather`, and under `wait_for` in Python 3.11."""
    number: int = 0
    """Its position among the claims of the object."""
    knows_expiry: bool = False
    """Whether the caller has been told that it no longer holds the lock. It may then never call `release`."""
    recipient: Caller | None = None
    """The last other caller that has renewed the lock. It was handed the lock, and may believe that it holds it."""

    def repeats(self, earlier: Claim) -> bool:
        """Return whether the caller would wait for itself if it waited for the earlier claim."""
        if self.runner is earlier.runner:
            return True
        return self.caller is earlier.caller and has_exited(earlier.runner)

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody can be expected to release the lock after it has expired.

        The end of a pool's job is not enough, because the code that awaited `to_thread(lock.acquire)` is still at work.
        """
        has_given_up = self.knows_expiry and self.recipient is None
        if has_given_up:
            return True
        return has_exited(self.caller.runner()) and has_exited(self.runner)


@dataclass
class Failure:
    """A caller has not got the lock, or has lost it."""

    last_claim: int
    """The number of the newest claim at that time."""
    is_takeover: bool = False
    """Whether another caller has taken its expired lock over, and it has not yet got `LockLost`."""
    is_checked: bool = False
    """Whether it has read `held` since, as a cleanup does."""


class Failures(WeakKeyDictionary[Caller | BaseException, Failure]):
    """The failures on one lock object, by their callers and by the errors that they have raised."""

    def being_handled(self) -> Failure | None:
        """Return the failure whose error the running code handles, in an `except` or `finally` clause.

        This also identifies a caller that has let another thread or task make the attempt.
        """
        error = sys.exception()
        for _ in range(MAX_CAUSES):
            if error is None:
                break
            if type(error).__hash__ is object.__hash__ and error in self:
                return self[error]
            error = error.__cause__ or error.__context__
        return None
