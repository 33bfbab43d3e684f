"""Keep a flood of failing jobs from starving the good ones, although every replacement of a child costs an import."""

from __future__ import annotations

import math
import re
from collections import deque
from typing import Final

from zkv.client.recipes.queues.causes import error_of

FREE_REPLACEMENTS: Final = 5
"""Each child can be replaced this often in a row."""
TIME_SHARE: Final = 0.2
"""Further replacements may take this share of its time."""
KNOWN_ERRORS: Final = 256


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


class OwnErrors:
    """The errors that jobs have repeated alone in a child without failures, and that therefore need no other cause."""

    def __init__(self) -> None:
        self._signatures: deque[tuple[str, ...]] = deque(maxlen=KNOWN_ERRORS)

    def add(self, cause: bytes) -> None:
        """Record the cause of such a failure."""
        if cause not in self:
            self._signatures.append(signature_of(cause))

    def __contains__(self, cause: bytes) -> bool:
        return signature_of(cause) in self._signatures


def signature_of(cause: bytes) -> tuple[str, ...]:
    """Return the type of an error and the places in its traceback. Its message usually differs from job to job."""
    error = error_of(cause)
    return () if error is None else (error.type, *re.findall(r'File ".*", line \d+', error.traceback))
