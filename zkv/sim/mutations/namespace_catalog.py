"""Define the mutations that break the safety rules of namespaces (SAFETY 59, 60)."""

from __future__ import annotations

from zkv.core import shardmap
from zkv.core.keys import PREFIX, partition_bytes
from zkv.sim.mutations.catalog import transaction_mutation
from zkv.sim.mutations.patch import Patch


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
