"""Define the mutations of the rules that keep a slow machine both safe and serving."""

from __future__ import annotations

from collections.abc import Collection

from tests.mutations.registry import mutation
from tests.simulator.patch import Patch, overridden
from zkv.core.node.peers.leases import Leases
from zkv.core.node.replication.backfill import Backfills
from zkv.core.node.replication.backfill_progress import Backfill
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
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
