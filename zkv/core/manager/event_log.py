"""The manager's log of numbered, timestamped events. The most recent ones are kept in memory and in the state store.

Events are for operators and their programs. No decision depends on them, so a wrong clock or a truncated log does no
harm.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from zkv.core.manager.effects import OperatorEvent

KINDS: Final = frozenset(
    (
        "formed",
        "join",
        "suspect",
        "down",
        "back",  # a member that was down or reported dead is up again
        "death",
        "takeover",
        "fill",  # a backfill has finished
        "healed",
        "drain",
        "drained",
        "forgotten",  # a missing node was replaced, or removed by an operator
        "move",
        "handover",
        "memory",
        "full",
        "reset",  # lost shards were recreated empty
        "regained",  # lost shards were restored from disk
        "adopted",  # an operator has continued lost shards from stale copies
        "lost",
        "starting",  # shards have no replica that is up, but a node is on its way back with their data
        "layout",  # a placement file was applied, or is no longer used
        "layout_refused",
        "manager",
        "doubt",  # most nodes stopped responding at once
        "isolated",  # a member is marked down because most of its peers cannot reach it
        "pardoned",  # an "isolated" or "shunned" member is no longer reported as unreachable
        "stop",  # a node stops as planned, has handed over its shards, or is no longer awaited
        "separated",  # two members stop sharing shards, because one cannot reach the other
        "shunned",  # a member is excluded from being primary because clients cannot reach it
        "version",  # the cluster version has risen
        "settings",  # an operator has changed them
        "users",
        "quota",  # the policy of a namespace has changed, or the namespace refuses writes
        "backup",  # automatic backups work, have ended, or keep a backup from before a loss of data
        "backup_failed",
        "protocol",  # a peer with another protocol version, or a member whose release is too old, was refused
        "disk",
        "flush",  # reported by the writer, as is "load"
        "load",
        "restore",
        "stall",  # a wait has made no progress for too long (`zkv.core.stalls`)
        "resumed",  # a stall has ended
    )
)
OBSERVATIONS: Final = frozenset(
    ("stall", "resumed", "healed", "suspect", "doubt", "disk", "memory", "full", "protocol")
)
"""The kinds that acknowledge nothing. Other effects need not wait until such an event is stored."""
EVENTS_KEPT: Final = 10_000
"""Number of events kept, both in memory and in the state store."""
CLIENT_EVENTS_BURST: Final = 100
CLIENT_EVENT_EVERY_MS: Final = 60_000.0
"""A client may add a burst of events and then one in each such interval, so that it cannot soon displace the others."""
LIST_LIMIT: Final = 1000
"""Maximum number of events in one reply."""
NAMES_SHOWN: Final = 20
"""Maximum number of node names in one message."""


def join_names(names: Sequence[str], separator: str = ", ") -> str:
    """Join `names` for a message, abbreviating a long list."""
    shown = list(names[:NAMES_SHOWN])
    if len(names) > NAMES_SHOWN:
        shown.append("…")
    return separator.join(shown)


class EventLog:
    """The recent events, in order. The manager sets `wall_ms` at the start of each step."""

    def __init__(self, stored: Iterable[OperatorEvent]) -> None:
        self.wall_ms = 0
        self._kept: deque[OperatorEvent] = deque(stored, maxlen=EVENTS_KEPT)
        self.last = self._kept[-1].number if self._kept else 0
        """Number of the newest event."""
        self.last_stored: int | None = None
        """Number of the newest durable event. A runtime sets this if its replies do not wait for `OBSERVATIONS`."""
        self.last_ms = {event.kind: event.time_ms for event in self._kept}
        """The time of the newest event of each kind."""
        self._pending: list[OperatorEvent] = []

    def add(self, kind: str, text: str, **data: Any) -> None:
        """Append an event that happens now."""
        self.add_at(self.wall_ms, kind, text, **data)

    def add_at(self, time_ms: int, kind: str, text: str, /, **data: Any) -> None:
        """Append an event that has happened at a Unix time, which may be before that of earlier events."""
        assert kind in KINDS, kind
        self.last += 1
        event = OperatorEvent(kind, text, data, self.last, time_ms)
        self.last_ms[kind] = time_ms
        self._kept.append(event)
        self._pending.append(event)

    def take(self) -> list[OperatorEvent]:
        """Return the events added since the last call, for the runtime to store."""
        pending = self._pending
        self._pending = []
        return pending

    def newest(self, count: int) -> Iterator[OperatorEvent]:
        """Iterate over the last `count` events, newest first."""
        return islice(reversed(self._kept), count)

    def of_kinds(self, kinds: Container[str]) -> list[OperatorEvent]:
        """Return the events of some kinds, oldest first."""
        return [event for event in self._kept if event.kind in kinds]

    def listing(self, number: int, limit: int) -> dict[str, Any]:
        """Return the reply to the "events" command. It omits events whose numbers a crash could give to others."""
        last = self.last if self.last_stored is None else self.last_stored
        return {"events": [event for event in self.after(number, limit) if event["number"] <= last], "last": last}

    def after(self, number: int, limit: int) -> list[dict[str, Any]]:
        """Return up to `limit` events that follow event `number`, in the format of the "events" command."""
        limit = min(limit, LIST_LIMIT)
        first = self._kept[0].number if self._kept else 0
        start = max(0, number + 1 - first)
        return [
            {**event.data, "number": event.number, "time_ms": event.time_ms, "kind": event.kind, "text": event.text}
            for event in (self._kept[place] for place in range(start, min(start + limit, len(self._kept))))
        ]
