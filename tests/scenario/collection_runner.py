"""Run the client's collections on a scripted cluster, with pages of any size."""

import sys

from tests.scenario.transaction_calls import Runner
from zkv.client.collections import deques, hashes, sets, sorted_sets  # noqa: F401 - their limits are patched
from zkv.client.collections.calls import CollectionCalls
from zkv.client.collections.factories import BlockingCollections
from zkv.client.plans import One
from zkv.core.node.collections import collection
from zkv.values import TYPED


class CollectionRunner(Runner, CollectionCalls, BlockingCollections):
    """A `Runner` that also opens collections outside transactions."""

    _codec, timeout_s = TYPED, 5.0

    def _run(self, plan):
        if isinstance(plan, One) and plan.timeout_s is None:
            plan.timeout_s = self.timeout_s
        return super()._run(plan)


def shrink_pages(monkeypatch, limit, size):
    for name, module in list(sys.modules.items()):
        for constant in (
            (limit, "BRIEF_ITEMS", "SCORED_ITEMS") if limit.endswith("ITEMS") else (limit,)
        ):  # they are lower
            if name.startswith("zkv.") and "collections" in name and hasattr(module, constant):
                monkeypatch.setattr(module, constant, size)
    monkeypatch.setattr(collection, "_RUN_ITEMS", 2)
