"""The runtime of blocking clients: it runs `zkv.core.client.client.ClientCore` on sockets that many threads share.

A connection has no thread of its own. One of the threads that wait for results is the *leader*: it polls the sockets
and runs the core for all of them. The others, the *followers*, put their calls into an inbox, wake the leader if
necessary, and sleep. A follower wakes when its results have arrived, or when the leader has finished its own call and
hands over. A program with one thread thus needs no thread switch, and the calls of many threads are sent together. This
is the leader/followers pattern (Schmidt et al., POSA2), with batching as in a group commit.

A call may also be left *pending*: the caller collects the result later, and can wait for any of several pending calls,
as a watch does. Replies that arrive while no thread is waiting stay in the socket's queue.

A signal handler may raise an exception at any line, which has four consequences:

- One atomic operation both makes a thread the leader and records which thread it is. Another one releases the role.
- A thread that stops waiting repeats its cleanup if the first attempt was interrupted.
- Sleeping threads wake periodically, in case a wakeup was lost.
- An exception during a step makes the connection unusable, because the core may be inconsistent.

Nothing runs between calls. Shard map broadcasts wait in the subscriber's queue until the next call starts. If that
queue has overflowed, the core sees a gap in the map versions and pulls the map.
"""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.fast_path import SingleOp
from zkv.core.client.results import OpResult
from zkv.core.protocol.addresses import Address
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, TimedOut, Unavailable, UsageError
from zkv.runtime.client.shared_connections import (
    MANY_CALLS,
    RELEASE_WAIT_MS,
    BaseConnection,
    ClientHandle,
    ConnectionRetired,
)
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import occupy_standard_streams
from zkv.runtime.transport.poller import READABLE

CALLS_LIMIT: Final = 100_000
"""Maximum number of calls in flight on one connection."""
TOO_MANY_CALLS: Final = (
    f"too many calls in flight ({CALLS_LIMIT}): wait for some to finish, or pass many keys in one call with "
    "mput or mget"
)
RECHECK_S: Final = 0.25
"""Interval at which a sleeping thread checks for a lost wakeup."""
RECHECK_THREADS: Final = 8
"""The interval grows by `RECHECK_S` for each this many sleeping threads, so that they cost nothing together."""
GRACE_MS: Final = 2000.0
"""A thread abandons its own call if the call is still unfinished this long after its deadline."""
MANY_CALLS_POLL_MS: Final = 1
"""The leader's poll timeout while `MANY_CALLS` calls are in flight and replies keep arriving. New calls do not wake the
leader then, because the replies or this timeout wake it often enough. After a poll that found nothing, the leader
blocks as usual: on a busy machine, repeated polls would use up the time that the scheduler gives to the process.
"""
STALE_MS: Final = 20.0
"""If the last step is older than this, the sockets are read before a new call is sent."""


class PendingCall:
    """A call that is queued, in flight or done."""

    __slots__ = ("abandoned", "call", "connection", "handle", "submitted", "watcher")

    def __init__(self, connection: Connection, handle: ClientHandle, call: Call | None) -> None:
        self.connection = connection
        self.handle = handle
        self.call = call
        """None for a waiting thread that has no call of its own."""
        self.submitted = False
        """Whether the leader has passed the call to the core."""
        self.abandoned = False
        """Whether the caller has abandoned the call."""
        self.watcher: _Watcher | None = None
        """The thread that is waiting for a pending call."""

    @property
    def done(self) -> bool:
        """Whether the results have arrived."""
        return self.call is not None and not self.call.pending


