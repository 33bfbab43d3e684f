"""The runtime of asynchronous clients: it runs the client core in one event loop, either asyncio's or uvloop.

One step serves all coroutines: the operations that they start in one iteration of the loop are sent together at its
end, and single operations of one kind as one call (`zkv.core.client.gathering`).

ZeroMQ's file descriptors are edge-triggered: they report that something has changed, not that a frame is waiting. After
each wakeup, all sockets are therefore polled until none has a frame left. `zmq.asyncio` is not used because it does
this for each socket and operation, which is five times slower.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import zmq

from zkv.core.client.calls import Call
from zkv.core.client.fast_path import SingleOp
from zkv.core.client.gathering import HANDLE, WAITER, GatheredCall
from zkv.core.client.results import OpResult
from zkv.core.protocol.addresses import Address, DirectPeer
from zkv.errors import ClosedError, Unavailable, UsageError, ZkvError
from zkv.runtime import timers
from zkv.runtime.client.shared_connections import (
    MANY_CALLS,
    RELEASE_WAIT_MS,
    BaseConnection,
    ClientHandle,
    ConnectionRetired,
)
from zkv.runtime.client.sync_connection import CALLS_LIMIT, TOO_MANY_CALLS
from zkv.runtime.clock import now_ms
from zkv.runtime.transport.direct_links import DirectLink

MAX_STEPS: Final = 8
"""Maximum number of consecutive steps while frames keep arriving, before the loop may run other tasks."""
MAX_CACHED_READS: Final = 256
"""Maximum number of consecutive cached reads before the loop may run other tasks."""
TIMER_MAX_MS: Final = 60_000.0
BLOCKING_RELEASE_WAIT_MS: Final = 5.0
"""How long `close` may block the loop to release the results that `release_results` has not released."""


def _retrieve_exception(future: asyncio.Future[None]) -> None:
    if not future.cancelled():
        future.exception()  # otherwise the loop warns of an exception that was never awaited


class AsyncPendingCall:
    """A call that runs in the background, whether or not a coroutine awaits it."""

    __slots__ = ("call", "connection")

    def __init__(self, connection: AsyncConnection, call: Call) -> None:
        self.connection = connection
        self.call = call

    @property
    def done(self) -> bool:
        """Whether the results have arrived."""
        return self.call.done


class AsyncConnection(BaseConnection):
    """A connection that belongs to one event loop. Each call's `waiter` is a future that completes with the call."""

    def __init__(self, manager: str, *, loop: asyncio.AbstractEventLoop, **options: Any) -> None:
        super().__init__(manager, **options)
        self._loop = loop
        self._watched: dict[Any, int] = {}
        """The descriptor registered with the loop for each socket, direct connection and wakeup pipe."""
        self._scheduled = False
        self._cached_reads = 0
        """The number of cached reads, modulo `MAX_CACHED_READS`."""
        self.gathering = self.core.gatherer.gathering
        """The gathered calls that the next step will submit."""
        self._timer: timers.Timer | None = None
        self._timer_is_thread = False
        """Whether the timer was set while time was frozen, and therefore runs in a thread."""
        self._timer_ms = 0.0
        """When the timer fires."""
        self._released: asyncio.Future[None] | None = None
        """Completes when the nodes have confirmed the releases that `release_results` waits for."""
        self._closed = False
        """Whether the connection was closed, or left to the parent process after a fork."""

    async def perform(self, call: Call, handle: ClientHandle) -> None:
        """Run a call until each of its operations has a result or a failure.

        Raises ConnectionRetired if the connection's loop or cluster no longer exists and the call had no effect.
        """
        self._start(call, handle)
        try:
            await call.waiter
        except asyncio.CancelledError:
            self._abandon(call)
            raise
        self.check_retired(call)

    @property
    def expects_more(self) -> bool:
        """Whether this iteration of the loop probably starts several operations, which should then be gathered."""
        return self._scheduled or self.is_batching

    async def perform_gathered(
        self, single: SingleOp, handle: ClientHandle, started_ms: float, deadline_ms: float
    ) -> OpResult | Call:
        """Run an operation together with the others of this iteration of the loop. Raises the same errors as `perform`.

        Return its result, or its finished call if it has left the gathered call.
        """
        loop = asyncio.get_running_loop()
        core = self.core
        if self._loop is not loop:
            self._check_loop()
        if len(core.calls) - len(core.gatherer.running) + core.gatherer.count >= CALLS_LIMIT:
            raise UsageError(TOO_MANY_CALLS)
        if not self._scheduled:
            self._schedule()
        waiter: asyncio.Future[OpResult | None] = asyncio.Future(loop=loop)
        gathered = core.gatherer.add(single, started_ms, deadline_ms, waiter, handle)
        position = len(gathered.rows) - 1
        try:
            result = await waiter
        except asyncio.CancelledError:
            cancelled = core.gatherer.call_of(gathered, position)
            if cancelled is not None:
                self._abandon(cancelled)
            raise
        if result is not None:
            return result
        call = gathered.parts[position]
        self.check_retired(call)
        return call

    def begin(self, call: Call, handle: ClientHandle) -> AsyncPendingCall:
        """Start a call without waiting for it. The event loop completes it."""
        self._start(call, handle)
        call.waiter.add_done_callback(_retrieve_exception)
        return AsyncPendingCall(self, call)

    def _start(self, call: Call, handle: ClientHandle) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._check_loop()
        core = self.core
        if len(core.calls) - len(core.gatherer.running) + core.gatherer.count >= CALLS_LIMIT:
            raise UsageError(TOO_MANY_CALLS)
        call.handle = handle
        call.waiter = loop.create_future()  # before `submit`, so an interrupt leaves no call without a waiter
        request = None
        if not (self._scheduled or self.is_batching):  # `expects_more`, inlined for speed
            request = core.send_fast(call, now_ms())
        if request is not None:
            peer, frame = request
            links = self.links
            connections = len(links.direct.by_fd)
            if type(peer) is not DirectPeer:
                links.want_direct(peer, frame)
            links.send(peer, frame)
            if len(links.direct.by_fd) != connections:  # a direct connection was closed
                self._update_readers()
                self._schedule()
            self._set_timer()
            return
        core.submit(call)
        if not self._scheduled:
            self._schedule()

    def _abandon(self, call: Call) -> None:
        """Abandon a call whose result is no longer wanted."""
        if not call.done:
            self.core.abandon(call)
            if self.for_waits and not (self._closed or self._loop.is_closed()):
                self._schedule()  # tell the node, so that the wait leaves its line

    async def wait_any(self, pending: Sequence[AsyncPendingCall], timeout_ms: float, handle: ClientHandle) -> None:
        """Wait until one of the calls is done or abandoned, or the timeout expires. Cancelling the wait does not cancel
        the calls.

        Raises ClosedError if the client is closed during the wait, and Unavailable if the connection has failed or its
        loop is closed. The calls are lost in both cases.
        """
        if self._loop is not asyncio.get_running_loop():
            self._check_loop()
        if any(pending_call.done for pending_call in pending):
            return
        futures = {pending_call.call.waiter for pending_call in pending}
        await timers.wait_first(futures, timeout_ms / 1000)
        for future in futures:
            if not future.done() or future.cancelled():
                continue
            error = future.exception()
            if isinstance(error, ZkvError):
                raise error

    def give_up(self, pending: Sequence[AsyncPendingCall]) -> None:
        """Abandon these calls, and wake every coroutine that waits for them."""
        for pending_call in pending:
            self._abandon(pending_call.call)
            waiter = pending_call.call.waiter
            if not (waiter.done() or waiter.get_loop().is_closed()):
                waiter.set_result(None)

    def give_up_soon(self, pending_call: AsyncPendingCall) -> None:
        """Like `give_up`, but safe in a finalizer."""
        if not (pending_call.done or self.notice_fork() or self._loop.is_closed()):
            self._loop.call_soon_threadsafe(self.give_up, (pending_call,))

    async def release_results(self, handle: ClientHandle) -> None:
        """If `handle` is the last one, release the results of finished writes and wait briefly for confirmation."""
        is_last = list(self.handles) == [handle]
        if not is_last:
            return
        if self._closed or self.is_unusable:
            return
        if self._loop is not asyncio.get_running_loop():  # only its own loop may use the sockets
            return
        try:
            if not self._send_releases(is_final=False):
                return
        except zmq.ZMQError:
            return  # the session expires by itself
        self._released = self._loop.create_future()
        self._schedule()  # sending may have consumed the edge of a socket's descriptor
        await timers.wait_first({self._released}, RELEASE_WAIT_MS / 1000)

    def is_in_its_loop(self) -> bool:
        """Return whether the caller runs in the event loop of this connection."""
        return self._loop is asyncio.get_running_loop()

    def must_yield(self) -> bool:
        """Count a cached read, and return whether it must let the loop run before it looks into the cache.

        A call in flight may be a write whose task has just been cancelled. That task discards the cache only when it
        next runs (SAFETY 66). In addition, a task that only reads from the cache must not starve the other tasks.
        """
        self._cached_reads = (self._cached_reads + 1) % MAX_CACHED_READS
        return bool(self.core.calls or self.gathering or not self._cached_reads)

    def _check_loop(self) -> None:
        """Reject a call from another loop: raise UsageError, or ConnectionRetired if the original loop is closed."""
        if self.notice_fork():
            raise ConnectionRetired("the connection belongs to the parent process")
        if not self._loop.is_closed():
            raise UsageError(
                "this client belongs to another event loop: create a separate client for each loop; in a test, use "
                "only one TestClient at a time"
            )
        self.close_if_orphaned()
        raise ConnectionRetired("the event loop of this connection is closed")

    def close_if_orphaned(self) -> None:
        """Close the connection if its event loop is closed."""
        if not self.notice_fork() and self._loop.is_closed():
            self.failed = True
            self.close()

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._on_ready)

    def announce_flush(self, namespace: str | None, detail: str) -> None:
        super().announce_flush(namespace, detail)
        self._schedule()  # a delete that took the fast path would cause no step

    def request_step(self) -> None:
        """Schedule a step. Thread-safe."""
        self._loop.call_soon_threadsafe(self._schedule)

    def _on_ready(self, direct: DirectLink | None = None) -> None:
        """Step the core until no socket has a frame left. The event loop calls this, also when `direct` is readable."""
        if direct is None:  # the handling of a direct connection leaves a scheduled step in place
            self._scheduled = False
        if self.notice_fork():
            self._fail_calls("the process forked during this call; the call continues only in the parent")
            return
        if self._closed:
            return
        try:
            frames: list[tuple[Address, bytes]] = []
            if direct is not None:
                self.links.direct.receive(direct, frames)
                if len(frames) == 1:
                    _, reply = frames[0]
                    call = self.core.receive_fast(reply)
                    if call is not None:
                        if not call.waiter.done():
                            call.waiter.set_result(None)
                        return
            self._run_steps(frames)
        except BaseException as error:
            # The core may be in an inconsistent state, so it must not be used again.
            self.failed = True
            self._fail_calls("the connection failed while processing messages", error)
            self.close()
            raise

    def _fail_calls(self, text: str, cause: BaseException | None = None) -> None:
        self._wake_answered()
        for call in (*self.core.calls_of_clients, *self.core.finished, *self.gathering.values()):
            waiters = [row[WAITER] for row in call.rows] if type(call) is GatheredCall else [call.waiter]
            for waiter in waiters:
                if not waiter.done():
                    failure = Unavailable(text, outcome_unknown=True)
                    failure.__cause__ = cause
                    waiter.set_exception(failure)

    def _wake_answered(self) -> None:
        """Pass the results of gathered calls to the coroutines that wait for them."""
        answered = self.core.gatherer.answered
        if len(answered) >= MANY_CALLS:
            self.is_batching = True
        for waiter, result in answered:
            if not waiter.done():
                waiter.set_result(result)
        answered.clear()

    def _run_steps(self, frames: list[tuple[Address, bytes]]) -> None:
        poller = self.links.poller
        drain = self.links.drain
        core = self.core
        if self.gathering:
            core.gatherer.submit_gathered()
        first = True
        for _ in range(MAX_STEPS):
            # A poll collects replies for one step, and checks used sockets. The event loop reports all other events.
            has_no_input = first and not frames
            must_poll = has_no_input or len(core.calls) > 1 or poller.has_unchecked
            events = poller.poll(0) if must_poll else []
            if not events and not first and not self.links.direct.changes:
                break
            first = False
            drain(events, frames)
            fast_call = None
            if len(frames) == 1 and not self.links.broken:  # only a full step reports broken links to the core
                _, reply = frames[0]
                fast_call = core.receive_fast(reply)
            if fast_call is not None:
                finished = [fast_call]
            else:
                self.step(frames)
                finished = core.finished
            frames = []
            if core.gatherer.answered:
                self._wake_answered()
            for call in finished:
                if not call.waiter.done():
                    call.waiter.set_result(None)
            if self.failed:
                self.close()
                return
        else:
            self._schedule()
        if self._released is not None and not (self._released.done() or core.releases.unconfirmed):
            self._released.set_result(None)
        self._update_readers()
        self._set_timer()

    def _update_readers(self) -> None:
        """Register the current sockets with the event loop, and unregister the closed ones."""
        sockets: list[Any] = [*self.links.poller.zmq_sockets, *self.links.direct.by_fd.values()]
        if self.links.wakeup is not None:
            sockets.append(self.links.wakeup)
        if len(sockets) == len(self._watched) and all(socket in self._watched for socket in sockets):
            return
        for gone in self._watched.keys() - set(sockets):
            self._loop.remove_reader(self._watched.pop(gone))
        for socket in sockets:
            if socket not in self._watched:
                descriptor = int(socket.getsockopt(zmq.FD)) if isinstance(socket, zmq.Socket) else socket.fd
                self._watched[socket] = descriptor
                direct = socket if isinstance(socket, DirectLink) else None
                self._loop.add_reader(descriptor, self._on_ready, direct)

    def _set_timer(self) -> None:
        """Set a timer for the core's next step while calls are in flight.

        An existing timer that fires too early is kept, because one spurious wakeup costs less than a new timer in every
        step.
        """
        due_ms = self.core.next_wake_ms
        if self._scheduled or not (self.core.calls or self.core.waits.is_active):
            return
        is_frozen = timers.is_time_replaced()
        if self._timer is not None:
            will_fire = self._timer_is_thread or not is_frozen
            if will_fire and self._timer_ms <= due_ms:
                return
            self._timer.cancel()
        delay_ms = min(max(0.0, due_ms - now_ms()), TIMER_MAX_MS)
        self._timer_ms = now_ms() + delay_ms
        self._timer = timers.call_later(self._loop, delay_ms / 1000, self._on_timer)
        self._timer_is_thread = is_frozen

    def _on_timer(self) -> None:
        self._timer = None
        if self.core.calls or self.core.waits.is_active:
            self._schedule()

    def detach(self, handle: ClientHandle) -> None:
        """Detach a client, and fail its calls in flight with ClosedError. The calls of other clients continue."""
        if not self._loop.is_closed():
            gatherer = self.core.gatherer
            for gathered in (*self.gathering.values(), *gatherer.running):
                if any(row[HANDLE] is handle for row in gathered.rows):
                    gatherer.split(gathered)
            for call in [call for call in self.core.calls_of_clients if call.handle is handle]:
                self._abandon(call)
                if not call.waiter.done():
                    call.waiter.set_exception(
                        ClosedError("the client was closed during this call", outcome_unknown=True)
                    )
        super().detach(handle)

    def detach_soon(self, handle: ClientHandle) -> None:
        """Like `detach`, but defer the work to the event loop if it is running."""
        if not self.notice_fork() and self._loop.is_running():
            self._loop.call_soon_threadsafe(self.detach, handle)
        else:
            self.detach(handle)

    def leave_to_parent(self) -> None:
        super().leave_to_parent()
        self._closed = True  # the loop's epoll set is shared with the parent, so the readers must stay in it

    def close(self) -> None:
        """Release the session and close every socket."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if not self._loop.is_closed():
            for descriptor in self._watched.values():
                self._loop.remove_reader(descriptor)
        self._watched.clear()
        try:
            self._release_session(BLOCKING_RELEASE_WAIT_MS)
        finally:
            super().close()
