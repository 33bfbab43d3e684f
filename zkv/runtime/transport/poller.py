"""Waits for ZeroMQ sockets, and only checks those that may have events.

libzmq's own poll checks every socket before it sleeps and again when it wakes up, with a system call or two for each.
With ten sockets that is a tenth of the time of a whole round trip. But each ZeroMQ socket has a file descriptor that
becomes readable when there is news for it. So `Poller` waits for the descriptors, and only checks sockets whose
descriptor is readable.

The trap: the descriptor reports *news* (commands of the I/O thread), not frames, and any send or receive on the socket
may consume the news. So a socket that was used after its last check has to be checked again before the next sleep:
`poll` does so for all sockets that it has returned, and for those that `used` names. All events of the other sockets
are announced by their descriptors.

News without frames may mean that a connection broke. ZeroMQ does not report that: it connects again. But a socket with
a single peer is not writable while disconnected. If it was registered as `paired`, `poll` reports it as `BROKEN`.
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
"""The connection to the only peer of a socket broke. (Plain numbers: an `&` with a flag of an enum takes a microsecond,
and each turn does one for each socket.)"""


class Poller:
    """Like zmq.Poller, for one thread at a time."""

    def __init__(self) -> None:
        self._poll = new_poll()
        self._interest: dict[zmq.Socket[bytes], int] = {}
        """ZeroMQ socket -> events to wait for."""
        self._descriptors: dict[zmq.Socket[bytes], int] = {}
        self._sockets: dict[int, zmq.Socket[bytes]] = {}
        """Descriptor -> ZeroMQ socket. Other registered descriptors are files."""
        self._to_check: dict[zmq.Socket[bytes], None] = {}
        self._pid = os.getpid()
        self.slept = False
        """Whether the last `poll` found a single socket, and only after a wait: more than one frame is unlikely."""
        self._paired: dict[zmq.Socket[bytes], bool] = {}
        """Sockets with one peer -> whether they were connected at the last check."""
        self._single_polls: dict[zmq.Socket[bytes], Poll] = {}
        """For `wait_for`."""
        self._plain: set[zmq.Socket[bytes] | None] = set()
        """Sockets that are only waited for until they have frames."""

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that owns the sockets. The child must not use them: libzmq
        reports an interrupt, and pyzmq repeats the call for ever. The pid also shows forks that run no Python hook."""
        return self._pid != os.getpid()

    @property
    def zmq_sockets(self) -> list[zmq.Socket[bytes]]:
        """The ZeroMQ sockets that are waited for."""
        return list(self._interest)

    def register(self, waited: Any, events: int = READABLE, *, paired: bool = False) -> None:
        """Wait for a ZeroMQ socket, or for a file (its descriptor, or an object that has one). `paired`: the socket has
        one peer, and `BROKEN` is to be reported."""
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
        (self._plain.add if events == READABLE and socket not in self._paired else self._plain.discard)(socket)

    def unregister(self, waited: Any) -> None:
        """Stop waiting for it. A ZeroMQ socket must still be open. It may be registered in part only, if `register` was
        interrupted."""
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
        """Note that the socket was sent to."""
        self._to_check[socket] = None

    def poll(self, timeout_ms: float) -> list[tuple[Any, int]]:
        """Wait for at most `timeout_ms`; returns (socket or descriptor, events) of what is ready."""
        ends_ms = now_ms() + timeout_ms
        self.slept = False
        while True:
            found = self._check()
            ready = self._poll.poll(0 if found else timeout_ms)
            if self.is_inherited:
                return []
            if len(ready) == 1 and not found and (socket := self._sockets.get(ready[0][0])) in self._plain:
                # The usual case. Mostly there is a frame; if not, whoever tries to receive it learns that as quickly.
                self._to_check[socket] = None  # type: ignore[index]
                self.slept = True
                return [(socket, READABLE)]
            for descriptor, _ in ready:
                socket = self._sockets.get(descriptor)
                if socket is None:
                    found.append((descriptor, READABLE))
                else:
                    self._to_check[socket] = None
            # Sockets that have events already need no second check.
            for socket, _ in found:
                self._to_check.pop(socket, None)
            found += self._check()
            for socket, _ in found:
                if socket in self._interest:
                    self._to_check[socket] = None
            if found or timeout_ms <= 0:
                return found
            # There was news without frames, which is no reason to return.
            timeout_ms = ends_ms - now_ms()
            if not ready or timeout_ms <= 0:
                return found

    def wait_for(self, socket: zmq.Socket[bytes], timeout_ms: float) -> bool:
        """Wait until there is news for one socket, to which a question was just sent. Return whether there is."""
        self._to_check[socket] = None
        if zmq_poll([(socket, READABLE)], 0):  # only whoever has found the socket empty is told of the next frame
            return True
        waiting = self._single_polls.get(socket)
        if waiting is None:
            waiting = self._single_polls[socket] = new_poll()
            waiting.register(self._descriptors[socket], select.POLLIN)
        return bool(waiting.poll(timeout_ms)) and not self.is_inherited

    def _check(self) -> list[tuple[Any, int]]:
        """Check the sockets whose descriptors may not announce all events."""
        if not self._to_check:
            return []
        checked = [(socket, self._interest[socket]) for socket in self._to_check]
        self._to_check.clear()
        if self._paired:
            return self._check_paired(checked)
        found: list[tuple[Any, int]] = zmq_poll(checked, 0)
        return found

    def _check_paired(self, checked: list[tuple[Any, int]]) -> list[tuple[Any, int]]:
        """The same if some sockets have one peer: these are writable while they are connected."""
        paired, found = self._paired, []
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
    """Whether frames wait at a socket that `poll` has returned. This takes a third of the time of a failed receive, and
    mostly there was only one frame."""
    return bool(zmq_poll([(socket, READABLE)], 0))