class _Waiter(PendingCall):
    """A call whose thread is blocked until it is done."""

    __slots__ = ("deadline_ms", "has_left", "is_complete", "signal", "thread")
    is_complete: bool
    """Whether `Connection._complete` has initialized it. Only the fast path uses this."""

    def __init__(self, connection: Connection, handle: ClientHandle, call: Call | None, deadline_ms: float) -> None:
        # `super().__init__` is inlined for speed, because every call creates a waiter.
        self.connection = connection
        self.handle = handle
        self.call = call
        self.submitted = False
        self.abandoned = False
        self.deadline_ms = deadline_ms
        self.thread = threading.get_ident()
        self.has_left = False
        """Whether the thread has completed `_leave`."""
        self.signal = threading.Lock()
        """The thread sleeps by acquiring this lock."""
        self.signal.acquire()

    @property
    def needs_submit(self) -> bool:
        """Whether the leader still has to take the call from the inbox."""
        return not self.submitted

    def wake(self) -> None:
        """Wake the thread if it is asleep."""
        try:
            self.signal.release()
        except RuntimeError:
            pass  # already woken


class _Watcher(_Waiter):
    """A thread that waits in `wait_any` for one of several pending calls, which may be of any kind."""

    __slots__ = ("pending",)

    def __init__(
        self, connection: Connection, handle: ClientHandle, pending: Sequence[PendingCall], until_ms: float
    ) -> None:
        super().__init__(connection, handle, None, until_ms)
        self.pending = pending

    @property
    def done(self) -> bool:
        """Whether one of the calls is done or abandoned, or the deadline has passed."""
        return (
            any(pending_call.done or pending_call.abandoned for pending_call in self.pending)
            or now_ms() >= self.deadline_ms
        )

    @property
    def needs_submit(self) -> bool:
        return any(not pending_call.submitted for pending_call in self.pending)


