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
from zkv.runtime.client.shared_connections import MANY_CALLS, ClientHost, Retired, User
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import occupy_standard_streams

CALLS_LIMIT: Final = 100_000
"""Most calls under way on one connection."""
MANY_UNDER_WAY: Final = (
    f"this client has {CALLS_LIMIT} calls under way already: wait for some of them, or name many keys in one call, as "
    "mput and mget do"
)
TICK_S: Final = 0.25
"""Interval at which a sleeping thread checks whether it was forgotten."""
GRACE_MS: Final = 2000.0
"""A call that has not ended so long after its deadline is given up by its own thread."""
MANY_CALLS_POLL_MS: Final = 1
"""With `MANY_CALLS` under way a new one does not wake the leader: answers wake it often enough, or else this time."""
STALE_MS: Final = 20.0
"""If the last turn is longer ago, the sockets are read before a new call is sent."""


class Standing:
    """A call that waits to be sent, is under way, or is done."""

    __slots__ = ("call", "given_up", "heard", "home", "user")

    def __init__(self, home: Connection, user: User, call: Call | None) -> None:
        self.home = home
        self.user = user
        self.call = call
        """None for a thread that has no call of its own."""
        self.heard = False
        """Whether the leader has taken it from the inbox."""
        self.given_up = False
        """Whether its caller gave it up."""

    @property
    def done(self) -> bool:
        """Whether its results have arrived."""
        return self.call is not None and self.call.done


class _Waiter(Standing):
    """A call whose thread waits for it."""

    __slots__ = ("deadline_ms", "gone", "signal", "thread")

    def __init__(self, home: Connection, user: User, call: Call | None, deadline_ms: float) -> None:
        # All in one, without `super().__init__`: one is made for each call.
        self.home, self.user, self.call, self.heard, self.given_up = home, user, call, False, False
        self.deadline_ms = deadline_ms
        self.thread = threading.get_ident()
        self.gone = False
        """Whether its thread has completed `_leave`."""
        self.signal = threading.Lock()
        """Its thread sleeps by acquiring this lock."""
        self.signal.acquire()

    @property
    def unheard(self) -> bool:
        """Whether the leader still has to take it from the inbox."""
        return not self.heard

    def wake(self) -> None:
        """Wake its thread, if it sleeps."""
        try:
            self.signal.release()
        except RuntimeError:
            pass  # it is awake


class _Watcher(_Waiter):
    """A thread that waits until any of several standing calls ends, or until a time."""

    __slots__ = ("standing",)

    def __init__(self, home: Connection, user: User, standing: Sequence[Standing], until_ms: float) -> None:
        super().__init__(home, user, None, until_ms)
        self.standing = standing

    @property
    def done(self) -> bool:
        """Whether one of the calls has ended, or the time is over."""
        return any(one.done or one.given_up for one in self.standing) or now_ms() >= self.deadline_ms

    @property
    def unheard(self) -> bool:
        return any(not one.heard for one in self.standing)


