"""Space out the retries of the EXECs that have failed because of the same watched key.

Redis clients retry such an EXEC at once. If N of them did so together, they would all read the same version again, and
each commit would cost N attempts. A retry begins with a WATCH, which may come on any connection of the client's pool.
Each failure therefore makes one later WATCH of its key pass a leaky bucket, before that WATCH reads the key's version.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from zkv.client.results import StoredKey

INTERVAL_S: Final = 0.008
"""The time between two retries on one key. It leaves a nearby client enough time for a whole attempt."""
BURST: Final = 4
"""How many retries may begin together, so that an occasional conflict causes no delay."""
MAX_DELAY_S: Final = 2.0
"""The delay counts towards the time of its command, so this must be less than `limits.DEADLINE_S`."""
MAX_KEYS: Final = 1024


@dataclass(slots=True)
class _Bucket:
    failures: int = 0
    """The failed EXECs for which no WATCH has arrived yet."""
    empty_s: float = -inf
    """The time at which the bucket is empty."""

    def delay_s(self, now_s: float) -> float:
        if not self.failures:
            return 0.0
        self.failures -= 1
        backlog_s = max(0.0, self.empty_s - now_s)
        self.empty_s = now_s + min(backlog_s + INTERVAL_S, MAX_DELAY_S)
        return max(0.0, backlog_s - (BURST - 1) * INTERVAL_S)


class WatchRetries:
    """A leaky bucket for each of the keys that have most recently failed an EXEC."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[StoredKey, _Bucket] = OrderedDict()

    def record_failure(self, key: StoredKey) -> None:
        """Record that an EXEC has failed because this watched key has changed."""
        self._buckets.setdefault(key, _Bucket()).failures += 1
        self._buckets.move_to_end(key)
        if len(self._buckets) > MAX_KEYS:
            self._buckets.popitem(last=False)

    def delay_s(self, keys: Iterable[StoredKey], now_s: float) -> float:
        """Record a WATCH of these keys, and return how long it must wait."""
        return max((self._buckets[key].delay_s(now_s) for key in keys if key in self._buckets), default=0.0)
