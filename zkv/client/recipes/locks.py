"""Distributed locks with a time to live and fencing tokens.

A lock is a key without an expiry, which its holder rewrites at each renewal. The holder counts `ttl_s` from just before
it sends that write.

Invariant: a client replaces another holder only by a compare-and-swap on a version that was written at least the
holder's `ttl_s` ago. By then the holder's own count has run out, so `held` is never true for two holders at once (the
leases of Gray & Cheriton, SOSP 1989). A client learns the age of a version in one of two ways:

- It has observed the version for that long by its own clock. This assumes that the clients' clocks run at the same
  rate. If the client's clock is faster by some fraction, the takeover is early by that fraction of `ttl_s`.
- It reads the age from the lock's stamp (`zkv.client.recipes.lock_stamp`). This assumes that cluster time runs at most
  1% faster than the holder's clock, and jumps ahead by at most 0.1 s. Such a takeover is delayed by these margins.

The holder writes the stamp after each write of the lock. If it does not, because it crashed in between or runs an older
release, the first client that times out waiting writes it. Waiting clients never change the lock's own key, so they do
not interfere with renewals. Fencing tokens are versions of that key and do not depend on the clients' clocks. They are
derived from the shard's epoch and its primary's counter, so they keep increasing even after the key and its tombstone
have been removed.

Waiting callers get the lock in the order of their arrival. Those of one connection queue in their process
(`zkv.client.contention`), and the first of each process queues in the cluster (`zkv.client.recipes.lock_line`), so only
one caller polls the lock. Exclusion does not depend on either queue.

Threads that share a `Lock` object, and tasks that share an `AsyncLock` object, exclude each other as with
`threading.Lock` or `asyncio.Lock`: the second waits until the first has released it. A copy in a forked child, or an
unpickled copy, is a separate lock object with the same name, and is not held.

A lock with a time to live cannot guarantee that only its holder acts. A holder that was paused for longer than `ttl_s`
may still believe that it holds the lock after another client has acquired it. Each holder therefore gets a *fencing
token*, a number greater than that of every previous holder. Send the token with each request to the protected resource,
and have the resource reject tokens smaller than the largest that it has seen (Kleppmann, "How to do distributed
locking", 2016). If the protected data is stored in zkv itself, `cas` is simpler and sufficient.

If an acquisition or a release is interrupted, by a cancellation or by an exception from a signal handler, the lock is
released before the exception propagates, which takes at most two seconds. It stays taken until `ttl_s` has passed if
the cluster does not answer in that time, if another thread closes the `Client`, or if a signal handler raises just as a
`with` block ends. After an `acquire()` that timed out with `outcome_unknown`, it may also be taken; the same object
then recognizes it as its own.
"""

from __future__ import annotations

import random
import sys
import threading
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Self

from zkv.client.contention.key_queues import Ticket
from zkv.client.plans import Awaiting, Blocking, FullClient, Pause, Step, bind_operations, operation
from zkv.client.recipes.blocks import WithBlock, tracked_exit
from zkv.client.recipes.forks import PerProcess
from zkv.client.recipes.lock_line import LockLine
from zkv.client.recipes.lock_record import LockRecord
from zkv.client.recipes.lock_stamp import LockStamp, StampReading
from zkv.client.recipes.waits import checked_wait_s, name_whole_wait
from zkv.client.results import Entry
from zkv.core.durations import Duration, seconds
from zkv.errors import LockLost, TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_s

if TYPE_CHECKING:
    from asyncio import Task

    from zkv.runtime.client.cleanups import Cleanups

POLL_S: Final = 0.005
MAX_POLL_S: Final = 0.1
"""The first and the longest delay between two attempts to acquire a lock."""
MIN_POLL_S: Final = 0.001
POLL_SHARE: Final = 0.2
"""The delay is this share of the time for which the lock has not changed, so a lock is idle for little of its time."""
LONG_HOLD_S: Final = 0.02
"""After holding a lock for this long, a process acquires it again behind any that are waiting.

After a shorter time it does not ask, because a waiting process then polls often enough to find the lock free.
"""
MIN_STEP_S: Final = 0.2
"""The shortest timeout of a request in `acquire`, so that it makes one attempt however little time is left."""
CLEANUP_S: Final = 1.0
"""The timeout of each request that releases a lock after an interrupt. It is long enough for a shard takeover."""


class _Turn(NamedTuple):
    """What a holder must do for the order of the waiting callers when it releases the lock."""

    ticket: Ticket
    line: LockLine
    acquired_s: float


class _LockState:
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
        self.turn: _Turn | None = None
        """The holder's turn among the callers of its connection."""
        self.guard = threading.Lock()
        """Makes `_claim_locally` atomic. It is never held while waiting."""


