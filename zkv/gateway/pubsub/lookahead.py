"""Find the changes of subscriptions in a connection's input, before its session gets to them.

A client may send several changes without waiting, and then publish on another connection. Its session executes them one
by one, but all must be pending from the moment of their arrival (see `pending_changes`).

Invariant: only other changes and PINGs are ahead of a pending change on its connection. It therefore never waits for a
PUBLISH, a blocking command or a login, and a PUBLISH that waits for it cannot be part of a cycle.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from zkv.gateway import limits
from zkv.gateway.pubsub.pending_changes import KINDS, Change, Kind, PendingChanges
from zkv.gateway.resp.requests import BadRequest, Request, RequestParser

BEGINS_WITH_CHANGE: Final = re.compile(rb"\*\d+\r\n\$\d+\r\n[ps]?(?:un)?subscribe\r\n", re.IGNORECASE).match
_SUBSCRIBES: Final = {kind.letter + b"subscribe": kind for kind in KINDS}
_UNSUBSCRIBES: Final = {kind.letter + b"unsubscribe": kind for kind in KINDS}


class _Parsed(NamedTuple):
    request: Request | BadRequest
    size: int
    held_bytes: int
    change: Change | None


class Lookahead:
    """The requests of one connection that have been parsed early, and its pending changes."""

    def __init__(self, pending: PendingChanges, subscribed: Callable[[Kind], Iterable[bytes]]) -> None:
        """`subscribed` returns the names to which the connection is subscribed now."""
        self._pending = pending
        self._subscribed = subscribed
        self._parsed: deque[_Parsed] = deque()
        self._current: Change | None = None
        """The change that the session is executing. It stays pending while it is repeated during an outage."""
        self._is_blocked = False
        """Whether the last parsed request is neither a change nor a PING."""
        self._is_closed = False
        self.is_active = False
        """Whether requests must be taken from here, and new input must be passed to `read`."""
        self.held_bytes = 0
        self._taken = 0
        """The number of the current request. One that has not been parsed early counts when it begins a change."""
        self.caught_up_with = 0
        """The number of the last request before whose arrival all published messages have been delivered."""

    @property
    def arrived(self) -> int:
        """The number of the last parsed request."""
        return self._taken + len(self._parsed)

    @property
    def is_caught_up(self) -> bool:
        """Whether all messages from before the arrival of the current change have been delivered."""
        return self._taken <= self.caught_up_with

    @property
    def is_changing(self) -> bool:
        """Whether the current request is a pending change."""
        return self._current is not None

    def begin(self, kind: Kind, names: Sequence[bytes]) -> None:
        """Note that the session executes a change. Without `names`, that removes all subscriptions of a kind."""
        if not self.is_active:
            self._taken += 1
        self.is_active = True
        if self._current is None:
            self._current = self._announce(kind, names)

    def finish(self) -> None:
        """Note that the change that the session executes has taken effect or has failed."""
        if self._current is not None:
            self._pending.finish(self._current)

    def read(self, parser: RequestParser) -> None:
        """Parse requests up to the first that is no change or PING. The session must be idle, or executing those."""
        self.is_active = True
        while parser.can_advance and self._has_room():
            try:
                request = parser.next_request(is_trusted=True)
            except BadRequest as problem:
                self._parsed.append(_Parsed(problem, 0, 0, None))
                self._is_blocked = True
            else:
                if request:
                    self._append(request, parser.request_bytes)

    def take(self) -> tuple[Request, int] | None:
        """Return the next parsed request with its size, once the previous one has been answered. Raises BadRequest."""
        self.finish()
        self._current = None
        if not self._parsed:
            self.is_active = False
            return None
        parsed = self._parsed.popleft()
        self._taken += 1
        self._current = parsed.change
        self.held_bytes -= parsed.held_bytes
        if self._is_blocked and not self._parsed:
            self._is_blocked = False
            self.is_active = False
        if isinstance(parsed.request, BadRequest):
            raise parsed.request
        return parsed.request, parsed.size

    def close(self) -> None:
        """Let no message wait for this connection any longer. The parsed requests can still be taken."""
        self._is_closed = True
        for change in self._changes():
            self._pending.finish(change)

    def discard(self) -> None:
        """Close, and drop the parsed requests."""
        self.close()
        self._parsed.clear()
        self.held_bytes = 0

    def _has_room(self) -> bool:
        if self._is_blocked or self._is_closed:
            return False
        return len(self._parsed) < limits.LOOKAHEAD_REQUESTS and self.held_bytes < limits.BACKLOG_BYTES

    def _append(self, request: Request, size: int) -> None:
        command, *names = request
        command = command.lower()
        change = None
        if command in _SUBSCRIBES and names:
            change = self._announce(_SUBSCRIBES[command], names)
        elif command in _UNSUBSCRIBES:
            change = self._announce(_UNSUBSCRIBES[command], names)
        elif command != b"ping":
            self._is_blocked = True
        held_bytes = size + limits.ARGUMENT_OVERHEAD_BYTES * len(request)
        self._parsed.append(_Parsed(request, size, held_bytes, change))
        self.held_bytes += held_bytes

    def _announce(self, kind: Kind, names: Sequence[bytes]) -> Change | None:
        if self._is_closed:
            return None
        # Indexing millions of names would stall the gateway, and no connection can be subscribed to that many.
        concerned = names[: limits.CONNECTION_SUBSCRIPTIONS] if names else self._future_names(kind)
        change = Change(kind, concerned, removes_all=not names)
        self._pending.add(change)
        return change

    def _future_names(self, kind: Kind) -> list[bytes]:
        """Return all names to which the connection may be subscribed after its pending changes."""
        names: list[bytes] = []
        for change in reversed(self._changes()):
            if change.kind != kind:
                continue
            if change.removes_all:
                return names
            names.extend(change.names)
        names.extend(self._subscribed(kind))
        return names

    def _changes(self) -> list[Change]:
        """Return the changes of this connection, oldest first."""
        changes = [self._current, *(parsed.change for parsed in self._parsed)]
        return [change for change in changes if change is not None]
