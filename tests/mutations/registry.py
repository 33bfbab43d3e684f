"""Register mutations by name, and apply them. Import `MUTATIONS` from `catalog`, which loads all of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from tests.simulator.patch import Patch

Mutation = Callable[[Patch], None]
MUTATIONS: Final[dict[str, Mutation]] = {}


def mutation(function: Mutation) -> Mutation:
    """Register a mutation under the name of its function, with hyphens in place of underscores."""
    MUTATIONS[function.__name__.replace("_", "-")] = function
    return function


REQUIRED_VARIANT: Final[dict[str, str]] = {}
"""The simulation variant that a mutation needs, for those that the default variant cannot detect."""


def _for_variant(variant: str) -> Callable[[Mutation], Mutation]:
    def register(function: Mutation) -> Mutation:
        REQUIRED_VARIANT[function.__name__.replace("_", "-")] = variant
        return mutation(function)

    return register


dump_mutation, disk_mutation, standby_mutation = map(_for_variant, ("dumps", "disks", "standbys"))
transaction_mutation, bulk_mutation, user_mutation = map(_for_variant, ("transactions", "bulk", "users"))
watched_mutation, quota_mutation, group_mutation = map(_for_variant, ("watched", "quotas", "groups"))
cached_mutation, cached_transaction_mutation = map(_for_variant, ("cached", "transactions cached"))
load_mutation, gateway_mutation, recipe_mutation = map(_for_variant, ("loads", "gateway", "recipes"))
joint_mutation = _for_variant("transactions joint")


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Apply the named mutation for the duration of a `with` block. Raise KeyError if the name is unknown."""
    patch = Patch()
    MUTATIONS[name](patch)
    try:
        yield
    finally:
        patch.undo()
