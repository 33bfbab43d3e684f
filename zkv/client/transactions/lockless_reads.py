"""Commit a transaction that only reads, without locks, which a user may lack the right to take (SAFETY 43).

Each shard executes its share by itself, and reports its position. When all have done so, each confirms that the keys of
its share have not been written since that position. All results were therefore true between these two rounds.

One shard, the *pivot*, may execute its share between the rounds instead. It needs no confirmation, so writes to that
shard cannot make the transaction fail.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping
from typing import Any

from zkv.client.collections.calls import step_replies
from zkv.client.plans import Step
from zkv.client.transactions.commit import Conflict, TransactionAttempt
from zkv.client.transactions.footprint import Share
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.protocol.collections import READS, VERBS, verb_of
from zkv.core.protocol.steps import Op, Read


def only_read(ops: Iterable[Op]) -> bool:
    """Return whether none of these operations can change its key."""
    for op in ops:
        if VERBS[verb_of(op.value)].effect != READS if op.op == operations.COLLECTION else op.op in operations.WRITES:
            return False
    return True


def read_without_locks(
    attempt: TransactionAttempt, shares: Mapping[int, Share], busy: int | None, *, nodes_check_since: bool
) -> Generator[Step, Any, dict[int, OpResult]]:
    """Do what `TransactionAttempt.commit` does, for shares that only read. Raises `Conflict`.

    `busy` is the shard that has caused the last conflict. `nodes_check_since` says whether a read may name a position.
    """
    pivot = busy if busy is not None and busy in shares and (shares[busy].ops or shares[busy].ranges) else None
    others = {shard: share for shard, share in shares.items() if shard != pivot}
    first = yield from attempt.read({shard: share for shard, share in others.items() if _needs_position(share)})
    between = {} if pivot is None else (yield from attempt.read({pivot: shares[pivot]}))
    # A node cannot tell whether a range has been written, and one of zkv 0.3 cannot tell it of a missing key either.
    whole = [shard for shard in first if shares[shard].ranges or not nodes_check_since]
    for shard, reply in first.items():
        others[shard] = _confirmation(shares[shard], reply, names_position=shard not in whole)
    second = yield from attempt.read(others)
    if written := [shard for shard in whole if second[shard].version != first[shard].version]:
        attempt.contended += written
        raise Conflict
    results: dict[int, OpResult] = {}
    for shard, reply in (first | between).items():
        results.update(zip(shares[shard].places, step_replies(reply), strict=True))
    return results


def _needs_position(share: Share) -> bool:
    """Return whether a share has more than reads of existing keys, whose versions show every write."""
    return bool(share.ops or share.ranges) or not all(read.version for read in share.reads)


def _confirmation(share: Share, reply: OpResult, *, names_position: bool) -> Share:
    """Return the share that validates the keys of `share` again, after it has had this reply."""
    if not names_position:  # the step must still wait for prepared writes, and expire what is due
        return share._replace(ops=[Op(operations.EXISTS, op.key) for op in share.ops])
    versions = {read.key: read.version for read in share.reads}
    versions |= {op.key: result.version for op, result in zip(share.ops, step_replies(reply), strict=True)}
    return Share([Read(key, version, reply.version) for key, version in versions.items()], [], [], [])
