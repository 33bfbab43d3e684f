"""A simulation run with consumer groups (`zkv.sim.groups`), alone or together with disks or standby managers."""

from __future__ import annotations

import random
from typing import Final

from zkv.sim.cluster import SimCluster
from zkv.sim.faults.overrides import small_groups
from zkv.sim.groups.workload import GroupWorkload
from zkv.sim.variants.disk_run import DiskRun
from zkv.sim.variants.standby_run import StandbyRun
from zkv.sim.variants.transaction_run import ClientRun

LIMITS_BYTES: Final = (15_000, 40_000)
LIMITED_SHARE: Final = 0.15
"""The fraction of runs without disks that have a memory limit. Their workers need not handle all entries."""


class GroupRun(ClientRun[GroupWorkload]):
    """A run with consumer groups."""

    workload_class = GroupWorkload
    limits_bytes, limited_share = LIMITS_BYTES, LIMITED_SHARE

    def run(self, fault_phase_ms: float | None = None) -> SimCluster:
        with small_groups(self.sim.seed):
            return super().run(fault_phase_ms)


class DiskGroupRun(GroupRun, DiskRun):
    """A run with consumer groups and full stops."""

    expires = False
    restore_share = 0.0


class StandbyGroupRun(GroupRun, StandbyRun):
    """A run with consumer groups and several managers."""


def choose_run(seed: int) -> GroupRun:
    """Return the run of a seed. A fifth of the seeds have disks, and a tenth have standby managers."""
    classes = (GroupRun, DiskGroupRun, StandbyGroupRun)
    return random.Random(f"{seed} variant").choices(classes, (7, 2, 1))[0](seed)
