"""Mutations that break the safety rule of joint shards (SAFETY 76)."""

from __future__ import annotations

from tests.mutations.registry import joint_mutation
from tests.simulator.patch import Patch
from zkv.client.transactions import reads
from zkv.core.manager import cluster_state
from zkv.core.manager.shards import disk_rejoin, joint
from zkv.core.manager.shards.disk_rejoin import DiskClaim
from zkv.core.node.execution.staging import Failed
from zkv.core.node.locks.lock_queue import LockQueue
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.node.transactions.step_executor import StepExecutor
from zkv.core.node.transactions.step_writer import StepWriter
from zkv.core.protocol import wire
from zkv.core.shardmap import SPREAD


@joint_mutation
def rule_76_shards_move_without_parting(patch: Patch) -> None:
    """The manager ends the bond and moves single shards, although joint writes may be uncommitted."""
    former = patch.set(joint, "next_bond", lambda view, target: former(view, target) if view.gathers else SPREAD)


@joint_mutation
def rule_76_failover_changes_some_shards(patch: Patch) -> None:
    """The manager does not apply the change of one joint shard to the others."""
    patch.set(joint, "alike", lambda map, changes: changes)


@joint_mutation
def rule_76_restart_accepts_some_shards(patch: Patch) -> None:
    """Joint shards continue on a node that has returned with only some of them."""

    def has_all(self: DiskClaim, shards) -> bool:
        self.positions.update({shard: 0 for shard in shards if shard not in self.positions})
        return True

    patch.set(DiskClaim, "has_all", has_all)


@joint_mutation
def rule_76_restart_judges_one_shard(patch: Patch) -> None:
    """Joint shards continue on all nodes that have the newest write of the first shard."""
    patch.set(disk_rejoin, "_resuming_together", lambda map, lost: [(number,) for number in lost])


@joint_mutation
def rule_76_joint_before_the_upgrade(patch: Patch) -> None:
    """The manager gathers the shards while nodes of the previous release are members."""
    patch.set(cluster_state, "JOINT_VERSION", 0)


@joint_mutation
def rule_76_step_under_any_map(patch: Patch) -> None:
    """A primary executes a joint step whatever its map says."""
    patch.set(StepExecutor, "_check_joint", lambda self, op, key, step: None)


@joint_mutation
def rule_76_intent_before_its_record(patch: Patch) -> None:
    """A primary prepares a joint participant without looking for the record."""

    def check_joint(self: StepExecutor, op, key, step) -> None:
        if not self.state.map.is_joint:
            raise Failed(wire.CONFLICT)

    patch.set(StepExecutor, "_check_joint", check_joint)


@joint_mutation
def rule_76_step_releases_any_intent(patch: Patch) -> None:
    """A joint step ignores the state of the intents that it is asked to release."""
    patch.set(StepExecutor, "_locks_to_release", lambda self, key, participants: [])


@joint_mutation
def rule_76_step_ignores_locks(patch: Patch) -> None:
    """A joint step looks for no locks of others."""
    patch.set(LockQueue, "first_blocked", lambda self, op, key, step: None)


@joint_mutation
def rule_76_reads_validated_at_the_home(patch: Patch) -> None:
    """A joint step validates only the reads in its home."""

    def reads_are_current(self: StepExecutor, shard, step) -> bool:
        own = [read for read in step.reads if not step.shards or step.shards[read.key] == shard]
        return former(self, shard, step._replace(reads=own))

    former = patch.set(StepExecutor, "_reads_are_current", reads_are_current)


@joint_mutation
def rule_76_reply_waits_for_the_home(patch: Patch) -> None:
    """The reply to a joint step waits only for the commit of its home."""

    def execute_joint(self: StepExecutor, *arguments):
        try:
            return former(self, *arguments)
        finally:
            self._spanned.clear()

    former = patch.set(StepExecutor, "_execute_joint", execute_joint)


@joint_mutation
def rule_76_identity_in_every_shard(patch: Patch) -> None:
    """Every row of a joint step carries its identity, so a retry may find one that has no result."""

    def apply_joint(self: StepWriter, writer, shards, rows, result):
        self.write(self._part_of(writer, [writer.place] * len(rows), shards, rows, result))
        return result

    patch.set(StepWriter, "apply_joint", apply_joint)


@joint_mutation
def rule_76_shards_activated_singly(patch: Patch) -> None:
    """A primary activates a joint shard while others still lack entries at a replica."""
    patch.set(Takeovers, "_may_begin_alone", lambda self, shards: True)


@joint_mutation
def rule_76_shards_fenced_singly(patch: Patch) -> None:
    """A primary goes on serving the other joint shards when a replica has refused one."""
    patch.set(Primary, "_bound_to", lambda self, shard: {shard})


@joint_mutation
def rule_76_one_reply_trusted_after_parting(patch: Patch) -> None:
    """A client takes one reply for one moment if the shards were joint when its transaction began."""
    former = reads.shows_one_moment
    patch.set(reads, "shows_one_moment", lambda call, shard_map, epoch: bool(epoch) or former(call, shard_map, epoch))
