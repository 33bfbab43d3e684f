"""Poll ZeroMQ sockets, checking only those that may have events.

libzmq's own poll checks every socket before it sleeps and again when it wakes, with one or two system calls for each.
With ten sockets, that is a tenth of a whole round trip. However, each ZeroMQ socket has a file descriptor that becomes
readable when the I/O thread has a notification for it. `Poller` waits on these descriptors, and checks only the sockets
whose descriptor is readable.

The descriptor signals *notifications*, not frames, and any send or receive on the socket may consume a notification. A
socket that was used after its last check must therefore be checked again before the next sleep. `poll` does this for
every socket that it has returned, and for those passed to `mark_used`. For all other sockets, the descriptor signals
every event.

A notification without a frame may mean that a connection has broken. ZeroMQ reconnects without reporting that, but a
socket with a single peer is not writable while it is disconnected. If such a socket was registered as `paired`, `poll`
reports it as `BROKEN`.
"""

from __future__ import annotations

import os
import select
from contextlib import suppress
from typing import Any, Final

import zmq
from zmq import zmq_poll

from zkv.runtime.clock import now_ms
from zkv.runtime.eventlet_poll import Poll, new_poll

READABLE: Final = int(zmq.POLLIN)
WRITABLE: Final = int(zmq.POLLOUT)
BROKEN: Final = int(zmq.POLLERR)
"""The connection to a socket's only peer has broken. These flags are plain integers because `&` on an enum takes a
microsecond, and every step does one for each socket.
"""


