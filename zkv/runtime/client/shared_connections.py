"""Lets the clients of one process share a connection to each cluster: its threads, descriptors and identity.

So a further client costs next to nothing. Clients with the same manager and the same way of reading are *users* of one
connection: operations that they start at the same time are sent together, and the connection is closed when its last
user leaves.

Finalizers and signal handlers may add and remove users at any line of any thread, even of this module. So there is no
lock. Instead, a new user enters first and then checks whether the connection is ending; the last user to leave marks it
as ending first and then checks whether a new one has entered.
"""

from __future__ import annotations

import os
import random
import weakref
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, TypeVar

import zmq

from zkv.core.client.calls import OUT_OF_DESCRIPTORS, Call
from zkv.core.client.client import ClientCore
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.shardmap import DEAD, ShardMap
from zkv.errors import Unavailable, UsageError
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import EXHAUSTED_ERRNOS
from zkv.runtime.transport import sockets
from zkv.runtime.transport.diagnose import Diagnosis, start_probe
from zkv.runtime.transport.links import Links
from zkv.runtime.transport.secret import CLIENT, Keyring

MANY_CALLS: Final = 4
"""So many callers, or more, are served better by turns for all than one by one."""
FRESH_MS: Final = 500.0
"""Older findings about a peer are ignored."""
NO_DESCRIPTORS: Final = (
    "this process has no file descriptors left for a connection: close what it does not need, or raise its limit "
    "(`ulimit -n`)"
)


class ConnectionRetired(Unavailable):
    """This connection has ended, and nothing of the call was done: it can be repeated on a new one, perhaps to another
    cluster."""


class ConnectionUser:
    """One client among those that share connections."""

    __slots__ = ("closed", "connections")

    def __init__(self) -> None:
        self.closed = False
        self.connections: list[BaseConnection] = []
        """Connections that it uses."""

    def leave(self) -> None:
        """Leave all connections for good; calls under way end with ClosedError."""
        self.closed = True
        while self.connections:
            self.connections.pop().remove_user(self)

    def leave_soon(self) -> None:
        """As `leave`, for a client that the garbage collector found: at any line of any thread."""
        self.closed = True
        while self.connections:
            self.connections.pop().remove_user_soon(self)


