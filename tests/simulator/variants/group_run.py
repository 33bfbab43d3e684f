"""The part that adds consumer groups (`tests.simulator.groups`) to a run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.faults.overrides import small_groups
from tests.simulator.groups.workload import GroupWorkload
from tests.simulator.variants.transaction_run import ClientPart

LIMITS_BYTES: Final = (15_000, 40_000)
LIMITED_SHARE: Final = 0.15
"""The fraction of runs without disks that have a memory limit. Their workers need not handle all entries."""
COUNTERS: Final = (
    *RULE_COUNTERS[61],
    *RULE_COUNTERS[62],
    "clients killed in a transaction",
    "commit groups of several members",
    "dead letters of groups",
    "dead letters of groups revived",
    "causes delivered by groups",
    "entries claimed by consumers",
    "entries deleted from streams",
    "entries of streams expired",
    "replicas of groups checked",
    "waiters woken",
    "crashes of all nodes",
)


class GroupPart(ClientPart[GroupWorkload]):
    """Consumer groups and their workers."""

    workload_class = GroupWorkload
    limits_bytes = LIMITS_BYTES
    limited_share = LIMITED_SHARE
    required_counters = COUNTERS

    @contextmanager
    def overrides(self) -> Iterator[None]:
        with small_groups(self.sim.seed), super().overrides():
            yield
