"""Keep a flood of failing jobs from starving the good ones, although every replacement of a child costs an import."""

from __future__ import annotations

import math
import re
from typing import Final, NamedTuple

from zkv.client.recipes.queues.causes import error_of

FREE_REPLACEMENTS: Final = 5
"""Each child can be replaced this often in a row."""
TIME_SHARE: Final = 0.2
"""Further replacements may take this share of its time."""
KNOWN_ERRORS: Final = 256
VARYING_MESSAGES: Final = 4
"""After this many own errors from one place, and no other, the message evidently depends on the job."""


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
        self._is_own: dict[_Signature, bool] = {}

    def record(self, cause: bytes, cause_alone: bytes) -> bool:
        """Record how a job has failed after another, and how it has ended alone. Return whether that is the same."""
        if len(self._is_own) >= KNOWN_ERRORS:
            self._is_own.clear()
        signature = _signature_of(cause)
        self._is_own[signature] = bool(cause_alone) and signature == _signature_of(cause_alone)
        return self._is_own[signature]

    def __contains__(self, cause: bytes) -> bool:
        signature = _signature_of(cause)
        if signature in self._is_own:
            return self._is_own[signature]
        verdicts = [is_own for known, is_own in self._is_own.items() if known.place == signature.place]
        return len(verdicts) >= VARYING_MESSAGES and all(verdicts)


class _Signature(NamedTuple):
    place: tuple[str, ...]
    """The type of an error, and the lines in its traceback."""
    wording: str
    """Its message without numbers and quoted text. A database driver raises all errors at one place."""


def _signature_of(cause: bytes) -> _Signature:
    error = error_of(cause)
    assert error is not None
    lines = re.findall(r'File ".*", line \d+', error.traceback)
    return _Signature((error.type, *lines), re.sub(r"""'[^']*'|"[^"]*"|(?<!\S)\S*\d\S*""", "", error.message))
