"""The host of asynchronous clients: runs the core with sockets and a clock in one asyncio loop, plain or uvloop.

One turn serves all coroutines: the operations that they start in one round of the loop are sent together at its end.
ZeroMQ's file descriptors are edge-triggered: they report that something changed, not that a frame waits. So after each
wake-up all sockets are polled until none has a frame left (zmq.asyncio does this per socket and operation, and is five
times slower).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import zmq

from zkv.core.client.calls import Call
from zkv.core.protocol.addresses import Address
from zkv.errors import ClosedError, Unavailable, UsageError, ZkvError
from zkv.runtime import timers
from zkv.runtime.client.shared_connections import BaseConnection, ConnectionRetired, ConnectionUser
from zkv.runtime.client.sync_connection import CALLS_LIMIT, TOO_MANY_CALLS
from zkv.runtime.clock import now_ms

MAX_STEPS: Final = 8
"""Most turns in a row while frames keep coming; then the loop runs its other tasks."""
TIMER_MAX_MS: Final = 60_000.0


class AsyncPendingCall:
    """A standing call: it runs without anybody having to wait for it."""

    __slots__ = ("call", "connection")

    def __init__(self, connection: AsyncConnection, call: Call) -> None:
        self.connection = connection
        self.call = call

    @property
    def done(self) -> bool:
        """Whether its results have arrived."""
        return self.call.done


class AsyncConnection(BaseConnection):
    """The sockets of one loop. The `waiter` of each call is a future, which is set when the call has ended."""

    def __init__(self, manager: str, *, loop: asyncio.AbstractEventLoop, **options: Any) -> None:
        super().__init__(manager, **options)
        self._loop = loop
        self._watched: dict[Any, int] = {}
        """Socket, or the links' wake-up pipe -> file descriptor that the loop watches."""
        self._scheduled = False
        self._timer: timers.Timer | None = None
        self._timer_is_thread = False
        """Whether the timer was set under frozen time."""
        self._timer_ms = 0.0
        """When the timer fires."""
        self._closed = False

    async def perform(self, call: Call, user: ConnectionUser) -> None:
        """Run a call until all its operations have answers or failures. Raises Retired if the connection has ended with
        its loop or its cluster, and nothing of the call was done."""
        self._start(call, user)
        try:
            await call.waiter
        except asyncio.CancelledError:
            self._abandon(call)
            raise
        self.check_retired(call)

    def begin(self, call: Call, user: ConnectionUser) -> AsyncPendingCall:
        """Start a call and return; the loop completes it."""
        self._start(call, user)

        def over(future: asyncio.Future[None]) -> None:
            if not future.cancelled():
                future.exception()  # retrieved, so that the loop does not warn of an exception that nobody awaited

        call.waiter.add_done_callback(over)
        return AsyncPendingCall(self, call)

    def _start(self, call: Call, user: ConnectionUser) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._check_loop()
        core = self.core
        if len(core.calls) >= CALLS_LIMIT:
            raise UsageError(TOO_MANY_CALLS)
        call.user = user
        call.waiter = loop.create_future()  # before `submit`: after an interrupt no call in the core lacks a waiter
        if not (self._scheduled or self.is_batching) and (request := core.send_fast(call, now_ms())) is not None:
            self.links.send(*request)
            self._set_timer()
            return
        core.submit(call)
        if not self._scheduled:
            self._schedule()

    def _abandon(self, call: Call) -> None:
        """Abandon a call for which nobody waits any more."""
        if not call.done:
            self.core.abandon(call)

    async def wait_any(self, pending: Sequence[AsyncPendingCall], timeout_ms: float, user: ConnectionUser) -> None:
        """Wait until one of these calls is done or given up, or the time has passed. If the wait is cancelled the calls
        go on.

        Raises ClosedError if the client is closed meanwhile, Unavailable if the connection or its loop has ended: the
        calls are lost then.
        """
        if self._loop is not asyncio.get_running_loop():
            self._check_loop()
        if any(one.done for one in pending):
            return
        futures = {one.call.waiter for one in pending}
        await timers.wait_first(futures, timeout_ms / 1000)
        for future in futures:
            if future.done() and not future.cancelled() and isinstance(error := future.exception(), ZkvError):
                raise error

    def give_up(self, pending: Sequence[AsyncPendingCall]) -> None:
        """Abandon these calls, and end every wait for them."""
        for one in pending:
            self._abandon(one.call)
            if not one.call.waiter.get_loop().is_closed():
                one.call.waiter.cancel()

    def _check_loop(self) -> None:
        """Raise the error for a call from another loop."""
        if not self._loop.is_closed():
            raise UsageError("this client belongs to another event loop: make one for each loop")
        self.failed = True
        self.close()
        raise ConnectionRetired("the event loop of this connection has ended")

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._on_ready)

    def request_step(self) -> None:
        """Schedule a turn."""
        self._loop.call_soon_threadsafe(self._schedule)

    def _on_ready(self) -> None:
        """Take turns until no socket has a message left."""
        self._scheduled = False
        if self.notice_fork():
            self._fail_calls("this process was forked in the middle of the call, which its parent ends")
            return
        if self._closed:
            return
        try:
            self._run_steps()
        except BaseException as error:
            # The core may be in an inconsistent state: it cannot be used any more.
            self.failed = True
            self._fail_calls("the connection failed in the middle of a turn", error)
            self.close()
            raise

    def _fail_calls(self, text: str, cause: BaseException | None = None) -> None:
        for call in (*self.core.calls, *self.core.finished):
            if not call.waiter.done():
                failure = Unavailable(text, outcome_unknown=True)
                failure.__cause__ = cause
                call.waiter.set_exception(failure)

    def _run_steps(self) -> None:
        poll, drain, core = self.links.poller.poll, self.links.drain, self.core
        first = True
        for _ in range(MAX_STEPS):
            events = poll(0)
            if not events and not first:
                break
            first = False
            frames: list[tuple[Address, bytes]] = []
            drain(events, frames)
            request = core.fast_path.in_flight
            if request is not None and len(frames) == 1 and not self.links.broken and core.receive_fast(frames[0][1]):
                finished = [request.call]
            else:
                self.step(frames)
                finished = core.finished
            for call in finished:
                if not call.waiter.done():
                    call.waiter.set_result(None)
            if self.failed:
                self.close()
                return
        else:
            self._schedule()
        self._update_readers()
        self._set_timer()

    def _update_readers(self) -> None:
        """Have the loop watch exactly the sockets that exist now."""
        sockets: list[Any] = self.links.poller.zmq_sockets
        wakeup: Any = self.links.wakeup
        if wakeup is not None:
            sockets.append(wakeup)
        if len(sockets) == len(self._watched) and all(socket in self._watched for socket in sockets):
            return
        for gone in self._watched.keys() - set(sockets):
            self._loop.remove_reader(self._watched.pop(gone))
        for socket in sockets:
            if socket not in self._watched:
                descriptor = self._watched[socket] = int(
                    socket.getsockopt(zmq.FD) if socket is not wakeup else socket.fd
                )
                self._loop.add_reader(descriptor, self._on_ready)

    def _set_timer(self) -> None:
        """Set a timer for the core's next turn, while calls are under way. A timer that fires too early is kept: one
        needless wake-up costs less than a new timer in each turn."""
        due_ms = self.core.next_wake_ms
        if self._scheduled or not self.core.calls:
            return
        is_frozen = timers.is_time_replaced()
        if self._timer is not None:
            if self._timer_ms <= due_ms and (self._timer_is_thread or not is_frozen):
                return
            self._timer.cancel()
        delay_ms = min(max(0.0, due_ms - now_ms()), TIMER_MAX_MS)
        self._timer_ms = now_ms() + delay_ms
        self._timer, self._timer_is_thread = timers.call_later(self._loop, delay_ms / 1000, self._on_timer), is_frozen

    def _on_timer(self) -> None:
        self._timer = None
        if self.core.calls:
            self._schedule()

    def remove_user(self, user: ConnectionUser) -> None:
        """Remove a client: its calls under way end with ClosedError, those of others go on."""
        if not self._loop.is_closed():
            for call in [call for call in self.core.calls if call.user is user]:
                self._abandon(call)
                if not call.waiter.done():
                    call.waiter.set_exception(ClosedError("this client was closed meanwhile", outcome_unknown=True))
        super().remove_user(user)

    def remove_user_soon(self, user: ConnectionUser) -> None:
        """As `part`, but run by the loop if that runs."""
        if not self.notice_fork() and self._loop.is_running():
            self._loop.call_soon_threadsafe(self.remove_user, user)
        else:
            self.remove_user(user)

    def leave_to_parent(self) -> None:
        super().leave_to_parent()
        self._closed = True  # the loop's epoll set is shared with the parent, so the readers must stay in it

    def close(self) -> None:
        """Close every socket."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if not self._loop.is_closed():
            for descriptor in self._watched.values():
                self._loop.remove_reader(descriptor)
        self._watched.clear()
        super().close()
