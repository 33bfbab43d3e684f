"""Define the mutations that let a dump show a state that the cluster has never had (SAFETY 49)."""

from __future__ import annotations

from typing import Any

from tests.simulator.mutations.catalog import dump_mutation
from tests.simulator.mutations.patch import Patch
from zkv.core.node.execution.dump_barrier import DumpBarrier
from zkv.core.protocol import wire
from zkv.core.protocol.dump_rounds import Round
from zkv.dump import barrier


@dump_mutation
def rule_49_only_transactions_kept_out(patch: Patch) -> None:
    """Nodes ignore the rounds of a dump, so it shows each shard as it was when its scan began."""
    patch.set(Round, "unpacked", lambda value: None)


@dump_mutation
def rule_49_marks_not_compared(patch: Patch) -> None:
    """A dump accepts a shard whatever its position and its mark are."""
    patch.set(barrier.Cut, "fits", lambda *_: True)


@dump_mutation
def rule_49_mark_written_once(patch: Patch) -> None:
    """A new primary leaves the mark of a shard as it is."""
    original = patch.set(DumpBarrier, "before_prepare", None)

    def before_prepare(self: DumpBarrier, shard: int, rows: Any) -> Any:
        marked_in = wire.epoch_of(self.state.storage.store.locks.marks.get(shard, 0))
        return original(self, shard, rows) if marked_in in (0, self.state.map.shards[shard].epoch) else []

    patch.set(DumpBarrier, "before_prepare", before_prepare)


@dump_mutation
def rule_49_one_round(patch: Patch) -> None:
    """A dump does not check that the pauses of all nodes have overlapped."""
    patch.set(barrier, "_agree", lambda held, confirmed: True)
