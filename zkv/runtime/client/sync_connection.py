"""The host of blocking clients: runs `zkv.core.client.client.ClientCore` with sockets and a clock that threads share.

It has no thread of its own. Of the threads that wait for results one is the *leader*: it polls the sockets, and runs
the core for all. The others, the followers, put their calls into an inbox, wake the leader if it sleeps, and sleep
until their results have arrived, or until the leader, whose own call is done, wakes one of them to succeed it. So a
single thread waits for no other, and calls of many threads are sent together (the leader/followers pattern of Schmidt
et al., POSA2, with the batching of a group commit).

A call may also be left *standing*: its caller fetches the answer later, and can wait for any of several such calls, as
a watch does. Answers that arrive while nobody waits stay in the socket's queue.

A signal handler may raise an exception at any line. Therefore leadership names its owner, and is taken and given up in
one atomic step each; a thread that leaves cleans up twice, in case the first time is interrupted; sleeping threads
regularly check whether they were forgotten; and an exception in the middle of a turn makes the connection unusable, as
its core may be inconsistent.

Between calls nothing runs: broadcasts wait in the subscription's queue and are read when the next call begins. If that
queue has overflowed, a gap in the versions shows it, and the shard map is pulled.
"""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol.addresses import Address
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, TimedOut, Unavailable, UsageError
from zkv.runtime.client.shared_connections import MANY_CALLS, BaseConnection, ConnectionRetired, ConnectionUser
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import occupy_standard_streams

CALLS_LIMIT: Final = 100_000
"""Most calls under way on one connection."""
TOO_MANY_CALLS: Final = (
    f"this client has {CALLS_LIMIT} calls under way already: wait for some of them, or name many keys in one call, as "
    "mput and mget do"
)
RECHECK_S: Final = 0.25
"""Interval at which a sleeping thread checks whether it was forgotten."""
GRACE_MS: Final = 2000.0
"""A call that has not ended so long after its deadline is given up by its own thread."""
MANY_CALLS_POLL_MS: Final = 1
"""With `MANY_CALLS` under way a new one does not wake the leader: answers wake it often enough, or else this time."""
STALE_MS: Final = 20.0
"""If the last turn is longer ago, the sockets are read before a new call is sent."""


class PendingCall:
    """A call that waits to be sent, is under way, or is done."""

    __slots__ = ("abandoned", "call", "connection", "submitted", "user")

    def __init__(self, connection: Connection, user: ConnectionUser, call: Call | None) -> None:
        self.connection = connection
        self.user = user
        self.call = call
        """None for a thread that has no call of its own."""
        self.submitted = False
        """Whether the leader has taken it from the inbox."""
        self.abandoned = False
        """Whether its caller gave it up."""

    @property
    def done(self) -> bool:
        """Whether its results have arrived."""
        return self.call is not None and self.call.done


class _Waiter(PendingCall):
    """A call whose thread waits for it."""

    __slots__ = ("deadline_ms", "has_left", "signal", "thread")

    def __init__(self, connection: Connection, user: ConnectionUser, call: Call | None, deadline_ms: float) -> None:
        # All in one, without `super().__init__`: one is made for each call.
        self.connection, self.user, self.call, self.submitted, self.abandoned = connection, user, call, False, False
        self.deadline_ms = deadline_ms
        self.thread = threading.get_ident()
        self.has_left = False
        """Whether its thread has completed `_leave`."""
        self.signal = threading.Lock()
        """Its thread sleeps by acquiring this lock."""
        self.signal.acquire()

    @property
    def needs_submit(self) -> bool:
        """Whether the leader still has to take it from the inbox."""
        return not self.submitted

    def wake(self) -> None:
        """Wake its thread, if it sleeps."""
        try:
            self.signal.release()
        except RuntimeError:
            pass  # it is awake


class _Watcher(_Waiter):
    """A thread that waits until any of several standing calls ends, or until a time."""

    __slots__ = ("pending",)

    def __init__(
        self, connection: Connection, user: ConnectionUser, pending: Sequence[PendingCall], until_ms: float
    ) -> None:
        super().__init__(connection, user, None, until_ms)
        self.pending = pending

    @property
    def done(self) -> bool:
        """Whether one of the calls has ended, or the time is over."""
        return any(one.done or one.abandoned for one in self.pending) or now_ms() >= self.deadline_ms

    @property
    def needs_submit(self) -> bool:
        return any(not one.submitted for one in self.pending)