class Connection(ClientHost):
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
        self._inbox: deque[Standing] = deque()
        self._waiters: dict[Call, _Waiter] = {}
        """Calls under way. Changed by the leader alone."""
        self._standing: dict[Call, Standing] = {}
        """Standing calls under way. Changed by the leader alone."""
        self._watchers: dict[_Watcher, None] = {}
        """Threads that wait for standing calls."""
        self._polling = False
        """Whether the leader may be asleep."""
        self._in_turn = False
        """Whether a turn is in progress: the core may be inconsistent."""
        self._polled_ms = float("-inf")
        """When a turn was taken last."""
        self._closing = False
        self._shut = False
        self._wakeups_fd = self._wakeups.fileno()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        self.links.poller.register(self._wakeups)

    @property
    def fresh_map(self) -> ShardMap | None:
        """As in `ClientHost`; None if the sockets were not read lately."""
        return super().fresh_map if now_ms() - self._polled_ms <= STALE_MS else None

    def perform(self, call: Call, user: User) -> None:
        """Run a call until all its operations have answers or failures. Called by any thread.

        Raises ClosedError if the client is closed meanwhile, Retired if the connection has ended and nothing of the
        call was done, Unavailable if the connection became unusable in the middle of the call.
        """
        is_alone = not (self._waiters or self._inbox or self._standing or self._watchers)
        if not is_alone:
            self._check_admission()
        waiter = _Waiter(self, user, call, call.deadline_ms)
        try:
            try:
                if is_alone and not self.crowded:
                    self._ask_alone(waiter, call)
                if call.open:
                    if not waiter.heard:
                        self._inbox.append(waiter)
                    while not waiter.done:
                        if self.leader.setdefault(0, waiter) is waiter:
                            self._lead(waiter)
                        else:
                            self._sleep(waiter)
            finally:
                if not waiter.gone:
                    self._leave(waiter)
        finally:
            if not waiter.gone:
                self._leave(waiter)  # again: a signal interrupted the first
        if call.failures:
            self.look_at(call)

    # --- standing calls --------------------------------------------------------------------------------------------

    def begin(self, call: Call, user: User) -> Standing:
        """Start a call and return. It is sent when a thread next waits for this or another call."""
        self._check_admission()
        one = Standing(self, user, call)
        self._inbox.append(one)
        return one

    def wait_any(self, standing: Sequence[Standing], timeout_ms: float, user: User) -> None:
        """Wait until one of these calls is done or given up, or the time has passed. Called by any thread.

        After an interrupt the calls go on. Raises ClosedError if the client is closed meanwhile, Unavailable if the
        connection becomes unusable: the calls are lost then.
        """
        self._check_admission()
        if any(one.done for one in standing):
            return
        watcher = _Watcher(self, user, standing, now_ms() + timeout_ms)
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
            if not watcher.gone:
                self._leave(watcher)  # again: a signal interrupted the first

    def give_up(self, standing: Sequence[Standing]) -> None:
        """Abandon these calls: the next turn forgets them, and threads stop waiting for them."""
        self.notice_fork()
        for one in standing:
            if not one.given_up:
                one.given_up = True
                self._inbox.append(one)
        for watcher in list(self._watchers):
            watcher.wake()
        if self._polling:
            self._wake_leader()

    def _check_admission(self) -> None:
        """Raise UsageError if there are too many calls."""
        assert not self.is_busy_here(), "this thread is in the middle of a turn: it needs another connection"
        if len(self._waiters) + len(self._standing) + len(self._inbox) >= CALLS_LIMIT:
            raise UsageError(MANY_UNDER_WAY)

    def is_busy_here(self) -> bool:
        """Whether this thread leads: then a signal handler or a finalizer has interrupted its turn."""
        leader = self.leader.get(0)
        return leader is not None and leader.thread == threading.get_ident()

    # --- the leader ------------------------------------------------------------------------------------------------

    def _ask_alone(self, waiter: _Waiter, call: Call) -> None:
        """Nobody else has a call: send this one at once if it is a small one, and wait for a moment on the socket of
        its node alone. Mostly the answer comes. Otherwise the call goes on like any other."""
        if self.leader.setdefault(0, waiter) is not waiter:
            return
        core, time_ms = self.core, call.started_ms
        if time_ms - self._polled_ms > STALE_MS or waiter.user.closed or self._closing or self.failed:
            self._check(waiter)
            self._turn(0.0)
            time_ms = now_ms()
        self._in_turn = True
        asked = core.ask(call, time_ms)
        waiter.heard = asked is not None
        self._in_turn = False
        if asked is None:
            return
        frame = self.links.ask(*asked)
        if frame is not None and core.answer(frame):
            if not (self._closing or self.failed):
                self._give_way(waiter)
            return
        self._waiters[call] = waiter
        if frame is not None:
            self._turn(None, [(asked[0], frame)])

    def _lead(self, waiter: _Waiter) -> None:
        """Take turns until this thread's own call is done."""
        # Frames that have arrived since the last turn, mostly broadcasts, are read first, unless that was just now.
        # Answers to standing calls may be among them.
        look = now_ms() - self._polled_ms > STALE_MS or type(waiter) is _Watcher
        self._check(waiter)
        self._turn(0.0 if look else None)
        while not waiter.done:
            self._check(waiter)
            self._turn(min(self.core.next_wake_ms, waiter.deadline_ms) - now_ms())

    def _turn(self, timeout_ms: float | None, arrived: Sequence[tuple[Address, bytes]] = ()) -> None:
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
        self._in_turn = True
        frames = list(arrived)
        if events:
            self.links.drain(events, frames)
            if any(ready == self._wakeups_fd for ready, _ in events):
                self._drain_wakeups()
        while self._inbox:
            self._take(self._inbox.popleft())
        self._polled_ms = self.step(frames)
        for call in self.core.finished:
            ended = self._waiters.pop(call, None)
            if ended is not None:
                ended.wake()
            elif self._standing.pop(call, None) is not None:
                for watcher in list(self._watchers):
                    watcher.wake()
        self._in_turn = False

    def _take(self, one: Standing) -> None:
        """Start a call from the inbox, or forget an abandoned one."""
        call = one.call
        assert call is not None
        if one.given_up:
            if one.heard:
                self.core.abandon(call)
                self._waiters.pop(call, None)
                self._standing.pop(call, None)
        elif not one.heard:
            one.heard = True
            self.core.submit(call)
            if isinstance(one, _Waiter):
                self._waiters[call] = one
            else:
                self._standing[call] = one

    def _check(self, waiter: _Waiter) -> None:
        """Raise if the client was closed or the connection is unusable."""
        if waiter.user.closed or (self._closing and not self.condemned):
            raise ClosedError("this client was closed meanwhile", outcome_unknown=waiter.heard)
        if self.condemned:
            if not waiter.heard or (self.links.poller.is_inherited and not _writes(waiter.call)):
                raise Retired("this connection has ended")
            if self.links.poller.is_inherited:
                raise Unavailable(
                    "this process was forked in the middle of the call, which its parent ends", outcome_unknown=True
                )
            raise Unavailable("another thread was interrupted in the middle of the connection", outcome_unknown=True)

    def _leave(self, waiter: _Waiter) -> None:
        """End this thread's wait. If it leads, wake another thread to succeed it."""
        if isinstance(waiter, _Watcher):
            self._watchers.pop(waiter, None)
        elif not waiter.done and not waiter.given_up:
            waiter.given_up = True
            self._inbox.append(waiter)  # so that the leader forgets it
        if self.leader.get(0) is not waiter:
            waiter.gone = True
            return
        if self._in_turn:
            self.failed = True
        self._polling = False
        if self._closing or self.condemned:
            self._close_sockets()
            sleepers = [*self._waiters.values(), *_waiters_in(self._inbox), *list(self._watchers)]
        else:
            sleepers = [one for one in list(self._waiters.values()) if not one.done and not one.given_up][:1]
        self._give_way(waiter, sleepers)

    def _give_way(self, waiter: _Waiter, sleepers: Sequence[_Waiter] = ()) -> None:
        """Stop leading, and wake `sleepers`."""
        self.leader.pop(0, None)
        # A thread may have put a call into the inbox, or begun to watch, while this one was still the leader.
        if sleepers or self._inbox or self._watchers:
            newcomers = [one for one in _waiters_in(self._inbox) if not one.given_up]
            for other in (*sleepers, *newcomers[:1], *list(self._watchers)[:1]):
                other.wake()
        waiter.gone = True
        if self._closing and not self._shut:
            self.close()  # a signal handler asked this thread for it, just before it stopped leading

    # --- the followers -------------------------------------------------------------------------------------------

    def _sleep(self, waiter: _Waiter) -> None:
        """Sleep until the results have arrived or the leader leaves, at most `TICK_S`."""
        self._check(waiter)
        if self._polling and waiter.unheard and len(self._waiters) < MANY_CALLS:
            self._wake_leader()
        left_ms = waiter.deadline_ms - now_ms()
        if isinstance(waiter, _Watcher):
            waiter.signal.acquire(timeout=min(TICK_S, max(left_ms, 0.0) / 1000))
            return
        if left_ms < -GRACE_MS:
            raise TimedOut("no answer, and nobody ended this call in time")
        waiter.signal.acquire(timeout=TICK_S)

    def rouse(self) -> None:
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

    def part(self, user: User) -> None:
        """Remove a client: its calls under way in other threads end with ClosedError, those of others go on."""
        super().part(user)
        if not self.ending:
            self.give_up([one for one in list(self._standing.values()) if one.user is user])
            for other in (*list(self._waiters.values()), *_waiters_in(self._inbox), *list(self._watchers)):
                if other.user is user:
                    other.wake()
            self._wake_leader()  # one of them may lead

    def close(self) -> None:
        """Close every socket; calls under way in other threads end with ClosedError."""
        self._closing = True
        if self.is_busy_here():
            return  # the interrupted call closes them when it ends
        closer = _Waiter(self, User(), None, now_ms())
        closer.given_up = True
        while self.leader.setdefault(0, closer) is not closer:
            self._wake_leader()
            closer.signal.acquire(timeout=0.01)
        try:
            self._leave(closer)
        finally:
            self._leave(closer)

    def _close_sockets(self) -> None:
        """Called by the leader."""
        if not self._shut:
            self._shut = True
            self._wake_leader()
            self.links.poller.unregister(self._wakeups_fd)  # the garbage collector may have closed the socket already
            self._wakeups.close()
            self._waker.close()
            super().close()


def _writes(call: Call | None) -> bool:
    """Whether a call may change something."""
    ops = () if call is None else (call.op,) if isinstance(call.op, int) else call.op
    return not operations.WRITES.isdisjoint(ops)


def _waiters_in(inbox: deque[Standing]) -> list[_Waiter]:
    """Return the calls in the inbox whose threads wait for them."""
    return [one for one in tuple(inbox) if isinstance(one, _Waiter)]


__all__ = ["Connection", "Standing"]
