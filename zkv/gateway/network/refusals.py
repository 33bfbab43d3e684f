"""Log the connections that a gateway refuses, at a bounded rate."""

from __future__ import annotations

import logging
from collections import Counter
from math import inf
from typing import Final

from zkv.gateway import limits
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")
_SHOWN_REASONS: Final = 5


class RefusalLog:
    """Logs the first refusal at once, and then one line for all those of each `REFUSAL_LOG_S`."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._last_addresses: dict[str, str] = {}
        self._logged_s = -inf

    def add(self, address: str, reason: str) -> None:
        """Record a refusal. The reason must not quote the client, so that there are few different ones."""
        self._counts[reason] += 1
        self._last_addresses[reason] = address
        self.flush()

    def flush(self) -> None:
        """Log the refusals since the last line, if another line is due."""
        if self._counts and now_s() - self._logged_s >= limits.REFUSAL_LOG_S:
            total = self._counts.total()
            commonest = self._counts.most_common(_SHOWN_REASONS)
            reasons = (f"{reason} ({count:,}, last from {self._last_addresses[reason]})" for reason, count in commonest)
            plural = "s" if total > 1 else ""
            _LOG.warning("refused %d connection%s: %s", total, plural, "; ".join(reasons))
            self._counts.clear()
            self._logged_s = now_s()
