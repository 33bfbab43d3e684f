"""Define the mutations that break the safety rules of namespaces (SAFETY 59, 60)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tests.mutations.registry import quota_mutation, transaction_mutation
from tests.simulator.patch import Patch
from zkv.core import operations, shardmap
from zkv.core.keys import PREFIX, partition_bytes
from zkv.core.manager.quotas import allocator
from zkv.core.node.execution import room, validation
from zkv.core.node.memory import growth as growths
from zkv.core.node.memory.budget import Budget, Demand, Plan
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.evictor import Evictor
from zkv.core.node.memory.growth import size_in_memory
from zkv.core.node.memory.quota import Quota
from zkv.core.node.memory.quota_plans import Planner
from zkv.core.node.memory.reservations import Reservations
from zkv.core.node.memory.tallies import Tallies
from zkv.core.node.serving import making_room
from zkv.core.node.storage.contents import StoreContents
from zkv.core.node.storage.ledger import Ledger
from zkv.core.node.storage.storage import Storage
from zkv.core.node.storage.store import Store
from zkv.core.node.wal.port import WalPort
from zkv.core.protocol import wire
from zkv.core.quotas import PolicyTable


@transaction_mutation
def rule_59_tuple_keys_ignore_the_tag(patch: Patch) -> None:
    """The whole partition of a tuple key is hashed, also in a namespace in braces."""
    patch.set(shardmap, "partition_bytes", lambda key: partition_bytes(key).replace(b"{", b"(", 1))


@transaction_mutation
def rule_59_batches_ignore_the_tag(patch: Patch) -> None:
    """The keys of a batch are hashed whole, although a single key is hashed by its tag."""
    patch.set(shardmap, "_are_hashed_whole", lambda joined: PREFIX not in joined)


@transaction_mutation
def rule_59_batch_follows_its_first_key(patch: Patch) -> None:
    """A batch in which some key has a tag goes to the shard of its first key."""
    patch.set(shardmap, "_share_tag", lambda keys, start, brace: True)


@transaction_mutation
def rule_59_only_the_first_key_checked(patch: Patch) -> None:
    """A node trusts the shards that a client names for the keys with a tag, if the first key has the right one."""
    patch.set(validation, "check_tagged_keys", lambda settings, request: None)


@quota_mutation
def rule_60_quota_ignored(patch: Patch) -> None:
    """A primary admits every write, whatever its allowance."""
    patch.set(Quota, "_lacking_bytes", lambda self, growth, holder=None: 0)


@quota_mutation
def rule_60_overwrites_count_in_full(patch: Patch) -> None:
    """The growth of a write includes the entry that it replaces, so a full namespace refuses writes that shrink."""
    patch.set(Quota, "growth", lambda self, shard, key, old, new: size_in_memory(key, *new))


@quota_mutation
def rule_60_refused_instead_of_waiting(patch: Patch) -> None:
    """A primary refuses a write that exceeds its allowance, although the quota has room for it."""

    def admit(self: Budget, growth: int, demand: Demand) -> int:
        status: int = original(self, growth, demand)
        return self.refuse() if status == wire.BUSY and isinstance(self, Quota) else status

    original = patch.set(Budget, "admit", admit)


@quota_mutation
def rule_60_evicts_instead_of_waiting(patch: Patch) -> None:
    """A primary evicts as soon as a write exceeds its allowance, although much of the quota is unused."""
    patch.set(Planner, "_beyond_nearly_full", lambda self, size, share=0: size)


@quota_mutation
def rule_60_full_node_ignores_policies(patch: Patch) -> None:
    """A full node evicts by the cluster's policy, also in the namespaces that have their own."""
    patch.set(Evictor, "_is_responsible_for", lambda self, key: True)


@quota_mutation
def rule_60_quota_evicts_any_key(patch: Patch) -> None:
    """A namespace that exceeds its quota evicts the keys of all namespaces."""
    rule_60_full_node_ignores_policies(patch)
    patch.set(Ledger, "rotate", lambda self, namespace, shard, count: self._store.rotate(shard, count))


@quota_mutation
def rule_60_reduction_not_awaited(patch: Patch) -> None:
    """The manager gives room to a primary before the one that had it has confirmed its lower allowance."""
    patch.set(allocator._Primary, "held_bytes", lambda self, name: self.usage[name].used_bytes)