class Connection(BaseConnection):
    """A connection that any number of threads can use at once."""

    def __init__(self, manager: str, *, aside: int = 0, **options: Any) -> None:
        """Open the connection.

        `aside` is not used here. Clients with equal options share a connection, so a different `aside` gives the caller
        a separate one. A signal handler needs that if it has interrupted the leader of the usual connection.
        """
        occupy_standard_streams()
        # Create these first: a fork may happen at any line, and the child closes both in `after_fork`.
        self._wakeups, self._waker = socket.socketpair()
        try:
            super().__init__(manager, **options)
        except BaseException:
            self._wakeups.close()
            self._waker.close()
            raise
        self.leader: dict[int, _Waiter] = {}
        """The current leader, under the key 0. A dict is used because `setdefault` and `pop` cannot be interrupted."""
        self._inbox: deque[PendingCall] = deque()
        self._waiters: dict[Call, _Waiter] = {}
        """Blocking calls in flight. Only the leader modifies this."""
        self._pending: dict[Call, PendingCall] = {}
        """Pending calls in flight. Only the leader modifies this."""
        self._watchers: dict[_Watcher, None] = {}
        """Threads that are waiting for pending calls."""
        self._polling = False
        """Whether the leader may be blocked in a poll."""
        self._polls_briefly = False
        """Whether that poll ends within `MANY_CALLS_POLL_MS`, so that a new call need not wake the leader."""
        self._has_frames_arriving = False
        """Whether the last poll that could wait found a frame."""
        self._in_step = False
        """Whether a step is in progress, during which the core may be inconsistent."""
        self._polled_ms = float("-inf")
        """Time of the last step."""
        self._closing = False
        self._many_calls = CALLS_LIMIT if self.for_waits else MANY_CALLS
        """Waits get no replies that would wake the leader, however many there are."""
        self._sockets_closed = False
        self._wakeups_fd = self._wakeups.fileno()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        self.links.poller.register(self._wakeups)

    @property
    def fresh_map(self) -> ShardMap | None:
        """The shard map, or None if there is none yet or the sockets have not been read recently."""
        return super().fresh_map if now_ms() - self._polled_ms <= STALE_MS else None

    def perform(self, call: Call, handle: ClientHandle) -> None:
        """Run a call until each of its operations has a result or a failure. Thread-safe.

        Raises ClosedError if the client is closed during the call, ConnectionRetired if the connection is unusable and
        the call had no effect, and Unavailable if the connection became unusable while the call was in flight.
        """
        self._check_admission()
        waiter = _Waiter(self, handle, call, call.deadline_ms)
        try:
            try:
                self._inbox.append(waiter)
                while not waiter.done:
                    if self.leader.setdefault(0, waiter) is waiter:
                        self._lead(waiter)
                    else:
                        self._sleep(waiter)
            finally:
                if not waiter.has_left:
                    self._leave(waiter)
        finally:
            if not waiter.has_left:
                self._leave(waiter)  # a signal interrupted the first attempt
        if call.failures:
            self.check_retired(call)

    def perform_fast(
        self, single: SingleOp, handle: ClientHandle, time_ms: float, deadline_ms: float
    ) -> OpResult | Call | None:
        """Run one operation on the fast path, if nothing else is in flight. Thread-safe. Raises like `perform`.

        The request is sent at once, and the thread waits briefly on its node's socket alone. Return the result if the
        reply arrives within that wait. Otherwise continue on the general path, and return the finished call. Return
        None, with no effect, if the operation does not qualify.
        """
        if self._waiters or self._inbox:  # other calls are in flight or queued
            return None
        if self._pending or self._watchers:  # only the general path handles the replies to pending calls
            return None
        if self.is_batching:  # more calls are about to start, and should be sent together
            return None
        fast_path = self.core.fast_path
        waiter = object.__new__(_Waiter)  # most operations need no more of it; see `_complete`
        waiter.thread = threading.get_ident()
        waiter.has_left = False
        waiter.is_complete = False
        try:
            try:
                if self.leader.setdefault(0, waiter) is not waiter:  # another thread is using the sockets
                    return None
                if handle.closed or self._closing or self.failed:  # the general path raises the error
                    return None
                if time_ms - self._polled_ms > STALE_MS:
                    self._poll_and_step(0.0)
                    if self.is_unusable:
                        return None
                    time_ms = now_ms()
                self._in_step = True
                request = fast_path.send(single, time_ms, deadline_ms)
                self._in_step = False
                frame = None if request is None else self.links.send_and_wait(*request)
                result = None if frame is None else fast_path.receive(frame)
                if request is None or result is not None:
                    if not (self._waiters or self._closing or self.failed):
                        self._hand_over(waiter)
                    return result
                call = self._complete(waiter, handle).call
                if frame is not None:
                    self._poll_and_step(None, [(int(request[0]), frame)])
                if not waiter.done:
                    self._lead(waiter)
            finally:
                if not waiter.has_left:
                    self._leave(self._complete(waiter, handle))
        finally:
            if not waiter.has_left:
                self._leave(self._complete(waiter, handle))  # a signal interrupted the first attempt
        assert call is not None
        self.check_retired(call)
        return call

    def _complete(self, waiter: _Waiter, handle: ClientHandle) -> _Waiter:
        """Finish initializing the waiter of `perform_fast`, with the call of its operation if that is in flight."""
        if not waiter.is_complete:
            call = self.core.fast_path.attach_call() if self.leader.get(0) is waiter else None
            deadline_ms = 0.0 if call is None else call.deadline_ms
            _Waiter.__init__(waiter, self, handle, call, deadline_ms)
            waiter.submitted = call is not None
            waiter.abandoned = call is None
            if call is not None:
                self._waiters[call] = waiter
            waiter.is_complete = True
        return waiter

    # --- pending calls ------------------------------------------------------------------------------------------------

    def begin(self, call: Call, handle: ClientHandle) -> PendingCall:
        """Queue a call without waiting for it. It is sent when a thread next waits for any call."""
        self._check_admission()
        pending_call = PendingCall(self, handle, call)
        self._inbox.append(pending_call)
        return pending_call

    def wait_any(self, pending: Sequence[PendingCall], timeout_ms: float, handle: ClientHandle) -> None:
        """Wait until one of the calls is done or abandoned, or the timeout expires. Thread-safe.

        Interrupting the wait does not cancel the calls. Raises ClosedError if the client is closed during the wait, and
        Unavailable if the connection becomes unusable. The calls are lost in both cases.
        """
        self._check_admission()
        watcher = _Watcher(self, handle, pending, now_ms() + timeout_ms)
        for pending_call in pending:
            pending_call.watcher = watcher
        if any(pending_call.done or pending_call.abandoned for pending_call in pending):
            watcher.pending = ()
            return
        try:
            try:
                self._watchers[watcher] = None
                while True:
                    if self.leader.setdefault(0, watcher) is watcher:
                        self._lead(watcher)
                    else:
                        self._sleep(watcher)
                    if watcher.done:
                        break
            finally:
                self._leave(watcher)
        finally:
            if not watcher.has_left:
                self._leave(watcher)  # a signal interrupted the first attempt
            watcher.pending = ()  # break a reference cycle, so that the results are freed immediately

    def give_up(self, pending: Sequence[PendingCall]) -> None:
        """Abandon these calls. Threads stop waiting for them, and the next step removes them from the core."""
        self.notice_fork()
        for pending_call in pending:
            if not pending_call.abandoned:
                pending_call.abandoned = True
                self._inbox.append(pending_call)
            if pending_call.watcher is not None:
                pending_call.watcher.wake()
        if self._polling:
            self._wake_leader()

    def give_up_soon(self, pending_call: PendingCall) -> None:
        """Like `give_up`, but safe in a finalizer. The next step removes the call."""
        pending_call.abandoned = True
        self._inbox.append(pending_call)

    def _check_admission(self) -> None:
        """Raise UsageError if too many calls are in flight."""
        assert not self.is_reentered(), "a reentrant call must use another connection"
        if len(self._waiters) + len(self._pending) + len(self._inbox) >= CALLS_LIMIT:
            raise UsageError(TOO_MANY_CALLS)

    def is_reentered(self) -> bool:
        """Return whether the calling thread is the leader, which means that a signal handler or finalizer has
        interrupted it.
        """
        leader = self.leader.get(0)
        return leader is not None and leader.thread == threading.get_ident()

    # --- the leader ------------------------------------------------------------------------------------------------

    def _lead(self, waiter: _Waiter) -> None:
        """Run steps until this thread's own call is done."""
        # First read the frames that have arrived since the last step, unless that step was very recent. Most are
        # broadcasts, but replies to pending calls may be among them.
        must_poll = now_ms() - self._polled_ms > STALE_MS or type(waiter) is _Watcher
        self._check_usable(waiter)
        self._poll_and_step(0.0 if must_poll else None)
        while not waiter.done:
            self._check_usable(waiter)
            self._poll_and_step(min(self.core.next_wake_ms, waiter.deadline_ms) - now_ms())

    def _poll_and_step(self, timeout_ms: float | None, arrived: Sequence[tuple[Address, bytes]] = ()) -> None:
        """Wait up to `timeout_ms` for frames, and step the core with them and those in `arrived`.

        If `timeout_ms` is None, the sockets are not read.
        """
        events = []
        if timeout_ms is not None:
            self._polls_briefly = self._has_frames_arriving and len(self._waiters) >= self._many_calls
            self._polling = True
            # From here on, a thread that adds a call to the inbox wakes the leader, unless the poll is brief.
            # Calls that are already in the inbox would not wake it, so do not block if there are any.
            if self._inbox or timeout_ms <= 0 or self.links.direct.changes:
                wait_ms = 0
            else:
                wait_ms = int(timeout_ms) + 1
            if self._polls_briefly:
                wait_ms = min(wait_ms, MANY_CALLS_POLL_MS)
            events = self.links.poller.poll(wait_ms)
            self._polling = False
            if events or wait_ms:
                self._has_frames_arriving = bool(events)
            if self.links.poller.is_inherited:
                return  # a signal handler has forked
        self._in_step = True
        frames = list(arrived)
        if events:
            self.links.drain(events, frames)
            if (self._wakeups_fd, READABLE) in events:
                self._drain_wakeups()
        while self._inbox:
            self._submit(self._inbox.popleft())
        self._polled_ms = self.step(frames)
        for call in self.core.finished:
            waiter = self._waiters.pop(call, None)
            if waiter is not None:
                waiter.wake()
                continue
            pending_call = self._pending.pop(call, None)
            if pending_call is not None and pending_call.watcher is not None:
                pending_call.watcher.wake()
        self._in_step = False

    def _submit(self, pending_call: PendingCall) -> None:
        """Pass a call from the inbox to the core, or remove it from the core if it was abandoned."""
        call = pending_call.call
        if call is None:
            return
        if pending_call.abandoned:
            if pending_call.submitted:
                self.core.abandon(call)
                self._waiters.pop(call, None)
                self._pending.pop(call, None)
        elif not pending_call.submitted:
            pending_call.submitted = True
            self.core.submit(call)
            if isinstance(pending_call, _Waiter):
                self._waiters[call] = pending_call
            else:
                self._pending[call] = pending_call

    def _check_usable(self, waiter: _Waiter) -> None:
        """Raise an error if the client was closed or the connection is unusable."""
        if waiter.handle.closed or (self._closing and not self.is_unusable):
            raise ClosedError("the client was closed during this call", outcome_unknown=waiter.submitted)
        if self.is_unusable:
            if not waiter.submitted or not _has_writes(waiter.call):
                raise ConnectionRetired("the connection is closed")
            if self.links.poller.is_inherited:
                raise Unavailable(
                    "the process forked during this call; the call continues only in the parent", outcome_unknown=True
                )
            raise Unavailable("the connection failed: a thread was interrupted while using it", outcome_unknown=True)

    def _leave(self, waiter: _Waiter) -> None:
        """Clean up after this thread's wait. If it is the leader, wake a successor."""
        if isinstance(waiter, _Watcher):
            self._watchers.pop(waiter, None)
        elif not waiter.done and not waiter.abandoned:
            waiter.abandoned = True
            self._inbox.append(waiter)  # so that the leader removes the call from the core
        if waiter.abandoned and _has_writes(waiter.call):
            # The caller's next read must not be a hit (SAFETY 66). This comes after the line above, so that the core
            # learns of the abandoned write before it can receive another lease.
            self.cache.discard()
        if self.leader.get(0) is not waiter:
            if self.for_waits and not self.leader:  # the last leader may have chosen this thread as its successor
                for other in (*self._first_sleeper(), *list(self._watchers)[:1]):
                    other.wake()
            elif self.for_waits and waiter.abandoned:
                self._wake_leader()
            waiter.has_left = True
            return
        if self._in_step:
            self.failed = True
        self._polling = False
        if self._closing or self.is_unusable:
            self._close_sockets()
            sleepers = [*self._waiters.values(), *_waiters_in(self._inbox), *list(self._watchers)]
        else:
            sleepers = self._first_sleeper() if self._waiters else []
        self._hand_over(waiter, sleepers)

    def _first_sleeper(self) -> list[_Waiter]:
        """Return a thread whose call is in flight, if there is one."""
        sleepers = (other for other in list(self._waiters.values()) if not (other.done or other.abandoned))
        return list(islice(sleepers, 1))

    def _hand_over(self, waiter: _Waiter, sleepers: Sequence[_Waiter] = ()) -> None:
        """Release the leadership, and wake `sleepers` and a possible successor."""
        self.leader.pop(0, None)
        # Another thread may have queued a call or started waiting while this one was still the leader.
        if sleepers or self._inbox or self._watchers:
            newcomers = [pending_call for pending_call in _waiters_in(self._inbox) if not pending_call.abandoned]
            for other in (*sleepers, *newcomers[:1], *list(self._watchers)[:1]):
                other.wake()
        waiter.has_left = True
        if self._closing and not self._sockets_closed:
            self.close()  # a signal handler called `close` just before this thread released the leadership

    # --- the followers -------------------------------------------------------------------------------------------

    def _sleep(self, waiter: _Waiter) -> None:
        """Sleep until the results arrive or the leader hands over, or it is time to check for a lost wakeup."""
        self._check_usable(waiter)
        if self._polling and waiter.needs_submit and not self._polls_briefly:
            self._wake_leader()
        left_ms = waiter.deadline_ms - now_ms()
        sleepers = len(self._waiters) + len(self._watchers) if self.for_waits else 0
        recheck_s = RECHECK_S * (1 + sleepers // RECHECK_THREADS)
        if isinstance(waiter, _Watcher):
            waiter.signal.acquire(timeout=min(recheck_s, max(left_ms, 0.0) / 1000))
            return
        if left_ms < -GRACE_MS:
            raise TimedOut("the call did not finish by its deadline")
        waiter.signal.acquire(timeout=recheck_s)

    def request_step(self) -> None:
        """Wake the leader, so that it runs a step."""
        self._wake_leader()

    def _wake_leader(self) -> None:
        try:
            self._waker.send(b"\0")
        except OSError:
            pass  # a wakeup is already queued, or the connection is closed

    def _drain_wakeups(self) -> None:
        try:
            while len(self._wakeups.recv(4096)) == 4096:
                pass
        except BlockingIOError:
            pass

    # --- closing ------------------------------------------------------------------------------------------------------

    def leave_to_parent(self) -> None:
        super().leave_to_parent()
        # Detach instead of closing: the child may have closed these descriptors and reused their numbers.
        for end in (self._wakeups, self._waker):
            end.detach()

    def after_fork(self) -> None:
        self._wakeups.close()
        self._waker.close()
        super().after_fork()

    def detach(self, handle: ClientHandle) -> None:
        """Detach a client, and fail its calls in other threads with ClosedError. Those of other clients continue."""
        super().detach(handle)
        if not self.retiring:
            self.give_up([pending for pending in list(self._pending.values()) if pending.handle is handle])
            for other in (*list(self._waiters.values()), *_waiters_in(self._inbox), *list(self._watchers)):
                if other.handle is handle:
                    other.wake()
            self._wake_leader()  # one of the client's threads may be the leader

    def close(self) -> None:
        """Close every socket. Calls in flight in other threads fail with ClosedError."""
        self._closing = True
        if self.is_reentered():
            return  # the interrupted call closes the sockets when it returns
        closer = _Waiter(self, ClientHandle(), None, now_ms())
        closer.abandoned = True
        while self.leader.setdefault(0, closer) is not closer:
            self._wake_leader()
            closer.signal.acquire(timeout=0.01)
        try:
            self._leave(closer)
        finally:
            self._leave(closer)

    def _close_sockets(self) -> None:
        """Release the session and close the sockets. Only the leader calls this."""
        if not self._sockets_closed:
            self._sockets_closed = True
            self._wake_leader()
            self.links.poller.unregister(self._wakeups_fd)  # the garbage collector may have closed the socket already
            self._wakeups.close()
            self._waker.close()
            try:
                self._release_session(RELEASE_WAIT_MS)
            finally:
                super().close()


def _has_writes(call: Call | None) -> bool:
    """Return whether a call contains a write operation."""
    if call is None:
        return False
    ops = (call.op,) if isinstance(call.op, int) else call.op
    return not operations.WRITES.isdisjoint(ops)


def _waiters_in(inbox: deque[PendingCall]) -> list[_Waiter]:
    """Return the blocking calls in the inbox."""
    return [entry for entry in tuple(inbox) if isinstance(entry, _Waiter)]


__all__ = ["Connection", "PendingCall"]
