"""Represent the reply to a request while it is built and while `Primary` holds it (SAFETY 8).

A reply is sent once every version that it reveals is committed, and the other replicas have confirmed that this node
was the primary when it executed the request (SAFETY 5, 11). If the primary loses a shard in the meantime, the reply is
not dropped. Its operations on that shard get the status MAYBE, which tells the client to retry under the same identity
(SAFETY 18).
"""

from __future__ import annotations

from collections.abc import Collection, MutableSequence, Sequence
from math import inf
from typing import Any, Final

from zkv.core.node.entries.stored import ABSENT, StoredEntry, packed_for_client, size_of_all_stored, size_of_stored
from zkv.core.protocol import fields, messages, wire
from zkv.core.protocol.messages import packed

MAX_REPLY_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of a reply to gets, unless it holds a single value. A larger reply would delay lease traffic."""
MAX_STEP_REPLY_BYTES: Final = 4 * MAX_REPLY_BYTES
"""Maximum size of all replies in a step. Thousands of reads may be waiting for the commit of one large value."""
BUSY_MS: Final = 2
"""Default retry delay after BUSY. It is short because most queues advance with the next acknowledgement."""
_RESULTS: Final = wire.FINAL_STATUSES | {wire.GONE}
"""The statuses that state something about a shard, and that only its primary may therefore send."""


class PendingReply:
    """The result columns of one request, and the commits and activations that they wait for."""

    __slots__ = (
        "attempt",
        "blocked",
        "busy_cause",
        "busy_ms",
        "deadline_ms",
        "distinct_shards",
        "entries",
        "executed_ms",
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
        """(operation, first key, execution time, request id), for `LatencyStats`."""
        self.route = route
        self.deadline_ms = deadline_ms
        """The time on this node's clock at which the client stops waiting."""
        self.executed_ms = inf
        """The time at which the request was executed, and for which its shards must be confirmed (SAFETY 11)."""
        self.writes = writes
        self.request = request
        self.attempt = attempt
        self.shards = shards
        """Shard of each operation."""
        self.distinct_shards: Collection[int] | None = None
        """The same shards as a set, if some occur repeatedly. Confirming them is faster with it."""
        self.versions: MutableSequence[int] = []
        self.values: list[Any] | None = None
        self.entries: list[StoredEntry] | None = None
        """Stored entries whose packed values are copied into the reply. Used instead of `values`."""
        self.seen: dict[int, int] = {}
        """Position -> the version of the earlier state that the operation's result reveals."""
        self.statuses: bytearray | None = None
        """The status of each operation, or None while all are OK."""
        self.busy_ms = BUSY_MS
        """The retry delay for operations refused as BUSY. It is sent in place of their versions."""
        self.busy_cause = ""
        """Why operations are refused as BUSY, for the client's error. It is sent as the value of the first of them."""
        self.pending = 0
        """The number of groups whose commit the reply is waiting for."""
        self.blocked: set[int] = set()
        """The shards whose activation the reply is waiting for."""

    def body(self, now_ms: float) -> bytes:
        """Return the MessagePack body of the REPLY."""
        if self.statuses is None and self.entries is None and len(self.versions) == 1:  # the reply to a single write
            return wire.pack(
                (self.request, self.attempt, int(now_ms), None, wire.ONE_U64.pack(*self.versions), self.values)
            )
        statuses = None if self.statuses is None else bytes(self.statuses)
        versions = self.versions
        values = self.values
        if statuses is not None and wire.BUSY in statuses:
            versions = fields.with_retry_delay(statuses, versions, self.busy_ms)
            if self.busy_cause and self.entries is None:
                values = fields.with_busy_cause(statuses, values, self.busy_cause)
        body = packed(messages.Reply(self.request, self.attempt, int(now_ms), statuses, versions, values))
        # With `entries`, the values are None, so the body ends with a one-byte nil that can be replaced.
        assert self.entries is None or self.values is None
        return body if self.entries is None else body[:-1] + packed_for_client(self.entries)

    def columns(self) -> tuple[MutableSequence[int], list[Any]]:
        """Return the versions and the values, with a place for each operation, for the caller to fill in."""
        count = len(self.shards)
        self.versions = self.versions or [0] * count
        self.values = self.values or [None] * count
        return self.versions, self.values

    def set_status(self, position: int, status: int) -> None:
        """Set the status of one operation, and clear its version and value unless the status is a failed condition."""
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
        """Mark the values beyond `MAX_REPLY_BYTES` as BUSY, so that the client requests them again. Keep the first."""
        if self.entries is None or size_of_all_stored(self.entries) <= MAX_REPLY_BYTES:
            return
        size = 0
        for index, entry in enumerate(self.entries):
            if entry is not ABSENT:
                before = size
                size += size_of_stored(entry)
                if before and size > MAX_REPLY_BYTES:
                    self.set_status(index, wire.BUSY)

    def withhold(self) -> None:
        """Discard all results, so that the client has to retry."""
        count = len(self.versions)
        status = wire.MAYBE if self.writes else wire.BUSY  # BUSY would claim that a write had no effect (SAFETY 25)
        self.statuses = bytearray((status,)) * count
        self.versions = [0] * count
        self.values = None
        self.entries = None

    def demote(self, shards: set[int]) -> None:
        """Set the status MAYBE for the operations on `shards`, which this node has lost, and stop waiting for them."""
        # Copy the list before changing it, because the session record and the tails share it.
        self.versions = list(self.versions)
        for position, shard in enumerate(self.shards):
            if shard in shards and (self.statuses is None or self.statuses[position] in _RESULTS):
                self.set_status(position, wire.MAYBE)
        self.blocked -= shards

    def result_shards(self) -> list[int]:
        """Return the shards of the operations that have a result. They must be confirmed before the reply is sent."""
        if self.statuses is None:
            return list(self.shards)
        return [shard for shard, status in zip(self.shards, self.statuses, strict=True) if status in _RESULTS]
