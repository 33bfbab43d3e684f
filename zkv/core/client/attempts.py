"""Attempts: the requests that each carry a batch, or its unfinished part, to one node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from zkv.core import operations
from zkv.core.client.calls import Batch
from zkv.core.protocol import fields, wire

BESIDE_WINDOW: Final = operations.LONG_POLLS | (operations.STEPS - {operations.ATOMIC})
"""The operations whose attempts are urgent. The clients limit the number of transactions that are committing."""


class BatchKind(NamedTuple):
    """The properties that operations must share to be sent in one batch."""

    op: int
    ack: int
    any_replica: bool
    """Whether any in-sync replica may serve the operations."""
    timeout_class: int
    """Binary order of magnitude of the calls' timeouts. A batch has one deadline, which must suit all of them."""
    columns: tuple[bool, bool]
    """Whether the calls have values, and operands. A caller may give a column that its operation ignores."""


def is_prompt_watch(batch: Batch) -> bool:
    """Return whether a batch starts a watch or lets one catch up, and so does not wait for events.

    It must count against the window. A thousand at once would time out, and wait for the retry budget.
    """
    if batch.op != operations.WATCH:
        return False
    # The token NOW starts a watch at the present.
    return fields.is_immediate_watch(batch.ack) or wire.NOW in (batch.operands or ())


class BatchAttempt:
    """One request that carries a batch, or some of its operations, to one node."""

    __slots__ = (
        "batch",
        "deadline_ms",
        "hedged",
        "indices",
        "is_direct",
        "is_urgent",
        "kind",
        "large",
        "number",
        "offset_ms",
        "op",
        "sent_ms",
        "timeout_ms",
    )

    def __init__(
        self, batch: Batch, op: int | bytes, indices: Sequence[int], attempt: int, kind: BatchKind | None = None
    ) -> None:
        self.batch = batch
        self.op = op
        """The batch's operation, or its variant for the replica that is asked."""
        self.indices = indices
        """Indices of the operations in the batch. A `range` means the whole batch."""
        self.number = attempt
        """Number of this attempt among those of its batch, starting at 1."""
        self.kind = kind
        """Set if the operations come from small calls."""
        is_beside_window = op in BESIDE_WINDOW and not is_prompt_watch(batch)
        self.is_urgent = is_beside_window or batch.busy_cause == wire.KEY_LOCKED
        """Whether it is sent at once and does not count against the window (SAFETY 58).

        This holds for the requests that may wait at their node for long, and for those that end such waits.
        """
        self.hedged = False
        """Whether the read was also sent to another replica."""
        self.is_direct = False
        """Whether its reply can come only on the direct connection."""
        self.large = False
        """Whether the request is large, so that the node interleaves it with those of other clients."""
        self.sent_ms = 0.0
        self.deadline_ms = 0.0
        """The earliest deadline of its calls when it was sent."""
        self.timeout_ms = 0.0
        self.offset_ms = 0.0
        """The estimated offset of the node's clock when the request was sent."""

    def mark_in_doubt(self) -> None:
        """Record that the attempt was sent and got no reply, so it may have been executed or may still be."""
        self.batch.in_doubt.update(self.indices)

    def still_open(self) -> list[int]:
        """Return the indices that are unfinished and have no newer attempt."""
        remaining = self.batch.remaining
        is_latest = self.batch.is_latest
        return [
            index
            for index in self.indices
            if (remaining is None or index in remaining) and is_latest(index, self.number)
        ]


class Setback(NamedTuple):
    """An attempt that has left operations unfinished, for the runtime's log. It holds no keys and no values."""

    node: int
    op: int | bytes
    operations: int
    attempt: int
    cause: str | bytes
    """What the node did, as a phrase, or the statuses in its reply."""
