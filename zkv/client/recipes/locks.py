"""Locks with a lifetime.

A lock is a key without an expiry, which its holder rewrites with each renewal. The holder counts `ttl_s` from the
moment before it sends that write.

Invariant: a client replaces another holder only by a compare-and-set on a version that was written at least the
holder's `ttl_s` ago. By then the holder's own count has ended, so `held` is never true for two holders at once (the
leases of Gray & Cheriton, SOSP 1989). A client knows the age of a version in one of two ways:

- It has seen the version for that long, by its own clock. This assumes that the clocks of clients run at the same
  speed. If the client's clock is faster by some fraction, the takeover is early by that fraction of `ttl_s`.
- The lock's stamp says so (`zkv.client.recipes.lock_stamp`). This assumes that cluster time runs at most 1% faster than the
  holder's clock, and jumps ahead by at most 0.1 s. A takeover by the stamp is late by these margins.

The holder writes the stamp after each write of the lock. If it does not, because it died in between or runs an older
release, the first client that gives up waiting writes it. Waiting clients never change the lock's own key, so they do
not disturb renewals. Fencing tokens are versions of that key, and do not depend on the clocks of clients. They come
from the shard's epoch and its primary's counter, so they also grow after the key and its tombstone are gone.

Threads that share a `Lock`, and tasks that share an `AsyncLock`, exclude each other like those that share a
`threading.Lock` or an `asyncio.Lock`: the second waits until the first has released it. A copy in a forked child, or
one that was pickled, is another lock of the same name, and not held.

A lock with a lifetime cannot guarantee that only its holder acts: a holder that was paused for longer than `ttl_s` may
still believe that it holds the lock while another client does. Therefore each holder gets a *fencing token*, a number
greater than that of every holder before. Send it along with each request to what the lock protects, and have that
refuse tokens smaller than the greatest that it has seen (Kleppmann, "How to do distributed locking", 2016). If what is
protected is in zkv itself, `cas` alone is simpler, and enough.
"""

from __future__ import annotations

import random
import sys
import threading
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from zkv.client.plans import Awaiting, Blocking, Pause, Step, bind_operations, operation
from zkv.client.recipes.forks import PerProcess
from zkv.client.recipes.lock_record import LockRecord
from zkv.client.recipes.lock_stamp import LockStamp, StampReading
from zkv.client.recipes.waits import POLL_S, checked_wait_s
from zkv.client.results import Entry
from zkv.core.durations import Duration, seconds
from zkv.errors import LockLost, TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_s

if TYPE_CHECKING:
    from asyncio import Task

MAX_POLL_S: Final = 0.1
"""Longest pause between two tries to take a lock. The first pause is `LOOK_S`; each is twice as long as the last."""
MIN_STEP_S: Final = 0.2
"""Shortest deadline of a step of `acquire`: however little time is left, it tries at least once."""
CLEANUP_S: Final = 1.0
"""Deadline of each step that gives a lock back after an interrupt: long enough for a takeover."""


class _LockState:
    """What one process knows about a lock. A forked child starts with a new one, as another owner."""

    def __init__(self, name: str, ttl_s: float) -> None:
        self.key = LockRecord(name, ttl_s)
        self.token: int | None = None
        self.version = self.stamp_version = 0
        self.until_s = 0.0
        self.seen = ""
        self.seen_s = 0.0
        """Another holder's lock has been in the state `seen` since this time, or longer. Kept between attempts."""
        self.stamp_reading: StampReading | None = None
        """The stamp as it was read for `seen`. None if it has not been read."""
        self.in_doubt = False
        """Whether the lock may have been taken by a write that had no answer."""
        self.local_owner: Any = None
        """The thread or task whose turn it is: it has taken the lock, or tries to. Others with this object wait."""
        self.in_block = False
        """Whether the turn lasts until the end of a `with` block, even if the lock is released or lost before."""
        self.guard = threading.Lock()
        """Makes `_take_turn` atomic. Never held while waiting."""