class LockOperations:
    """The implementation that `Lock` and `AsyncLock` share."""

    def __init__(self, client: FullClient, name: str, ttl_s: Duration) -> None:
        ttl_s = seconds(ttl_s)
        if not isinstance(name, str):
            raise UsageError(f"the name of a lock must be a str, not {name!r}")
        if not isinstance(ttl_s, int | float) or not ttl_s > 0:
            raise UsageError(f"ttl_s of a lock must be a positive number of seconds, not {ttl_s!r}")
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
        """The fencing token, which is greater than that of every previous holder.

        It is None before the lock is acquired, and after it has been released or found to be lost. It stays set when
        the time to live runs out, so use `held` to check whether the lock is still valid.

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
        """Return the calling thread or task."""
        raise NotImplementedError

    def _has_exited(self, holder: Any) -> bool:
        """Return whether the given thread or task has finished."""
        raise NotImplementedError

    @property
    def held(self) -> bool:
        """True if the lock has been acquired and its time to live has not run out by this process's clock.

        Reading this property sends no request.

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
        """Acquire the lock and return the fencing token.

        Wait up to `timeout_s` seconds, by default the client's timeout. With `timeout_s=0`, make a single attempt. The
        call also waits for other threads or tasks that share this object. If the holder has crashed, the lock becomes
        free once the holder's `ttl_s` has passed since its last renewal.

        Raises TimedOut if the lock does not become free in time, and UsageError if the caller already holds it.

        >>> lock = kv.lock("report", ttl_s=5)
        >>> lock.acquire() == lock.token
        True
        >>> kv.lock("report").acquire(timeout_s=0)
        Traceback (most recent call last):
        zkv.errors.TimedOut: could not acquire the lock 'report' within 0 s
        """
        return self._acquire_steps(checked_wait_s(seconds(timeout_s), self._client.timeout_s))

    @operation
    def renew(self) -> Generator[Step, Any, None]:
        """Extend the lock to `ttl_s` seconds from now.

        Raises LockLost if the lock has been taken over or deleted, and UsageError if it was not acquired.

        >>> with kv.lock("report", ttl_s=5) as lock:
        ...     lock.renew()  # call this periodically during long work
        """
        return self._renew_steps()

    @operation
    def release(self) -> Generator[Step, Any, None]:
        """Release the lock.

        Raises LockLost if the lock has been taken over or deleted, and UsageError if it was not acquired.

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
        self._end_interrupted_block()
        if self.held and (self._state.local_owner in (None, caller) or self._has_exited(self._state.local_owner)):
            raise UsageError(f"the lock {self.name!r} is already held through this object: release() it first")
        ticket = self._client._shared_state().queues.new_ticket()
        line = LockLine(self._client, self.name, ticket, deadline)
        try:
            try:
                if not (ticket.try_take((), (line.lock_key,)) or (yield from ticket.wait(lambda _: 1000 * deadline))):
                    ticket.release()  # it still makes one attempt, because the holder may have expired
                while not self._claim_locally(caller):
                    ticket.renew()
                    left_s = deadline - now_s()
                    if left_s <= 0:
                        reason = "another thread or task that shares this object has not released it"
                        raise TimedOut(
                            f"could not acquire the lock {self.name!r} within {limit_s:g} s: {reason}",
                            outcome_unknown=False,
                        )
                    yield Pause(min(pause_s * random.uniform(0.5, 1.0), left_s))
                    pause_s = min(2 * pause_s, MAX_POLL_S)
                    self._end_interrupted_block()
                token = yield from self._take_steps(line, deadline, limit_s)
                ticket.renew(1000 * self.ttl_s)
                self._state.turn = _Turn(ticket, line, now_s())
                yield from line.leave()
                return token
            except ZkvError:
                if self._state.local_owner is caller:
                    self._release_locally()
                yield from line.leave()
                raise
        except BaseException as error:  # includes GeneratorExit, which means that the caller was interrupted
            ticket.release()
            line.abandon()
            if not isinstance(error, ZkvError) and self._state.local_owner is caller:
                self._abandon()
                self._release_locally()
            raise

    def _claim_locally(self, caller: Any) -> bool:
        """Make `caller` the local owner unless another thread or task is.

        Return whether `caller` is now the local owner.
        """
        with self._state.guard:
            holder = self._state.local_owner
            free = holder in (None, caller) or (self._has_exited(holder) and not self.held)
            if free:
                self._state.local_owner = caller
            return free

    def _release_locally(self) -> None:
        """Let other threads or tasks use this object, unless the local owner is still inside its `with` block."""
        self._end_turn()
        if self._state.block is None:
            self._state.local_owner = None

    def _end_turn(self) -> None:
        """Let the next caller of the connection acquire the lock."""
        turn, self._state.turn = self._state.turn, None
        if turn is not None:
            if turn.line.has_waited or now_s() - turn.acquired_s >= LONG_HOLD_S:
                turn.line.expect_others()
            turn.ticket.release()

    def _end_block(self) -> None:
        """Leave a `with` block.

        If the release failed, the next `acquire` must check whether this owner still has the lock.
        """
        state = self._state
        state.in_doubt |= state.token is not None
        state.token = state.block = state.local_owner = None
        self._end_turn()

    def _end_interrupted_block(self) -> None:
        """Leave a `with` block that an exception has ended before `__exit__` could do so."""
        state = self._state
        with state.guard:
            if (block := state.block) is not None and not block.is_running and state.block is block:
                self._end_block()

    def _take_steps(self, line: LockLine, deadline: float, limit_s: float) -> Generator[Step, Any, int]:
        """Acquire the lock in the cluster. Wait in its line, and then poll until it is free or has expired."""
        last_version, changed_s = 0, now_s()
        timeout_error: TimedOut | None = None
        failure, has_read = f"could not acquire the lock {self.name!r}", False
        read_first = self._state.in_doubt or changed_s >= deadline  # otherwise write first: most locks are free
        if not read_first and line.expects_others():
            yield from line.wait()
        while True:
            began_s = now_s()
            step_s = min(max(deadline - began_s, MIN_STEP_S), self._client.timeout_s)
            try:
                version, is_free = 0, True
                if read_first:
                    entry = yield self._state.key.read(step_s)
                    version = 0 if entry is None else entry.version
                    has_read = True
                    if version != last_version:
                        last_version, changed_s = version, now_s()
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
                timeout_error = error  # if the write took effect anyway, the next read finds this owner
            except Unavailable as error:
                if now_s() >= deadline:
                    name_whole_wait(error, failure, limit_s)
                raise
            left_s = deadline - now_s()
            if left_s <= 0 and timeout_error is not None:
                name_whole_wait(timeout_error, failure, limit_s)
                raise timeout_error  # it is unknown whether another client holds the lock
            if left_s <= 0 and has_read:
                yield from self._stamp_for_holder()
                raise TimedOut(f"{failure} within {limit_s:g} s", outcome_unknown=False)
            if timeout_error is None and left_s > 0:
                line.has_waited = True
                if (yield from line.wait()):
                    read_first = False
                    continue
            if read_first and left_s > 0:
                pause_s = min(max(MIN_POLL_S, POLL_SHARE * (now_s() - changed_s)), MAX_POLL_S)
                yield Pause(max(0.0, min(pause_s * random.uniform(0.5, 1.0), deadline - now_s())))
            # Alternate, because a client that always reads first loses the race against clients that write at once.
            read_first = not read_first or self._state.in_doubt

    def _has_expired(self, entry: Entry, step_s: float) -> Generator[Step, Any, bool]:
        """Return whether another holder wrote this version of the lock at least its `ttl_s` ago."""
        state, seen = self._state, self._state.key.state(entry.version, entry.value)
        if seen != state.seen:
            # Use the time of the reply, not of the request: the holder may have renewed the lock in between.
            state.seen, state.seen_s, state.stamp_reading = seen, now_s(), None
        lifetime_s = self._state.key.lifetime_s(entry.value)
        if state.stamp_reading is None and now_s() - state.seen_s < lifetime_s:
            state.stamp_reading = reading = yield from self._stamp.read(seen, min(step_s, self._stamp_timeout_s))
            if reading is not None and reading.age_s is not None:
                state.seen_s = min(state.seen_s, now_s() - reading.age_s)
        return now_s() - state.seen_s >= lifetime_s

    @property
    def _stamp_timeout_s(self) -> float:
        """The timeout of a stamp operation. It is short, so that an unavailable stamp shard does not use up `ttl_s`."""
        return float(min(max(self.ttl_s / 10, MIN_STEP_S), CLEANUP_S, self._client.timeout_s))

    def _write_stamp(self) -> Generator[Step, Any, None]:
        """Stamp the version of the lock that this holder has just written."""
        written = yield from self._stamp.write(self._state.key.state(self._state.version), self._stamp_timeout_s)
        self._state.stamp_version = written or self._state.stamp_version

    def _stamp_for_holder(self) -> Generator[Step, Any, None]:
        """Before timing out, stamp a lock that has no stamp, so that later attempts count the time observed."""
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
                    # An interrupt in another thread may have closed the shared connection.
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
            self._release_locally()
        except ZkvError as error:
            if in_doubt or error.outcome_unknown:
                self._state.until_s = 0.0  # another client may have the lock by now
            raise
        except BaseException:
            self._abandon()
            self._release_locally()
            raise

    # --- recovery from interrupts and lost replies --------------------------------------------------------------------

    def _abandon(self) -> None:
        """Release the lock after an interrupt, if it is held or may be held."""
        if self._state.in_doubt or self.token is not None:
            # Switch to a new owner id, so that the cleanup cannot delete a lock that is acquired later.
            left, self._state.key = self._state.key, LockRecord(self.name, self.ttl_s)
            self.token, self._state.in_doubt = None, False
            self._run_cleanup(_cleanup_steps(left, self._stamp))

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        """Run the cleanup steps, either immediately or in a separate task."""
        raise NotImplementedError

    def _refresh_version(self) -> Generator[Step, Any, None]:
        """Read the lock after a version mismatch, and adopt its version. Raise LockLost if this owner no longer has it.

        The lock is still held if the mismatch comes from an earlier write of this owner whose reply was lost.
        """
        entry = yield self._state.key.read()
        if not self._state.key.is_ours(entry):
            self._mark_lost()
            reason = "it was released, or the cluster was restarted without its data or from a backup"
            if entry is not None:
                reason = f"another client acquired it after its ttl_s of {self.ttl_s:g} s, or its key was deleted"
            raise LockLost(f"the lock {self.name!r} is no longer held: {reason}")
        self._state.version = entry.version

    def _mark_lost(self) -> None:
        """Record that the lock is no longer held.

        The thread or task that acquired it remains the local owner until it notices the loss itself. Otherwise another
        one could acquire the lock through this object, and the first would believe that it still held it.
        """
        self.token = None
        if self._state.local_owner is self._caller():
            self._release_locally()

    def _check_taken(self) -> None:
        if self.token is None:
            self._mark_lost()
            raise UsageError(f"the lock {self.name!r} is not held: acquire() it first")


def _cleanup_steps(key: LockRecord, stamp: LockStamp) -> Generator[Step, Any, None]:
    """Delete the lock and its stamp if this owner holds it.

    A write of this owner that is still in flight takes effect before the read or never, because the client has
    cancelled it (SAFETY 24).
    """
    try:
        entry = yield key.read(CLEANUP_S)
        if key.is_ours(entry):
            yield key.delete(entry.version, CLEANUP_S)
            reading = yield from stamp.read(key.state(entry.version), MIN_STEP_S)
            if reading is not None and reading.age_s is not None:
                yield from stamp.delete(reading.version, MIN_STEP_S)
    except ZkvError:
        pass  # the lock becomes free when its time to live has passed


class Lock(LockOperations, Blocking):
    """A distributed lock with a time to live and a fencing token. `Client.lock` returns one.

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
        state, block = self._state, WithBlock(self)
        self.acquire()
        state.block = block  # nothing is called from here on, so no signal handler can run
        return self

    @tracked_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self.token is not None:
                self.release()
        except ZkvError:
            if kind is None:  # otherwise let the block's own exception propagate
                raise
        except BaseException:
            self._abandon()  # the interrupt may have come before `release` started
            raise
        finally:
            self._end_block()


