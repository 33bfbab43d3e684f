"""No frame may end a core, however malformed: `mutants.py` says how that is tried out."""

from __future__ import annotations

import time

import pytest

from tests.fuzz.mutants import Shaken, live_through
from zkv.core.manager.state.pages import Book

LONG_S = 120.0


def shake(seed: int, often: float, state: Book | None = None) -> Shaken:
    town = Shaken(seed, often, state)
    live_through(town)
    assert not town.broken, "\n".join(town.broken.values())
    return town


def test_no_frame_ends_a_core() -> None:
    tried = shake(1, 0.3).tried
    assert min(tried[kind] for kind in ("NodeProcess", "ManagerProcess", "ClientProcess")) > 50


@pytest.mark.slow
def test_no_frame_ends_a_core_for_long() -> None:
    ends_s, seed = time.monotonic() + LONG_S, 1000
    while time.monotonic() < ends_s:
        shake(seed, 1.0, Book({}))
        seed += 1