class LockOperations:
    """What `Lock` and `AsyncLock` have in common."""

    def __init__(self, client: Any, name: str, ttl_s: Duration) -> None:
        ttl_s = seconds(ttl_s)
        if not isinstance(name, str):
            raise UsageError(f"the name of a lock is text, not {name!r}")
        if not isinstance(ttl_s, int | float) or not ttl_s > 0:
            raise UsageError(f"the ttl_s of a lock is a number of seconds above 0, not {ttl_s!r}")
        self._client = client
        self.name = name
        self.ttl_s = ttl_s
        self._stamp = LockStamp(client, name)
        self._states = PerProcess(partial(_LockState, name, ttl_s))

    @property
    def _state(self) -> _LockState:
        return self._states.get()

    @property
    def token(self) -> int | None:
        """Fencing token while the lock is held: greater than that of every holder before.

        >>> with kv.lock("report") as lock:
        ...     lock.token > 0
        True
        """
        return self._state.token

    @token.setter
    def token(self, token: int | None) -> None:
        self._state.token = token

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client, self.name, self.ttl_s)

    def _caller(self) -> Any:
        """The thread or task that calls."""
        raise NotImplementedError

    def _has_exited(self, holder: Any) -> bool:
        """Whether that thread or task is over."""
        raise NotImplementedError

    @property
    def held(self) -> bool:
        """Whether the lock is held, as far as this process knows: taken, and its time has not run out by our clock.

        >>> lock = kv.lock("report")
        >>> lock.held, lock.token
        (False, None)
        """
        return self.token is not None and now_s() < self._state.until_s

    def __repr__(self) -> str:
        state = f"held, token {self.token}" if self.held else "not held"
        return f"<{type(self).__name__} {self.name!r}: {state}>"

    @operation
    def acquire(self, timeout_s: Duration | None = None) -> Generator[Step, Any, int]:
        """Take the lock, waiting up to `timeout_s` (by default the client's; 0: try once); returns the fencing token.

        If the holder has died, the lock is free once the holder's `ttl_s` has passed since its last renewal. Other
        threads or tasks that share this object are waited for, too. Raises TimedOut; UsageError if the caller holds the
        lock already.

        >>> lock = kv.lock("report", ttl_s=5)
        >>> lock.acquire() == lock.token
        True
        >>> kv.lock("report").acquire(timeout_s=0)
        Traceback (most recent call last):
        zkv.errors.TimedOut: the lock 'report' was not free within 0 s
        """
        return self._acquire_steps(checked_wait_s(seconds(timeout_s), self._client.timeout_s))

    @operation
    def renew(self) -> Generator[Step, Any, None]:
        """Start the lock's lifetime anew. Raises LockLost if somebody else has taken it.

        >>> with kv.lock("report", ttl_s=5) as lock:
        ...     lock.renew()  # now and then, in the middle of long work
        """
        return self._renew_steps()

    @operation
    def release(self) -> Generator[Step, Any, None]:
        """Release the lock. Raises LockLost if somebody else has taken it.

        >>> lock = kv.lock("report", ttl_s=5)
        >>> token = lock.acquire()
        >>> lock.release()
        >>> kv.lock("report").acquire(timeout_s=0) > token
        True
        """
        return self._release_steps()

    def _acquire_steps(self, limit_s: float) -> Generator[Step, Any, int]:
        deadline, pause_s = now_s() + limit_s, POLL_S
        caller = self._caller()
        if self.held and (self._state.local_owner in (None, caller) or self._has_exited(self._state.local_owner)):
            raise UsageError(f"the lock {self.name!r} is held by this very object: release() it first")
        while not self._claim_locally(caller):
            left_s = deadline - now_s()
            if left_s <= 0:
                reason = "another thread or task that shares this object has not released it"
                raise TimedOut(
                    f"the lock {self.name!r} was not free within {limit_s:g} s: {reason}", outcome_unknown=False
                )
            yield Pause(min(pause_s * random.uniform(0.5, 1.0), left_s))
            pause_s = min(2 * pause_s, MAX_POLL_S)
        try:
            return (yield from self._take_steps(deadline, limit_s))
        except BaseException as error:  # GeneratorExit, too: the caller was interrupted
            if not isinstance(error, ZkvError):
                self._abandon()
            self._release_locally()
            raise

    def _claim_locally(self, caller: Any) -> bool:
        """Give the caller the turn, unless another has it. Returns whether the caller has it now."""
        with self._state.guard:
            holder = self._state.local_owner
            free = holder in (None, caller) or (self._has_exited(holder) and not self.held)
            if free:
                self._state.local_owner = caller
            return free

    def _release_locally(self) -> None:
        """Let others that share this object try, unless the holder is still in its `with` block."""
        if not self._state.in_block:
            self._state.local_owner = None

    def _end_block(self) -> None:
        """End a `with` block. If the lock could not be released, the next `acquire` must check whether it is ours."""
        self._state.in_doubt |= self.token is not None
        self.token = None
        self._state.in_block = False
        self._state.local_owner = None

    def _take_steps(self, deadline: float, limit_s: float) -> Generator[Step, Any, int]:
        """Take the lock once no other holder has it, in this process or elsewhere."""
        pause_s = POLL_S
        timeout_error: TimedOut | None = None
        has_read = False
        read_first = self._state.in_doubt or not limit_s  # else first write without looking: most locks are free
        while True:
            began_s = now_s()
            step_s = min(max(deadline - began_s, MIN_STEP_S), self._client.timeout_s)
            try:
                version, is_free = 0, True
                if read_first:
                    entry = yield self._state.key.read(step_s)
                    version = 0 if entry is None else entry.version
                    has_read = True
                    is_free = (
                        entry is None or self._state.key.is_ours(entry) or (yield from self._has_expired(entry, step_s))
                    )
                if is_free:
                    self._state.in_doubt = True
                    taken: int | None = yield self._state.key.write(version, step_s)
                    if taken is not None:
                        self._state.version = self.token = taken
                        self._state.until_s = began_s + self.ttl_s
                    self._state.in_doubt = False
                    if taken is not None:
                        yield from self._write_stamp()
                        return taken
                timeout_error = None
            except TimedOut as error:
                timeout_error = error  # if the write was done all the same, the next look finds the lock to be ours
            left_s = deadline - now_s()
            if left_s <= 0 and timeout_error is not None:
                raise timeout_error  # it is not known whether another client has the lock
            if left_s <= 0 and has_read:
                yield from self._stamp_for_holder()
                raise TimedOut(f"the lock {self.name!r} was not free within {limit_s:g} s", outcome_unknown=False)
            if read_first and left_s > 0:
                yield Pause(min(pause_s * random.uniform(0.5, 1.0), left_s))
                pause_s = min(2 * pause_s, MAX_POLL_S)
            # Alternate: a client that always looks first loses to clients that do not.
            read_first = not read_first or self._state.in_doubt

    def _has_expired(self, entry: Entry, step_s: float) -> Generator[Step, Any, bool]:
        """Return whether another holder wrote this version of the lock at least its `ttl_s` ago."""
        state, seen = self._state, self._state.key.state(entry.version, entry.value)
        if seen != state.seen:
            # The time of the answer, not of the request: the holder may have renewed it in between.
            state.seen, state.seen_s, state.stamp_reading = seen, now_s(), None
        lifetime_s = self._state.key.lifetime_s(entry.value)
        if state.stamp_reading is None and now_s() - state.seen_s < lifetime_s:
            state.stamp_reading = reading = yield from self._stamp.read(seen, min(step_s, self._stamp_timeout_s))
            if reading is not None and reading.age_s is not None:
                state.seen_s = min(state.seen_s, now_s() - reading.age_s)
        return now_s() - state.seen_s >= lifetime_s

    @property
    def _stamp_timeout_s(self) -> float:
        """Deadline of an operation on the stamp. Its shard may be unavailable, which must not use up the lifetime."""
        return float(min(max(self.ttl_s / 10, MIN_STEP_S), CLEANUP_S, self._client.timeout_s))

    def _write_stamp(self) -> Generator[Step, Any, None]:
        """Stamp the version of the lock that this holder has just written."""
        written = yield from self._stamp.write(self._state.key.state(self._state.version), self._stamp_timeout_s)
        self._state.stamp_version = written or self._state.stamp_version

    def _stamp_for_holder(self) -> Generator[Step, Any, None]:
        """Before giving up, stamp a lock that has no stamp, so that later attempts count the time watched so far."""
        state = self._state
        if state.stamp_reading is None or state.stamp_reading.age_s is not None:
            return
        version, state.stamp_reading = state.stamp_reading.version, None
        timeout_s, age_s = min(MIN_STEP_S, self._client.timeout_s), now_s() - state.seen_s
        written = yield from self._stamp.write(state.seen, timeout_s, age_s=age_s, if_version=version)
        with suppress(ZkvError):
            if written and (yield self._state.key.read(timeout_s)) is None:  # it was released meanwhile
                yield from self._stamp.delete(written, timeout_s)

    def _renew_steps(self) -> Generator[Step, Any, None]:
        self._check_taken()
        while True:
            began_s = now_s()
            renewed = yield self._state.key.write(self._state.version)
            if renewed is not None:
                self._state.version, self._state.until_s = renewed, began_s + self.ttl_s
                yield from self._write_stamp()
                return
            yield from self._refresh_version()

    def _release_steps(self) -> Generator[Step, Any, None]:
        self._check_taken()
        in_doubt, stamp_version = False, self._state.stamp_version
        try:
            while True:
                try:
                    if (yield self._state.key.delete(self._state.version)) is not None:
                        break
                except Unavailable as error:
                    # An interrupt of another thread may have broken the connection that they share.
                    if in_doubt or type(error) is not Unavailable:
                        raise
                    in_doubt = True
                    continue
                if not in_doubt:
                    yield from self._refresh_version()
                elif self._state.key.is_ours(entry := (yield self._state.key.read())):
                    self._state.version = entry.version
                else:
                    break
            self.token = None
            yield from self._stamp.delete(stamp_version, self._stamp_timeout_s)
        except ZkvError:
            raise
        except BaseException:
            self._abandon()
            self._release_locally()
            raise
        self._release_locally()

    # --- after an interrupt ----------------------------------------------------------------------------------------

    def _abandon(self) -> None:
        """After an interrupt: give the lock back if it is taken, or may be."""
        if self._state.in_doubt or self.token is not None:
            # A lock taken from now on is another owner's.
            left, self._state.key = self._state.key, LockRecord(self.name, self.ttl_s)
            self.token, self._state.in_doubt = None, False
            self._run_cleanup(_cleanup_steps(left, self._stamp))

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        """Run these steps, now or in a task of its own."""
        raise NotImplementedError

    def _refresh_version(self) -> Generator[Step, Any, None]:
        """Look at the lock, because it has another version than we know. It is still ours if that comes from an earlier
        write of ours that was done without an answer. Raises LockLost if it is not ours."""
        entry = yield self._state.key.read()
        if not self._state.key.is_ours(entry):
            self._mark_lost()
            reason = "nobody holds it: it was released, or its cluster was started anew"
            if entry is not None:
                reason = f"another client took it after its {self.ttl_s:g} s, or its key was deleted"
            raise LockLost(f"the lock {self.name!r} is not ours any more: {reason}")
        self._state.version = entry.version

    def _mark_lost(self) -> None:
        """Note that the lock is not held any more. The thread or task that took it keeps the turn until it finds that
        out itself: otherwise another could take the lock with this object, and the first would think that it has it."""
        self.token = None
        if self._state.local_owner is self._caller():
            self._release_locally()

    def _check_taken(self) -> None:
        if self.token is None:
            self._mark_lost()
            raise UsageError(f"the lock {self.name!r} is not held: acquire() it first")


