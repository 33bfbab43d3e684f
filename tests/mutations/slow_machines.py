"""Define the mutations of the rules that keep a slow machine both safe and serving."""

from __future__ import annotations

from collections.abc import Collection

from tests.mutations.registry import mutation
from tests.simulator.patch import Patch, overridden
from zkv.client.transactions import run_committer
from zkv.client.transactions.contention.shared import SharedState
from zkv.client.transactions.run_committer import RunCommitter
from zkv.core.client.attempts import BatchAttempt
from zkv.core.client.timeouts import Timeouts
from zkv.core.node.peers.leases import Leases
from zkv.core.node.replication.backfill import Backfills
from zkv.core.node.replication.backfill_progress import Backfill
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
from zkv.core.node.transactions.resolver import Resolver
from zkv.core.node.waits.watch import Poll, Watches


@mutation
def rule_11_expired_grants_confirm_nothing(patch: Patch) -> None:
    """A primary sends a reply only while it has a lease, so a grant that arrives after its expiry is useless."""

    def is_confirmed(self: Primary, shards: Collection[int], at_ms: float) -> bool:
        return original(self, shards, self.state.now_ms)

    original = patch.set(Primary, "is_confirmed", is_confirmed)


@mutation
def rule_11_acknowledgements_confirm_later_reads(patch: Patch) -> None:
    """The acknowledgements of a batch confirm the time of their arrival, instead of that at which it was sent."""

    def advance(self: Commits, group: ReplicaGroup) -> None:
        for index, (*batch, _) in enumerate(list(group.pending)):
            group.pending[index] = (*batch, self.state.now_ms)
        original(self, group)

    original = patch.set(Commits, "advance", advance)


@mutation
def rule_11_acknowledgements_ignore_map_versions(patch: Patch) -> None:
    """An acknowledgement confirms the primary although its sender knows a newer map."""
    patch.set(Commits, "record_newer_map", lambda self, version: None)


@mutation
def rule_11_watches_not_confirmed(patch: Patch) -> None:
    """A primary answers a watch without a confirmation."""

    def send_reply(self: Watches, poll: Poll) -> None:
        with overridden(self.primary, "covered_until_ms", float("inf")):
            original(self, poll)

    original = patch.set(Watches, "_send_reply", send_reply)


@mutation
def rule_11_late_replica_taken_for_silent(patch: Patch) -> None:
    """A primary refuses requests while the grants of a replica are very late, although they keep arriving."""
    patch.set(Leases, "record_reply", lambda self, peer, now_ms: None)


@mutation
def rule_22_learner_needs_a_valid_lease(patch: Patch) -> None:
    """A learner joins its group only under a grant that has not expired."""

    def has_grant(self: Backfills, backfill: Backfill) -> bool:
        until_ms = self.state.peers.leases.until_ms((backfill.learner,), backfill.group.changed)
        return until_ms > self.state.now_ms and original(self, backfill)

    original = patch.set(Backfills, "has_grant", has_grant)


@mutation
def rule_26_slow_attempts_repeated(patch: Patch) -> None:
    """A client gives up each attempt after a fixed time, however slow the last replies were."""
    patch.set(Timeouts, "_extend", lambda self, attempt: False)


@mutation
def rule_26_slow_attempt_uses_up_its_call(patch: Patch) -> None:
    """A client waits for a slow reply until the deadline of its call, and never repeats a lost request."""

    def extend(self: Timeouts, attempt: BatchAttempt) -> bool:
        with overridden(attempt, "deadline_ms", float("inf")):
            return bool(original(self, attempt))

    original = patch.set(Timeouts, "_extend", extend)


@mutation
def rule_47_slow_replies_get_no_grace(patch: Patch) -> None:
    """A transaction does not ask for more time when the replies to its client have been slow."""
    patch.set(run_committer, "STEPS_OF_RECORD", 0)


@mutation
def rule_47_slow_commit_gets_no_grace(patch: Patch) -> None:
    """A transaction does not ask for more time after the nodes have taken an attempt for abandoned."""

    def least_grace_ms(self: RunCommitter) -> int:
        with overridden(self, "_longest_commit_ms", 0.0):
            return int(original(self))

    original = patch.set(RunCommitter, "_least_grace_ms", least_grace_ms)


@mutation
def rule_47_answers_need_a_lease(patch: Patch) -> None:
    """A primary reports a missing record or intent only while it has a lease."""
    patch.set(Resolver, "_is_confirmed", lambda self, shard, at_ms: self.primary.covers((shard,)))


@mutation
def rule_58_abort_ignores_slow_replies(patch: Patch) -> None:
    """The timeout of an ABORT is fixed, so on a slow machine the next attempt meets the locks of the last."""
    patch.set(SharedState, "allowance_ms", lambda self: 0.0)
