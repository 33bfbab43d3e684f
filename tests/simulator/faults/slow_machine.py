"""Starve all processes, as a machine does whose processors are kept busy by other programs.

Each process then runs only in short time slices, with random gaps between them. None dies, and no frame is lost.
"""

from __future__ import annotations

import random
from collections.abc import Hashable
from typing import Final

from tests.simulator.network import VirtualClock

SLICE_MS: Final = 3.0
GAP_RANGE: Final = (0.1, 1.9)
"""The shortest and the longest gap between two slices of a process, as multiples of the mean."""


class SlowMachine:
    """The machine on which all processes of a cluster run."""

    def __init__(self, clock: VirtualClock, seed: int) -> None:
        self._clock = clock
        self._rng = random.Random(f"{seed} slow machine")
        self.gap_ms = 0.0
        """The mean time between two slices of a process, or 0 while the machine is not busy."""
        self._slices_ms: dict[Hashable, float] = {}
        """Process -> the start of its current or next slice."""

    def wait_ms(self, process: Hashable) -> float:
        """Return how long a process that is ready must still wait for its slice. The machine must be busy."""
        now_ms = self._clock.now_ms
        start_ms = max(self._slices_ms.get(process, 0.0), now_ms - GAP_RANGE[1] * self.gap_ms)
        while start_ms + SLICE_MS < now_ms:
            start_ms += self._rng.uniform(*GAP_RANGE) * self.gap_ms
        self._slices_ms[process] = start_ms
        return max(0.0, start_ms - now_ms)
