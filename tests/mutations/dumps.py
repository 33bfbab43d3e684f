"""Define the mutations that let a dump show a state that the cluster has never had (SAFETY 49)."""

from __future__ import annotations

from tests.mutations.registry import dump_mutation
from tests.simulator.patch import Patch
from zkv.core.node.dumps.dump_barrier import DumpBarrier
from zkv.data.dumping import barrier
from zkv.data.increments import baseline
from zkv.data.increments.making import IncrementOutput


@dump_mutation
def rule_49_only_transactions_kept_out(patch: Patch) -> None:
    """A dump ignores writes outside transactions, so it shows each shard as it was when its scan began."""
    patch.set(DumpBarrier, "before_write", lambda self, part: None)
    patch.set(barrier.Cut, "fits", lambda *_: True)


@dump_mutation
def rule_49_positions_not_compared(patch: Patch) -> None:
    """A dump accepts a shard whatever its position is."""
    patch.set(barrier.Cut, "fits", lambda *_: True)


@dump_mutation
def rule_49_one_round(patch: Patch) -> None:
    """A dump does not check that the pauses of all nodes have overlapped."""
    patch.set(barrier, "_agree", lambda held, confirmed: True)


@dump_mutation
def rule_49_increment_without_deletions(patch: Patch) -> None:
    """An increment does not record the keys that its parent has and the cluster lacks."""
    patch.set(baseline.Comparison, "deletions", lambda *_: ())


@dump_mutation
def rule_49_increment_trusts_known_keys(patch: Patch) -> None:
    """An increment takes every key that its parent has for unchanged, whatever its version."""
    patch.set(baseline, "differing", lambda _, old_versions: [at for at, old in enumerate(old_versions) if not old])


@dump_mutation
def rule_49_increment_expects_rising_positions(patch: Patch) -> None:
    """An increment skips a shard that has gone back to an earlier position."""
    patch.set(IncrementOutput, "_has_changed", lambda self, shard: self._positions[shard] > self._old[shard].position)