class _AsyncClient(FullClient, Protocol):
    """What an `AsyncLock` needs of its client."""

    @property
    def _cleanups(self) -> Cleanups: ...
    def _clean_up(self, steps: Generator[Step, Any, None]) -> Task[None] | None: ...


class AsyncLock(LockOperations, Awaiting):
    """A `Lock` for use with `async with`. Its methods are coroutines.

    >>> async def report():
    ...     async with AsyncClient(cluster.manager) as kv, kv.lock("report", ttl_s=5) as lock:
    ...         await lock.renew()
    ...         return lock.held
    >>> asyncio.run(report())
    True
    """

    _client: _AsyncClient
    _cleanup_task: Task[None] | None = None
    """The task that releases the lock on behalf of a cancelled task."""

    def _caller(self) -> Task[Any] | None:
        from asyncio import current_task  # imported late, because blocking programs do not need asyncio

        return current_task()

    def _has_exited(self, holder: Task[Any]) -> bool:
        return holder.done()

    async def _run(self, plan: Any) -> Any:
        """Run a plan and return its result. On cancellation, wait for the lock to be released before raising."""
        from asyncio import CancelledError

        try:
            return await self._client._run(plan)
        except CancelledError as error:
            cancellation, cleanup, self._cleanup_task = error, self._cleanup_task, None
            if cleanup is None:
                raise
        from zkv.runtime.client.cleanups import wait_after_cancellation

        raise await wait_after_cancellation(cleanup, cancellation)

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        self._cleanup_task = self._client._clean_up(steps)

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._state.block = WithBlock(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self.token is not None:
                with self._client._cleanups.in_progress():
                    await self.release()
        except ZkvError:
            if kind is None:
                raise
        finally:
            self._end_block()


bind_operations(Lock, lambda lock, plan: lock._client._run(plan))
bind_operations(AsyncLock, AsyncLock._run)
