"""No frame may end a core, however malformed: `mutants.py` says how that is tried out."""

from __future__ import annotations

import time

import pytest

from tests.fuzz.mutants import FuzzedCluster, run_workload
from zkv.core.manager.state.pages import StatePages

LONG_S = 120.0


def shake(seed: int, often: float, state: StatePages | None = None) -> FuzzedCluster:
    town = FuzzedCluster(seed, often, state)
    run_workload(town)
    assert not town.exceptions, "\n".join(town.exceptions.values())
    return town


def test_no_frame_ends_a_core() -> None:
    tried = shake(1, 0.3).tried
    assert min(tried[kind] for kind in ("NodeProcess", "ManagerProcess", "ClientProcess")) > 50


@pytest.mark.slow
def test_no_frame_ends_a_core_for_long() -> None:
    ends_s, seed = time.monotonic() + LONG_S, 1000
    while time.monotonic() < ends_s:
        shake(seed, 1.0, StatePages({}))
        seed += 1
