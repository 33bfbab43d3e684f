"""Check that a dump that has a write also has every write that was acknowledged before that one began (SAFETY 49)."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from tests.checkers.linearizability import MANAGER, History, Operation
from tests.checkers.violations import Violation
from tests.simulator.checks.write_ledger import DumpedShard, WriteLedger
from zkv.core.shardmap import shard_of


def check_one_moment(snapshots: Sequence[DumpedShard], history: History, ledger: WriteLedger) -> None:
    """Raise `Violation` unless the snapshots of a complete dump, in the order of their shards, are of one moment.

    `WriteLedger.check` shows that a snapshot has exactly the writes up to its position.
    """
    held: list[Operation] = []
    lacking: list[Operation] = []
    for key, operations in history.operations.items():
        snapshot = snapshots[shard_of(key, len(snapshots))]
        reset_version = ledger.last_reset(snapshot.shard, snapshot.ended_ms)  # the writes before it are lost
        for write in filter(_is_acknowledged_write, operations):
            if write.version and write.version > reset_version:
                (held if write.version <= snapshot.position else lacking).append(write)
    if held and lacking:
        last = max(held, key=attrgetter("start_ms"))
        first = min(lacking, key=attrgetter("end_ms"))
        if first.end_ms < last.start_ms:
            raise Violation("wrong-dump", f"a dump has the write {last}, but lacks the earlier write {first}")


def _is_acknowledged_write(operation: Operation) -> bool:
    return operation.is_acknowledged_write and operation.client != MANAGER
