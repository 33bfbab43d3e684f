"""Keep a flood of failing jobs from starving the good ones, although every replacement of a child costs an import."""

from __future__ import annotations

import math
from typing import Final

FREE_REPLACEMENTS: Final = 5
"""Each child can be replaced this often in a row."""
TIME_SHARE: Final = 0.2
"""Further replacements may take this share of its time."""


class ReplacementBudget:
    """A token bucket for the time that children spend on being replaced after failures."""

    def __init__(self) -> None:
        self.next_s = -math.inf
        """When the next replacement may begin."""

    def spend(self, duration_s: float, children: int, now_s: float) -> None:
        """Record that one of `children` has just been replaced."""
        interval_s = duration_s / TIME_SHARE
        next_s = max(self.next_s, now_s - (FREE_REPLACEMENTS - 1) * interval_s) + interval_s / children
        self.next_s = min(next_s, now_s + interval_s - duration_s)  # unavoidable replacements leave no lasting debt