@quota_mutation
def rule_60_transactions_reserve_nothing(patch: Patch) -> None:
    """Other writes may use the room that a prepared transaction needs."""
    patch.set(Reservations, "add", lambda self, key, growth, *, is_postponed=False: None)


@quota_mutation
def rule_60_lists_of_keys_displace_data(patch: Patch) -> None:
    """The optional lists of keys count against the memory limit."""

    def used_bytes(self: Storage) -> int:
        return self.store.bytes + self.overflow.overhead_bytes + self.sessions.excess_bytes

    patch.set(Storage, "used_bytes", property(used_bytes))


@quota_mutation
def rule_60_old_keys_not_counted(patch: Patch) -> None:
    """The keys that a namespace has when it gets a policy do not count."""
    patch.set(Ledger, "_request_pass", lambda self, namespace: None)


@quota_mutation
def rule_60_policies_not_stored_by_nodes(patch: Patch) -> None:
    """A node does not write a changed table of policies to its WAL."""
    patch.set(WalPort, "repeat_header", lambda self: None)


@quota_mutation
def rule_60_removals_not_merged(patch: Patch) -> None:
    """A merge takes only the policies of the other table, and not its removals."""

    def merged(self: PolicyTable, other: PolicyTable) -> PolicyTable:
        both: PolicyTable = original(self, other)
        revived = {name: change for name, change in self.changes.items() if name not in both.policies}
        return PolicyTable({**both.changes, **revived})

    original = patch.set(PolicyTable, "merged", merged)


@quota_mutation
def rule_60_values_count_more_in_memory(patch: Patch) -> None:
    """A quota counts a value with the memory that it uses, so a read from disk enlarges the namespace."""

    def exchange(self: Store, shard: int, key: Any, entry: Any) -> None:
        original(self, shard, key, entry)
        self.ledger.measure(shard, key)

    original = patch.set(Store, "exchange", exchange)
    patch.set(StoreContents, "quota_size_of", lambda self, shard, key: self.sizes_of(shard, key)[0])
    patch.set(growths, "surplus_of", lambda entry: 0)


@quota_mutation
def rule_60_old_total_trusted(patch: Patch) -> None:
    """A primary refuses and evicts by the manager's last figure, without asking the other primaries."""
    patch.set(Tallies, "get", lambda self, writer, enough_bytes=0: self._guess())


@quota_mutation
def rule_60_evicts_without_the_manager(patch: Patch) -> None:
    """A cache below its quota evicts once it has waited for the manager in vain."""

    def plan(self: Quota, *args: Any) -> Plan:
        chosen: Plan = original(self, *args)
        return Plan.EVICT_HERE if chosen is Plan.ASK and self._has_waited() and self.evictor.has_victims else chosen

    original = patch.set(Quota, "plan", plan)


@quota_mutation
def rule_60_failed_condition_evicts(patch: Patch) -> None:
    """A primary makes room for every value in a request before it evaluates the conditions."""

    def expected_writes(state: Any, request: Any, chosen: Sequence[int]) -> Any:
        return original(state, request._replace(op=operations.PUT), chosen)

    original = patch.set(making_room, "expected_writes", expected_writes)


@quota_mutation
def rule_60_refused_write_evicts(patch: Patch) -> None:
    """A primary evicts for a write until it has no victims left, and only then refuses it."""
    patch.set(Evictor, "evictable_bytes", lambda self, enough, *_, **__: max(0, enough) * self.has_victims)


@quota_mutation
def rule_60_aborted_transaction_evicts(patch: Patch) -> None:
    """A cache evicts for a transaction when that is prepared."""
    patch.set(room, "_evicts_later", lambda *_: False)


@quota_mutation
def rule_60_job_errors_evict(patch: Patch) -> None:
    """The cause of a job's failure is stored even if keys must then be evicted."""
    patch.set(Budgets, "take_spare_room", lambda *_: True)


@quota_mutation
def rule_60_open_bid_not_held(patch: Patch) -> None:
    """A primary conceals its open bid from another bidder, so both take the same room."""
    patch.set(Tallies, "limit_bid", lambda self, most_bytes: 0)