def _cleanup_steps(key: LockRecord, stamp: LockStamp) -> Generator[Step, Any, None]:
    """Delete a lock if this owner has it. If a write of this owner is still under way, it is done before the look or
    never, because the client has given it up (SAFETY 24)."""
    try:
        entry = yield key.read(CLEANUP_S)
        if key.is_ours(entry):
            yield key.delete(entry.version, CLEANUP_S)
            reading = yield from stamp.read(key.state(entry.version), MIN_STEP_S)
            if reading is not None and reading.age_s is not None:
                yield from stamp.delete(reading.version, MIN_STEP_S)
    except ZkvError:
        pass  # then others get the lock when its time has run out


class Lock(LockOperations, Blocking):
    """A lock with a lifetime and a fencing token; see `zkv.client.recipes.locks` for what it cannot promise.

    >>> with kv.lock("report", ttl_s=5) as lock:
    ...     lock.token > 0, lock.held
    (True, True)
    """

    def _caller(self) -> Any:
        # Under eventlet, `current_thread` is the same for all greenlets that `spawn_n` has started.
        greenlet = sys.modules.get("greenlet")
        if greenlet is not None and (current := greenlet.getcurrent()).parent is not None:
            return current
        return threading.current_thread()

    def _has_exited(self, holder: Any) -> bool:
        return bool(holder.dead if hasattr(holder, "dead") else not holder.is_alive())

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        self._client._run(steps)

    def __enter__(self) -> Self:
        self.acquire()
        self._state.in_block = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self.token is not None:
                self.release()
        except ZkvError:
            if kind is None:  # else the error from the block is the one to raise
                raise
        except BaseException:
            self._abandon()  # if the interrupt came before `release` began
            raise
        finally:
            self._end_block()