class BaseConnection:
    """The core of a client with its sockets. It lasts as long as the core's cluster exists and it has users."""

    def __init__(
        self, manager: str, *, subscribe: bool, hedging: bool, sticky: bool, secret: str = "", role: str = CLIENT
    ) -> None:
        self.links = Links(
            sockets.process_context(), manager, Keyring(secret, role) if secret else None, detect_breaks=True
        )
        random_source = random.SystemRandom()
        self.core = ClientCore(
            random_source.randrange(2**32, 2**63),
            random.Random(random_source.randrange(2**63)),
            hedging=hedging,
            sticky=sticky,
        )
        self.users: dict[ConnectionUser, None] = {}
        self.failed = False
        """Whether it is known to be unusable: an exception interrupted a turn, its cluster is gone, or a fork was
        noticed."""
        self.retiring = False
        """Whether it takes no new users."""
        self._subscribe = subscribe
        self._listening_to = ""
        self.map = self.core.map
        """The shard map by which the sockets were opened."""
        self.is_batching = False
        """Whether the last step ended many calls. Their callers mostly begin the next ones together: then the first had
        better wait for the others than go alone, and divide them."""
        self._probe_results: deque[tuple[int, Diagnosis, float]] = deque()
        """Results of `knock`: (peer, what was found, when)."""
        _connections.add(self)

    @property
    def is_unusable(self) -> bool:
        """Whether it is unusable: it has `failed`, or belongs to the process from which this one was forked."""
        return self.notice_fork() or self.failed

    def notice_fork(self) -> bool:
        """Return whether this process has inherited the connection, and give the connection up if so.

        A fork made in C, as by uWSGI, runs no `os.register_at_fork` hook. So each way into a connection checks this.
        """
        if not self.links.poller.is_inherited:
            return False
        if self not in _inherited:
            self.leave_to_parent()
            _inherited.add(self)
        return True

    def add_user(self, user: ConnectionUser) -> bool:
        """Add a user, unless this connection is ending; returns whether it did."""
        user.connections.append(self)
        self.users[user] = None
        if not self.is_unusable and not self.retiring:
            return True
        user.connections.remove(self)
        self.remove_user(user)
        return False

    def remove_user(self, user: ConnectionUser) -> None:
        """Remove a user. The last one closes the connection."""
        self.notice_fork()
        self.users.pop(user, None)
        if not self.users and not self.retiring:
            self.retiring = True
            if self.users:
                self.retiring = False
                return
            for name in [name for name, connection in list(_shared.items()) if connection is self]:
                _shared.pop(name, None)
            self.close()

    def remove_user_soon(self, user: ConnectionUser) -> None:
        """As `part`, but safe for callers that interrupt other code."""
        self.remove_user(user)

    @property
    def fresh_map(self) -> ShardMap | None:
        """The shard map; None if there is none, or if news of it may not have been read yet."""
        return self.core.map if self.core.map.version else None

    def step(self, frames: Sequence[tuple[Address, bytes]]) -> float:
        """Take one step of the core, and send what it returns. Returns the time of the step. (Calls that ended are in
        `core.finished`.)"""
        core = self.core
        if self.links.broken:
            for peer in self.links.broken:
                core.disconnected(peer)
            self.links.broken.clear()
        if self.links.manager_changed:
            self.links.manager_changed, self._listening_to = False, ""
            core.liveness.on_manager_changed()
        findings: list[tuple[int, Diagnosis]] = []
        time_ms = now_ms()
        while self._probe_results:
            peer, finding, when_ms = self._probe_results.popleft()
            if time_ms - when_ms <= FRESH_MS:
                core.on_probe_result(peer, finding.why)
                findings.append((peer, finding))
        out = core.step(frames, time_ms)
        try:
            for peer, finding in findings:
                if self.links.apply_diagnosis(peer, finding) and peer == MANAGER:
                    self._listening_to = ""
            self._send(out)
        except zmq.ZMQError as error:
            if error.errno not in EXHAUSTED_ERRNOS:
                raise
            core.fail_all(OUT_OF_DESCRIPTORS, NO_DESCRIPTORS)
        if core.pending_peers.to_probe:
            for peer in core.pending_peers.to_probe:
                member = core.map.members.get(peer)
                if member is not None or peer == MANAGER:
                    start_probe(
                        self.links.managers if member is None else member.endpoint,
                        self.links.keyring,
                        partial(self._on_probe_result, peer),
                    )
            core.pending_peers.to_probe.clear()
        if core.gone:
            self.failed = True
        self.is_batching = len(core.finished) >= MANY_CALLS
        return time_ms

    def _on_probe_result(self, peer: int, finding: Diagnosis) -> None:
        """Called by another thread."""
        self._probe_results.append((peer, finding, now_ms()))
        self.request_step()

    def check_retired(self, call: Call) -> None:
        """Raise Retired if a finished call did nothing because the cluster has ended."""
        if call.failures and call.can_resubmit:
            raise ConnectionRetired(call.failures[0].text)

    def request_step(self) -> None:
        """Cause a turn soon, if a caller waits. Called by any thread."""
        raise NotImplementedError

    def _send(self, out: Sequence[tuple[Address, bytes]]) -> None:
        """Send what a step returned, after updating the sockets from the shard map."""
        core = self.core
        if self._subscribe and core.map_endpoint != self._listening_to:
            try:
                self.links.subscribe(core.map_endpoint)
            except zmq.ZMQError as error:
                if error.errno in EXHAUSTED_ERRNOS:
                    raise  # other errors are ignored: without a subscription the map is pulled
            self._listening_to = core.map_endpoint
        if core.map is not self.map:
            self.map = core.map
            self.links.keep_only(core.map.living)
        for address, frame in out:
            assert isinstance(address, int)
            if address != MANAGER and not self.links.is_open(address):
                member = core.map.members.get(address)
                if member is None or member.state == DEAD:
                    continue
                try:
                    self.links.open(address, member.endpoint)
                except zmq.ZMQError as error:
                    if error.errno in EXHAUSTED_ERRNOS:
                        raise
                    continue  # an invalid endpoint: nobody will answer there
            self.links.send(address, frame)

    def close(self) -> None:
        """Close every socket."""
        self.links.close()

    def leave_to_parent(self) -> None:
        """Give the connection up in a forked child: its sockets are the parent's, and two processes must not share an
        identity (SAFETY 24)."""
        self.failed = self.retiring = True

    def after_fork(self) -> None:
        """Give the connection up at the moment of a fork, while its descriptors are certain to be its own."""
        self.notice_fork()


H = TypeVar("H", bound=BaseConnection)


def open_connection(kind: type[H], manager: str, **options: Any) -> H:
    """Make a new connection to the cluster of this manager.

    Raises UsageError for an invalid endpoint, Unavailable if the process can have no more sockets.
    """
    try:
        return kind(manager, **options)
    except (zmq.ZMQError, OSError) as error:
        if error.errno in EXHAUSTED_ERRNOS:
            raise Unavailable(NO_DESCRIPTORS) from error
        if isinstance(error, OSError):
            raise  # it came from a signal handler
        raise UsageError(f"{manager!r} is not an endpoint: write tcp://HOST:PORT ({error.strerror})") from error


def acquire_connection(user: ConnectionUser, kind: type[H], manager: str, **options: Any) -> H:
    """Add a user to the connection of its kind, made if necessary. Raises as `connected`."""
    name = (kind, manager, *options.values())
    while True:
        connection = _shared.get(name)
        if connection is None:
            new = open_connection(kind, manager, **options)
            connection = _shared.setdefault(name, new)  # atomic: of several threads one is the first
            if connection is not new:
                new.close()
        if connection.add_user(user):
            assert isinstance(connection, kind)
            return connection
        if _shared.get(name) is connection:
            _shared.pop(name, None)  # it has ended


_shared: Final[dict[tuple[Any, ...], BaseConnection]] = {}
"""By kind, manager and options."""
_connections: weakref.WeakSet[BaseConnection] = weakref.WeakSet()
_inherited: Final[set[BaseConnection]] = set()
"""Connections of the parent, kept as long as a forked child runs: their destructors must not run in it."""


def _leave_to_parent() -> None:
    for connection in list(_connections):
        connection.after_fork()
    _shared.clear()


os.register_at_fork(after_in_child=_leave_to_parent)

__all__ = ["BaseConnection", "ConnectionRetired", "ConnectionUser", "open_connection", "acquire_connection"]