class Poller:
    """A replacement for zmq.Poller. It is not thread-safe."""

    def __init__(self) -> None:
        self._poll = new_poll()
        self.wait = self._poll.poll
        """Waits for some milliseconds, and returns (descriptor, events) for all ready descriptors. It misses the events
        of ZeroMQ sockets unless `is_settled` has returned True since they were last used.
        """
        self._interest: dict[zmq.Socket[bytes], int] = {}
        """The events to wait for on each ZeroMQ socket."""
        self._descriptors: dict[zmq.Socket[bytes], int] = {}
        self._sockets: dict[int, zmq.Socket[bytes]] = {}
        """The ZeroMQ sockets by descriptor. All other registered descriptors are ordinary files."""
        self._to_check: dict[zmq.Socket[bytes], None] = {}
        self.pid = os.getpid()
        """The process that owns the sockets."""
        self.slept = False
        """Whether the last `poll` had to wait and then found one ready socket, which makes a second frame unlikely."""
        self._paired: dict[zmq.Socket[bytes], bool] = {}
        """For each socket with one peer, whether it was connected at the last check."""
        self._single_polls: dict[zmq.Socket[bytes], Poll] = {}
        """A separate poll object for each socket that was passed to `wait_for`."""
        self._plain: set[zmq.Socket[bytes]] = set()
        """Sockets that are polled only for readability and are not `paired`."""

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that owns the sockets.

        The child must not use them: libzmq would report an interrupt, and pyzmq would retry the call forever. Comparing
        pids also detects forks that run no Python hook.
        """
        return self.pid != os.getpid()

    @property
    def zmq_sockets(self) -> list[zmq.Socket[bytes]]:
        """The registered ZeroMQ sockets."""
        return list(self._interest)

    @property
    def has_unchecked(self) -> bool:
        """Whether a ZeroMQ socket was used since its last check, so that its descriptor may not signal a frame."""
        return bool(self._to_check)

    def register(self, waited: Any, events: int = READABLE, *, paired: bool = False) -> None:
        """Start polling a ZeroMQ socket, a descriptor, or an object that has a descriptor.

        `paired` says that the socket has a single peer, and enables `BROKEN` events for it.
        """
        if not isinstance(waited, zmq.Socket):
            self._poll.register(waited, select.POLLIN)
            return
        descriptor = self._descriptors[waited] = int(waited.getsockopt(zmq.FD))
        self._sockets[descriptor] = waited
        self._poll.register(descriptor, select.POLLIN)
        if paired:
            self._paired[waited] = False
        self.modify(waited, events)

    def modify(self, socket: zmq.Socket[bytes], events: int) -> None:
        """Change the events to wait for."""
        self._interest[socket] = events
        self._to_check[socket] = None
        if events == READABLE and socket not in self._paired:
            self._plain.add(socket)
        else:
            self._plain.discard(socket)

    def unregister(self, waited: Any) -> None:
        """Stop polling a socket or descriptor. A ZeroMQ socket must still be open.

        A socket may be only partly registered, if a signal interrupted `register`.
        """
        if not isinstance(waited, zmq.Socket):
            self._poll.unregister(waited)
            return
        descriptor = self._descriptors.pop(waited, None)
        if descriptor is not None and self._sockets.pop(descriptor, None) is not None:
            with suppress(KeyError):
                self._poll.unregister(descriptor)
        self._interest.pop(waited, None)
        self._plain.discard(waited)
        self._single_polls.pop(waited, None)
        self._to_check.pop(waited, None)
        self._paired.pop(waited, None)

    def mark_used(self, socket: zmq.Socket[bytes]) -> None:
        """Record that the socket was used, so that the next `poll` checks it."""
        self._to_check[socket] = None

    def poll(self, timeout_ms: float) -> list[tuple[Any, int]]:
        """Wait up to `timeout_ms`, and return (socket or descriptor, events) for everything that is ready."""
        ends_ms = now_ms() + timeout_ms
        self.slept = False
        while True:
            found = self._check()
            ready = self._poll.poll(0 if found else timeout_ms)
            if self.is_inherited:
                return []
            if len(ready) == 1 and not found:
                descriptor, _ = ready[0]
                socket = self._sockets.get(descriptor)
                if socket is not None and socket in self._plain:
                    # The common case. Skip the check: there usually is a frame, and a failed receive is just as quick.
                    self._to_check[socket] = None
                    self.slept = True
                    return [(socket, READABLE)]
            for descriptor, _ in ready:
                socket = self._sockets.get(descriptor)
                if socket is None:
                    found.append((descriptor, READABLE))
                else:
                    self._to_check[socket] = None
            # Sockets that already have events need no second check.
            for socket, _ in found:
                self._to_check.pop(socket, None)
            found += self._check()
            for socket, _ in found:
                if socket in self._interest:
                    self._to_check[socket] = None
            if found or timeout_ms <= 0:
                return found
            # The notification brought no frame, so keep waiting.
            timeout_ms = ends_ms - now_ms()
            if not ready or timeout_ms <= 0:
                return found

    def is_settled(self) -> bool:
        """Check the sockets that were used, and return whether none has an event. `poll` reports those that do.

        Do not use this with `paired` sockets, whose `BROKEN` event it would consume.
        """
        unchecked = dict(self._to_check)
        if not self._check():
            return True
        self._to_check = unchecked
        return False

    def wait_for(self, socket: zmq.Socket[bytes], timeout_ms: float) -> bool:
        """Wait for a notification on one socket, after a request was sent on it. Return whether one has arrived."""
        self._to_check[socket] = None
        if zmq_poll([(socket, READABLE)], 0):  # the descriptor is signalled only after the socket was found empty
            return True
        waiting = self._single_polls.get(socket)
        if waiting is None:
            waiting = self._single_polls[socket] = new_poll()
            waiting.register(self._descriptors[socket], select.POLLIN)
        return bool(waiting.poll(timeout_ms)) and not self.is_inherited

    def _check(self) -> list[tuple[Any, int]]:
        """Return the events of the sockets that are marked for checking."""
        if not self._to_check:
            return []
        checked = [(socket, self._interest[socket]) for socket in self._to_check]
        self._to_check.clear()
        if self._paired:
            return self._check_paired(checked)
        found: list[tuple[Any, int]] = zmq_poll(checked, 0)
        return found

    def _check_paired(self, checked: list[tuple[Any, int]]) -> list[tuple[Any, int]]:
        """Like `_check`, but also report `BROKEN` for each paired socket that has stopped being writable."""
        paired = self._paired
        found = []
        events = dict(zmq_poll([(socket, interest | WRITABLE) for socket, interest in checked], 0))
        for socket, interest in checked:
            reported = events.get(socket, 0)
            seen = reported & interest
            connected = reported & WRITABLE != 0
            if paired.get(socket, connected) != connected:
                paired[socket] = connected
                if not connected:
                    seen |= BROKEN
            if seen:
                found.append((socket, seen))
        return found


def has_frames(socket: zmq.Socket[bytes]) -> bool:
    """Return whether a frame is waiting on a socket.

    This takes a third of the time of a failed receive, so it pays off when there usually is no further frame.
    """
    return bool(zmq_poll([(socket, READABLE)], 0))
