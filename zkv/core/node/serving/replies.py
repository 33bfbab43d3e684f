"""The reply to one request, and what it waits for; `Primary` holds it and sends it (SAFETY 8).

A reply shows versions; it leaves when each of them is committed, and while the primary still holds its leases
(SAFETY 5). A reply that waits when its shard changes hands is not dropped: its operations on that shard are answered
"maybe done, ask again under the same identity" (SAFETY 18).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.core.node.storage.entries import (
    ABSENT,
    StoredEntry,
    packed_values,
    size_of_all_stored,
    size_of_stored,
    split_entry,
)
from zkv.core.protocol import messages, wire
from zkv.core.protocol.messages import packed

MAX_REPLY_BYTES: Final = 8 * 1024 * 1024
"""Maximum bytes of an answer to gets, unless a single value is larger: a longer one would delay leases."""
MAX_STEP_REPLY_BYTES: Final = 4 * MAX_REPLY_BYTES
"""The same for all answers of a turn: thousands may wait for the commit of one large value."""
BUSY_MS: Final = 2
"""When to try again after BUSY, where nothing better is known: most queues move with the next acknowledgement."""
_ARRAY_OF_ONE: Final = b"\x91"


class Reply:
    """The reply to one request: its columns, and what it still waits for."""

    __slots__ = (
        "attempt",
        "blocked",
        "busy_ms",
        "deadline_ms",
        "entries",
        "pending",
        "request",
        "route",
        "seen",
        "shards",
        "statuses",
        "timing",
        "values",
        "versions",
        "writes",
    )

    def __init__(
        self, route: Any, request: int, attempt: int, shards: Sequence[int], deadline_ms: float, *, writes: bool
    ) -> None:
        self.timing: tuple[int | bytes, Any, float, bytes] | None = None
        """For `timings`: its operation, first key, when it was executed, and its ticket."""
        self.route = route
        self.deadline_ms = deadline_ms
        """On this node's clock. After that the client no longer waits for the reply."""
        self.writes = writes
        self.request = request
        self.attempt = attempt
        self.shards = shards
        """Shard of each operation."""
        self.versions: list[int] = []
        self.values: list[Any] | None = None
        self.entries: list[StoredEntry] | None = None
        """Stored entries whose values the reply brings as they are. Used instead of `values`."""
        self.seen: dict[int, int] = {}
        """Position -> version of the former state that the operation's answer reveals."""
        self.statuses: bytearray | None = None
        """Status of each operation; None while all are OK."""
        self.busy_ms = BUSY_MS
        self.pending = 0
        """Number of groups whose commit it waits for."""
        self.blocked: set[int] = set()
        """Shards whose activation it waits for."""

    def body(self, now_ms: float) -> bytes:
        """The MessagePack body of the REPLY."""
        statuses = None if self.statuses is None else bytes(self.statuses)
        versions = self.versions
        if statuses is not None and wire.BUSY in statuses:
            versions = [
                self.busy_ms if one == wire.BUSY else version for one, version in zip(statuses, versions, strict=True)
            ]
        body = packed(messages.Reply(self.request, self.attempt, int(now_ms), statuses, versions, self.values))
        # If entries replace the values, the body ends with nil, a single byte.
        assert self.entries is None or self.values is None
        return body if self.entries is None else body[:-1] + packed_values(self.entries)

    def set_status(self, position: int, status: int) -> None:
        """Set the status of one operation, and remove its version and value unless a condition failed."""
        if self.statuses is None:
            self.statuses = bytearray(len(self.shards))
        self.statuses[position] = status
        if status not in wire.FAILED:
            self.versions[position] = 0
            if self.values is not None:
                self.values[position] = None
            if self.entries is not None:
                self.entries[position] = ABSENT

    def truncate(self) -> None:
        """Leave out values beyond `MAX_REPLY_BYTES`, but never the first. The client has to ask for them again."""
        if self.entries is None or size_of_all_stored(self.entries) <= MAX_REPLY_BYTES:
            return
        size = 0
        for place, entry in enumerate(self.entries):
            if entry is not ABSENT:
                before, size = size, size + size_of_stored(entry)
                if before and size > MAX_REPLY_BYTES:
                    self.set_status(place, wire.BUSY)

    def withhold(self) -> None:
        """Show nothing: the client has to ask again."""
        count = len(self.versions)
        self.statuses = bytearray((wire.MAYBE if self.writes else wire.BUSY,)) * count
        self.versions, self.values, self.entries = [0] * count, None, None

    def demote(self, shards: set[int]) -> None:
        """Answer MAYBE for operations on `shards`, which this node has lost. They no longer wait for anything here."""
        # The session's record and the tails share this list, and must keep what it says.
        self.versions = list(self.versions)
        for position, shard in enumerate(self.shards):
            if shard in shards and (self.statuses is None or self.statuses[position] in wire.FINAL_STATUSES):
                self.set_status(position, wire.MAYBE)
        self.blocked -= shards

    def result_shards(self) -> list[int]:
        """The shards of operations that have a result. Their leases are checked before the reply is sent."""
        if self.statuses is None:
            return list(self.shards)
        return [
            shard for shard, status in zip(self.shards, self.statuses, strict=True) if status in wire.FINAL_STATUSES
        ]


def single_get_body(request: int, attempt: int, entry: bytes, now_ms: float) -> bytes:
    """The body of a REPLY that shows a single packed entry: what `Reply.body` makes of it, in a third of the time."""
    version, value = split_entry(entry)
    return wire.pack((request, attempt, int(now_ms), None, version, None))[:-1] + _ARRAY_OF_ONE + value
