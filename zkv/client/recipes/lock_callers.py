"""Tell apart the threads and tasks that share a lock object.

Any thread may renew or release a lock that another one has acquired, because programs hand locks over. But the cleanup
of a caller whose own `acquire` has failed must not free the lock of the holder. The object therefore remembers how the
last attempt of each caller has ended, and in which *busy period*, a time in which it always had a holder or a waiter.
A caller has competed with every holder of its busy period. The holder of a later one may have handed the lock to it.
"""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

Caller = Any
"""A thread, a greenlet or an asyncio task."""

MAX_CAUSES: Final = 16
"""How far a chain of exceptions is followed. It can be a cycle."""


def current_thread() -> Caller:
    """Return the calling greenlet or thread."""
    # Under eventlet, `threading.current_thread` is the same for all greenlets that `spawn_n` has started.
    greenlet = sys.modules.get("greenlet")
    if greenlet is not None and (current := greenlet.getcurrent()).parent is not None:
        return current
    return threading.current_thread()


def current_task() -> Caller:
    """Return the calling task, or the calling thread outside of a task."""
    import asyncio  # imported late, because blocking programs do not need it

    try:
        return asyncio.current_task() or current_thread()
    except RuntimeError:
        return current_thread()


def has_exited(caller: Caller) -> bool:
    """Return whether the thread, greenlet or task has finished."""
    if hasattr(caller, "is_alive"):
        return not caller.is_alive()
    return bool(caller.dead if hasattr(caller, "dead") else caller.done())


@dataclass(eq=False)
class Claim:
    """One call of `acquire`, and the time for which it holds the lock."""

    caller: Caller
    runner: Caller
    """Who runs the call. This is a task of its own under `asyncio.gather`, and under `wait_for` in Python 3.11."""
    knows_expiry: bool = False
    """Whether the caller has been told that it no longer holds the lock. It may then never call `release`."""

    def repeats(self, earlier: Claim) -> bool:
        """Return whether the caller would wait for itself if it waited for the earlier claim."""
        return self.runner is earlier.runner or (self.caller is earlier.caller and has_exited(earlier.runner))

    @property
    def is_orphaned(self) -> bool:
        """Whether both the caller and the runner have finished."""
        return has_exited(self.caller) and has_exited(self.runner)


class Ending(Enum):
    """Why a caller of `acquire` does not hold the lock."""

    RELEASED = auto()
    FAILED = auto()
    """It has not got the lock, or has been told that it has lost it."""
    DISPLACED = auto()
    """Another caller has taken its expired lock over, and it has not yet got `LockLost`."""


class Attempt(NamedTuple):
    """How and when the last attempt of a caller has ended."""

    ending: Ending
    busy_period: int


class PastAttempts:
    """The attempts on one lock object, for as long as their callers or their errors exist."""

    def __init__(self) -> None:
        self.busy_period = 0
        self._attempts: WeakKeyDictionary[Caller | BaseException, Attempt] = WeakKeyDictionary()

    def record(self, subject: Caller | BaseException, ending: Ending) -> None:
        """Remember the end of an attempt under its caller, or under the error that it has raised."""
        self._attempts[subject] = Attempt(ending, self.busy_period)

    def forget(self, caller: Caller) -> None:
        """Treat the caller like one that has never made an attempt."""
        self._attempts.pop(caller, None)

    def of_caller(self, caller: Caller) -> Attempt | None:
        """Return the last attempt of the caller."""
        return self._attempts.get(caller)

    def of_handled_error(self) -> Attempt | None:
        """Return the attempt whose error the running code handles, in an `except` or `finally` clause.

        This also identifies a caller that has let another thread or task make the attempt.
        """
        error = sys.exception()
        for _ in range(MAX_CAUSES):
            if error is None:
                break
            if type(error).__hash__ is object.__hash__ and error in self._attempts:
                return self._attempts[error]
            error = error.__cause__ or error.__context__
        return None