class Connection(BaseConnection):
    """The sockets that threads share."""

    def __init__(self, manager: str, *, aside: int = 0, **options: Any) -> None:
        """`aside`: number of this connection among its kind. A signal handler that interrupts a turn of one needs
        another."""
        occupy_standard_streams()
        # These come first: a fork may happen at any line, and the child closes both in `after_fork`.
        self._wakeups, self._waker = socket.socketpair()
        try:
            super().__init__(manager, **options)
        except BaseException:
            self._wakeups.close()
            self._waker.close()
            raise
        self.leader: dict[int, _Waiter] = {}
        """The leader, under the key 0. `setdefault` sets it and `pop` removes it, each in one step that nothing can
        interrupt."""
        self._inbox: deque[PendingCall] = deque()
        self._waiters: dict[Call, _Waiter] = {}
        """Calls under way. Changed by the leader alone."""
        self._pending: dict[Call, PendingCall] = {}
        """Standing calls under way. Changed by the leader alone."""
        self._watchers: dict[_Watcher, None] = {}
        """Threads that wait for standing calls."""
        self._polling = False
        """Whether the leader may be asleep."""
        self._in_step = False
        """Whether a turn is in progress: the core may be inconsistent."""
        self._polled_ms = float("-inf")
        """When a turn was taken last."""
        self._closing = False
        self._sockets_closed = False
        self._wakeups_fd = self._wakeups.fileno()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        self.links.poller.register(self._wakeups)

    @property
    def fresh_map(self) -> ShardMap | None:
        """As in `BaseConnection`; None if the sockets were not read lately."""
        return super().fresh_map if now_ms() - self._polled_ms <= STALE_MS else None

    def perform(self, call: Call, user: ConnectionUser) -> None:
        """Run a call until all its operations have answers or failures. Called by any thread.

        Raises ClosedError if the client is closed meanwhile, Retired if the connection has ended and nothing of the
        call was done, Unavailable if the connection became unusable in the middle of the call.
        """
        is_only_call = not (self._waiters or self._inbox or self._pending or self._watchers)
        if not is_only_call:
            self._check_admission()
        waiter = _Waiter(self, user, call, call.deadline_ms)
        try:
            try:
                if is_only_call and not self.is_batching:
                    self._try_fast_path(waiter, call)
                if call.pending:
                    if not waiter.submitted:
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
                self._leave(waiter)  # again: a signal interrupted the first
        if call.failures:
            self.check_retired(call)

    # --- standing calls --------------------------------------------------------------------------------------------

    def begin(self, call: Call, user: ConnectionUser) -> PendingCall:
        """Start a call and return. It is sent when a thread next waits for this or another call."""
        self._check_admission()
        one = PendingCall(self, user, call)
        self._inbox.append(one)
        return one

    def wait_any(self, pending: Sequence[PendingCall], timeout_ms: float, user: ConnectionUser) -> None:
        """Wait until one of these calls is done or given up, or the time has passed. Called by any thread.

        After an interrupt the calls go on. Raises ClosedError if the client is closed meanwhile, Unavailable if the
        connection becomes unusable: the calls are lost then.
        """
        self._check_admission()
        if any(one.done for one in pending):
            return
        watcher = _Watcher(self, user, pending, now_ms() + timeout_ms)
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
                self._leave(watcher)  # again: a signal interrupted the first

    def give_up(self, pending: Sequence[PendingCall]) -> None:
        """Abandon these calls: the next turn forgets them, and threads stop waiting for them."""
        self.notice_fork()
        for one in pending:
            if not one.abandoned:
                one.abandoned = True
                self._inbox.append(one)
        for watcher in list(self._watchers):
            watcher.wake()
        if self._polling:
            self._wake_leader()

    def _check_admission(self) -> None:
        """Raise UsageError if there are too many calls."""
        assert not self.is_reentered(), "this thread is in the middle of a turn: it needs another connection"
        if len(self._waiters) + len(self._pending) + len(self._inbox) >= CALLS_LIMIT:
            raise UsageError(TOO_MANY_CALLS)

    def is_reentered(self) -> bool:
        """Whether this thread leads: then a signal handler or a finalizer has interrupted its turn."""
        leader = self.leader.get(0)
        return leader is not None and leader.thread == threading.get_ident()

    # --- the leader ------------------------------------------------------------------------------------------------

    def _try_fast_path(self, waiter: _Waiter, call: Call) -> None:
        """Nobody else has a call: send this one at once if it is a small one, and wait for a moment on the socket of
        its node alone. Mostly the answer comes. Otherwise the call goes on like any other."""
        if self.leader.setdefault(0, waiter) is not waiter:
            return
        core, time_ms = self.core, call.started_ms
        if time_ms - self._polled_ms > STALE_MS or waiter.user.closed or self._closing or self.failed:
            self._check_usable(waiter)
            self._poll_and_step(0.0)
            time_ms = now_ms()
        self._in_step = True
        request = core.send_fast(call, time_ms)
        waiter.submitted = request is not None
        self._in_step = False
        if request is None:
            return
        frame = self.links.send_and_wait(*request)
        if frame is not None and core.receive_fast(frame):
            if not (self._closing or self.failed):
                self._hand_over(waiter)
            return
        self._waiters[call] = waiter
        if frame is not None:
            self._poll_and_step(None, [(request[0], frame)])

    def _lead(self, waiter: _Waiter) -> None:
        """Take turns until this thread's own call is done."""
        # Frames that have arrived since the last turn, mostly broadcasts, are read first, unless that was just now.
        # Answers to standing calls may be among them.
        must_poll = now_ms() - self._polled_ms > STALE_MS or type(waiter) is _Watcher
        self._check_usable(waiter)
        self._poll_and_step(0.0 if must_poll else None)
        while not waiter.done:
            self._check_usable(waiter)
            self._poll_and_step(min(self.core.next_wake_ms, waiter.deadline_ms) - now_ms())

    def _poll_and_step(self, timeout_ms: float | None, arrived: Sequence[tuple[Address, bytes]] = ()) -> None:
        """Wait for frames for at most `timeout_ms` (None: do not read the sockets), and take one step with them and
        those that have `arrived`."""
        events = []
        if timeout_ms is not None:
            self._polling = True
            # From here on a thread that puts a call into the inbox wakes the leader, unless there are MANY_CALLS. Calls
            # that are in the inbox already must not wait.
            wait_ms = 0 if self._inbox or timeout_ms <= 0 else int(timeout_ms) + 1
            if len(self._waiters) >= MANY_CALLS:
                wait_ms = min(wait_ms, MANY_CALLS_POLL_MS)
            events = self.links.poller.poll(wait_ms)
            self._polling = False
            if self.links.poller.is_inherited:
                return  # a signal handler has forked
        self._in_step = True
        frames = list(arrived)
        if events:
            self.links.drain(events, frames)
            if any(ready == self._wakeups_fd for ready, _ in events):
                self._drain_wakeups()
        while self._inbox:
            self._submit(self._inbox.popleft())
        self._polled_ms = self.step(frames)
        for call in self.core.finished:
            waiter = self._waiters.pop(call, None)
            if waiter is not None:
                waiter.wake()
            elif self._pending.pop(call, None) is not None:
                for watcher in list(self._watchers):
                    watcher.wake()
        self._in_step = False

    def _submit(self, one: PendingCall) -> None:
        """Start a call from the inbox, or forget an abandoned one."""
        call = one.call
        assert call is not None
        if one.abandoned:
            if one.submitted:
                self.core.abandon(call)
                self._waiters.pop(call, None)
                self._pending.pop(call, None)
        elif not one.submitted:
            one.submitted = True
            self.core.submit(call)
            if isinstance(one, _Waiter):
                self._waiters[call] = one
            else:
                self._pending[call] = one

    def _check_usable(self, waiter: _Waiter) -> None:
        """Raise if the client was closed or the connection is unusable."""
        if waiter.user.closed or (self._closing and not self.is_unusable):
            raise ClosedError("this client was closed meanwhile", outcome_unknown=waiter.submitted)
        if self.is_unusable:
            if not waiter.submitted or (self.links.poller.is_inherited and not _has_writes(waiter.call)):
                raise ConnectionRetired("this connection has ended")
            if self.links.poller.is_inherited:
                raise Unavailable(
                    "this process was forked in the middle of the call, which its parent ends", outcome_unknown=True
                )
            raise Unavailable("another thread was interrupted in the middle of the connection", outcome_unknown=True)

    def _leave(self, waiter: _Waiter) -> None:
        """End this thread's wait. If it leads, wake another thread to succeed it."""
        if isinstance(waiter, _Watcher):
            self._watchers.pop(waiter, None)
        elif not waiter.done and not waiter.abandoned:
            waiter.abandoned = True
            self._inbox.append(waiter)  # so that the leader forgets it
        if self.leader.get(0) is not waiter:
            waiter.has_left = True
            return
        if self._in_step:
            self.failed = True
        self._polling = False
        if self._closing or self.is_unusable:
            self._close_sockets()
            sleepers = [*self._waiters.values(), *_waiters_in(self._inbox), *list(self._watchers)]
        else:
            sleepers = [one for one in list(self._waiters.values()) if not one.done and not one.abandoned][:1]
        self._hand_over(waiter, sleepers)

    def _hand_over(self, waiter: _Waiter, sleepers: Sequence[_Waiter] = ()) -> None:
        """Stop leading, and wake `sleepers`."""
        self.leader.pop(0, None)
        # A thread may have put a call into the inbox, or begun to watch, while this one was still the leader.
        if sleepers or self._inbox or self._watchers:
            newcomers = [one for one in _waiters_in(self._inbox) if not one.abandoned]
            for other in (*sleepers, *newcomers[:1], *list(self._watchers)[:1]):
                other.wake()
        waiter.has_left = True
        if self._closing and not self._sockets_closed:
            self.close()  # a signal handler asked this thread for it, just before it stopped leading

    # --- the followers -------------------------------------------------------------------------------------------

    def _sleep(self, waiter: _Waiter) -> None:
        """Sleep until the results have arrived or the leader leaves, at most `TICK_S`."""
        self._check_usable(waiter)
        if self._polling and waiter.needs_submit and len(self._waiters) < MANY_CALLS:
            self._wake_leader()
        left_ms = waiter.deadline_ms - now_ms()
        if isinstance(waiter, _Watcher):
            waiter.signal.acquire(timeout=min(RECHECK_S, max(left_ms, 0.0) / 1000))
            return
        if left_ms < -GRACE_MS:
            raise TimedOut("no answer, and nobody ended this call in time")
        waiter.signal.acquire(timeout=RECHECK_S)

    def request_step(self) -> None:
        """Wake the leader, so that it takes a turn."""
        self._wake_leader()

    def _wake_leader(self) -> None:
        try:
            self._waker.send(b"\0")
        except OSError:
            pass  # the leader has been woken already, or this is closed by now

    def _drain_wakeups(self) -> None:
        try:
            while len(self._wakeups.recv(4096)) == 4096:
                pass
        except BlockingIOError:
            pass

    # --- the end ---------------------------------------------------------------------------------------------------

    def leave_to_parent(self) -> None:
        super().leave_to_parent()
        # Not closed: since the fork, the child may have closed these descriptors and reused their numbers.
        for end in (self._wakeups, self._waker):
            end.detach()

    def after_fork(self) -> None:
        self._wakeups.close()
        self._waker.close()
        super().after_fork()

    def remove_user(self, user: ConnectionUser) -> None:
        """Remove a client: its calls under way in other threads end with ClosedError, those of others go on."""
        super().remove_user(user)
        if not self.retiring:
            self.give_up([one for one in list(self._pending.values()) if one.user is user])
            for other in (*list(self._waiters.values()), *_waiters_in(self._inbox), *list(self._watchers)):
                if other.user is user:
                    other.wake()
            self._wake_leader()  # one of them may lead

    def close(self) -> None:
        """Close every socket; calls under way in other threads end with ClosedError."""
        self._closing = True
        if self.is_reentered():
            return  # the interrupted call closes them when it ends
        closer = _Waiter(self, ConnectionUser(), None, now_ms())
        closer.abandoned = True
        while self.leader.setdefault(0, closer) is not closer:
            self._wake_leader()
            closer.signal.acquire(timeout=0.01)
        try:
            self._leave(closer)
        finally:
            self._leave(closer)

    def _close_sockets(self) -> None:
        """Called by the leader."""
        if not self._sockets_closed:
            self._sockets_closed = True
            self._wake_leader()
            self.links.poller.unregister(self._wakeups_fd)  # the garbage collector may have closed the socket already
            self._wakeups.close()
            self._waker.close()
            super().close()


def _has_writes(call: Call | None) -> bool:
    """Whether a call may change something."""
    ops = () if call is None else (call.op,) if isinstance(call.op, int) else call.op
    return not operations.WRITES.isdisjoint(ops)


def _waiters_in(inbox: deque[PendingCall]) -> list[_Waiter]:
    """Return the calls in the inbox whose threads wait for them."""
    return [one for one in tuple(inbox) if isinstance(one, _Waiter)]


__all__ = ["Connection", "PendingCall"]
