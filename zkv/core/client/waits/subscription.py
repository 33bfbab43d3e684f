"""Keep a client's interests at one node, and build the polls that add and remove them."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.protocol.waits import MAX_CHANGES, Poll

REQUEST_BYTES: Final = 64 * 1024
"""A poll adds no further interest once it has this size."""
REPLACED_MS: Final = 2000.0
"""A node answers a poll at once when the next arrives. If that takes longer than this, one of them has been lost."""
UNFIRED: Final = object()


class Marks(NamedTuple):
    """How far the watches of a subscription have no events."""

    number: int
    """They hold for the interests that were added by the polls up to this one."""
    tokens: dict[int, int]
    """By shard. It is never changed, so that other threads can read it."""


class Interest:
    """Something that calls wait for at one node."""

    __slots__ = ("calls", "fields", "id", "identity", "marks", "number", "result", "subscription")

    def __init__(self, subscription: Subscription, name: int, fields: Sequence[Any], identity: Hashable) -> None:
        self.subscription, self.id = subscription, name
        self.fields = fields
        """Its kind, its key and their details, as they are sent."""
        self.identity = identity
        """What other calls must have in common with it to share it, or None."""
        self.calls: dict[Call, None] = {}
        self.number = inf
        """The poll that has added it."""
        self.result: Any = UNFIRED
        self.marks: Marks | None = None
        """The marks that have come with its result."""


class Subscription:
    """The interests at one node. At most two polls are in flight: the one that the node holds, and its replacement."""

    def __init__(self, boot: int, epoch: int) -> None:
        self.boot, self._epoch = boot, epoch
        self.interests: dict[int, Interest] = {}
        self._added: dict[int, Interest] = {}
        self._removed: list[int] = []
        """The changes that no poll has carried yet."""
        self._number = 0
        self.polls: deque[tuple[int, Call]] = deque()
        """(number, call), oldest first."""
        self.overdue_ms = inf
        """When the older of two polls must have been answered."""
        self.marks = Marks(0, {})

    def add(self, interest: Interest) -> None:
        """Have the next poll add an interest."""
        self.interests[interest.id] = self._added[interest.id] = interest

    def remove(self, interest: Interest) -> None:
        """Have the next poll remove an interest, unless it has fired or was never sent."""
        if self.interests.pop(interest.id, None) and not self._added.pop(interest.id, None):
            self._removed.append(interest.id)

    @property
    def needs_poll(self) -> bool:
        """Whether a poll should be sent now."""
        return (bool(self._added or self._removed) and len(self.polls) < 2) or bool(self.interests and not self.polls)

    def next_poll(self, shard: int, now_ms: float, hold_ms: float, timeout_ms: float) -> Call:
        """Return the call of the next poll. `shard` routes it to the node."""
        self._number += 1
        added: list[Sequence[Any]] = []
        size = 0
        for interest in self._added.values():
            if len(added) == MAX_CHANGES or size >= REQUEST_BYTES:
                break
            interest.number = self._number
            added.append((interest.id, *interest.fields))
            size += sum(len(field) for field in interest.fields if isinstance(field, str | bytes))
        for name, *_ in added:
            del self._added[name]
        removed, self._removed = self._removed[:MAX_CHANGES], self._removed[MAX_CHANGES:]
        poll = Poll(self.boot, self._epoch, self._number, int(hold_ms) if self.interests else 0, added, removed)
        call = Call(operations.POLL, [""], [wire.pack(poll)], now_ms, now_ms + timeout_ms, shards=[shard])
        self.overdue_ms = now_ms + REPLACED_MS if self.polls else inf
        self.polls.append((self._number, call))
        return call
