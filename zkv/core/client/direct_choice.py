"""Decide which requests of the general path take the direct connection (`zkv.core.transport.direct`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from zkv.core import operations
from zkv.core.client.calls import BatchAttempt
from zkv.core.client.links import Link
from zkv.core.transport.direct import DIRECT_BATCH_OPS, DIRECT_BATCH_PUTS, DIRECT_REQUESTS

DIRECT_OPS: Final = frozenset(
    (*operations.EVALUATIONS, *operations.REPLICA_READS, *operations.CACHED_READS, *operations.PACKED)
) - {operations.LOCK, *operations.LONG_RESULTS}
"""Operations whose replies are usually short and prompt. A LOCK waits for other transactions."""


def suits_direct(attempt: BatchAttempt) -> bool:
    """Return whether the reply to an attempt is probably short and prompt, and can be requested again if it is long."""
    op = attempt.op
    most = DIRECT_BATCH_PUTS if op == operations.PUT else DIRECT_BATCH_OPS
    if len(attempt.indices) > most or attempt.number > 1:  # a node lets a retry wait long for a lock
        return False
    if isinstance(op, int):
        return op in DIRECT_OPS or starts_watch(op, attempt.batch.wire_values)
    if not DIRECT_OPS.issuperset(op):
        return False
    # A reply that is too long must be requested again, but a read cannot be repeated after a write to its key.
    return operations.GET not in op or not _overwrites_read(attempt)


def starts_watch(op: int | bytes, values: Sequence[object] | None) -> bool:
    """Return whether operations ask for the current tokens of the shards that their values list."""
    return op == operations.WATCH and values is not None and type(values[0]) is not int


def _overwrites_read(attempt: BatchAttempt) -> bool:
    """Return whether an attempt writes a key after it has read its value, which a node keeps only up to a size."""
    batch = attempt.batch
    read = set()
    for index in attempt.indices:
        op = batch.op_at(index)
        if op == operations.GET:
            read.add(batch.keys[index])
        elif op in operations.WRITES and batch.keys[index] in read:
            return True
    return False


def may_send_direct(link: Link, attempt: BatchAttempt, now_ms: float) -> bool:
    """Return whether the state of a link lets a suitable attempt take the direct connection now."""
    avoided_until_ms = link.direct_after_ms if len(attempt.indices) == 1 else link.direct_batches_after_ms
    if now_ms < avoided_until_ms:  # a recent reply was too long for the direct connection
        return False
    if len(link.in_flight) >= DIRECT_REQUESTS:
        return False
    if link.unconfirmed:  # the latest requests were direct too, so this one follows them
        return True
    return link.is_dealer_confirmed()  # otherwise it could overtake a request on the DEALER (SAFETY 24)