class AsyncLock(LockOperations, Awaiting):
    """A lock with a lifetime and a fencing token; see `zkv.client.recipes.locks` for what it cannot promise.

    Its methods are those of `Lock`, awaited.

    >>> async def report():
    ...     async with AsyncClient(cluster.manager) as kv, kv.lock("report", ttl_s=5) as lock:
    ...         await lock.renew()
    ...         return lock.held
    >>> asyncio.run(report())
    True
    """

    _cleanup_task: Task[None] | None = None
    """The task that gives back what a cancelled task may have taken."""

    def _caller(self) -> Task[Any] | None:
        from asyncio import current_task  # not at the top: programs without a loop do not need it

        return current_task()

    def _has_exited(self, holder: Task[Any]) -> bool:
        return holder.done()

    async def _run(self, plan: Any) -> Any:
        """Run a plan to its end. If it is cancelled, first wait until the lock has been given back."""
        import asyncio

        try:
            return await self._client._run(plan)
        except asyncio.CancelledError:
            cleanup, self._cleanup_task = self._cleanup_task, None
            if cleanup is not None:
                await asyncio.wait((cleanup,))  # a task of its own, which a second cancellation does not end
            raise

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        from asyncio import get_running_loop

        try:
            self._cleanup_task = get_running_loop().create_task(self._client._run(steps))
        except RuntimeError:
            return  # the event loop ended before the task did
        releasing: set[Any] = self._client._lock_releases
        releasing.add(self._cleanup_task)
        self._cleanup_task.add_done_callback(releasing.discard)

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._state.in_block = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        from asyncio import get_running_loop

        released, releasing = get_running_loop().create_future(), self._client._lock_releases
        releasing.add(released)
        try:
            if self.token is not None:
                await self.release()
        except ZkvError:
            if kind is None:
                raise
        finally:
            releasing.discard(released)
            released.set_result(None)
            self._end_block()


bind_operations(Lock, lambda lock, plan: lock._client._run(plan))
bind_operations(AsyncLock, AsyncLock._run)
