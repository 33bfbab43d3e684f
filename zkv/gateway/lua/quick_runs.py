"""Run a script without waiting for its writes, and run it again if it could have noticed that (SAFETY 48).

In a *quick* run, the script continues after a `redis.call` whose result it ignores, and the gateway only buffers such a
write. Both assume that the call succeeds. In an *ordinary* run, the script gets the reply to each call.

Invariant: a quick run commits only if all its ignored calls succeed, and it has read no id that the commit assigns.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from zkv import AsyncTransaction
from zkv.client.internal.transactions import UnassignedIds, WatchedKeyChanged, buffer_writes
from zkv.errors import TimedOut, Unavailable, ZkvError
from zkv.gateway import limits

T = TypeVar("T")


class MissedError(Exception):
    """Ends a quick run without a commit, because the script may have continued after a call that has failed."""


class FailedScripts:
    """The scripts of a gateway whose quick run has failed lately. One that always fails thus rarely runs twice."""

    def __init__(self) -> None:
        self._runs_left: dict[bytes, int] = {}

    def add(self, digest: bytes) -> None:
        """Make the next runs of a script ordinary."""
        self._runs_left[digest] = limits.ORDINARY_RUNS
        if len(self._runs_left) > limits.FAILED_SCRIPTS:
            del self._runs_left[next(iter(self._runs_left))]

    def count_run(self, digest: bytes) -> bool:
        """Note that a script is about to run, and return whether the run must be ordinary."""
        left = self._runs_left.pop(digest, 0)
        if left > 1:
            self._runs_left[digest] = left - 1
        return left > 0


class QuickRuns:
    """Chooses the kind of run for the scripts in the transactions of one session."""

    def __init__(self, failed: FailedScripts) -> None:
        self._failed = failed
        self._are_allowed = False
        self._digests: set[bytes] = set()
        """The scripts that have had a quick run in the current transaction."""

    async def commit(self, execute: Callable[[], Awaitable[T]]) -> T:
        """Call `execute`, and call it again without quick runs if one of these may have made its transaction fail."""
        self._are_allowed = True
        try:
            return await execute()
        except (MissedError, UnassignedIds, ZkvError) as error:
            if not self._digests or isinstance(error, WatchedKeyChanged):
                raise
            for digest in self._digests:
                self._failed.add(digest)
            if not may_run_again(error):
                raise
        finally:
            self._are_allowed = False
            self._digests.clear()
        return await execute()

    def begin(self, digest: bytes) -> bool:
        """Note that a script is about to run, and return whether the run is quick."""
        is_quick = self._are_allowed and not self._failed.count_run(digest)
        if is_quick:
            self._digests.add(digest)
        return is_quick

    def buffer(self, tx: AsyncTransaction, *sends: Callable[[Any], Any]) -> bool:
        """Leave writes to the commit if the transaction has had a quick run. If this returns False, execute them."""
        return bool(self._digests) and buffer_writes(tx, sends)


def may_run_again(error: Exception) -> bool:
    """Return whether a failure has certainly changed nothing, and has not used up the time of the command."""
    if not isinstance(error, ZkvError):
        return True
    if error.outcome_unknown:
        return False
    return not isinstance(error, TimedOut | Unavailable)
