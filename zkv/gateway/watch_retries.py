"""Space out the replies to the EXECs that have failed because of the same watched key.

Redis clients retry such an EXEC at once. If N of them learned of their failure together, they would all read the same
version again, and each commit would cost N attempts. Only the reply waits: the EXEC has ended, and holds nothing.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from zkv.client.results import StoredKey

INTERVAL_S: Final = 0.008
"""The time between two replies for one key. It leaves a nearby client enough time for a whole attempt."""
BURST: Final = 4
"""How many replies may be sent together, so that an occasional conflict is reported at once."""
LATEST_REPLY_S: Final = 2.0
"""No reply is delayed beyond this time after its EXEC began, because clients time out after a few seconds."""
MAX_KEYS: Final = 1024


class WatchRetries:
    """A leaky bucket for each of the keys that have most recently failed an EXEC."""

    def __init__(self) -> None:
        self._empty_s: OrderedDict[StoredKey, float] = OrderedDict()
        """Key -> the time at which its bucket is empty."""

    def delay_s(self, key: StoredKey, began_s: float, now_s: float) -> float:
        """Record the failure of an EXEC that began at `began_s`, and return how long its reply must wait."""
        empty_s = max(self._empty_s.pop(key, now_s), now_s)
        self._empty_s[key] = min(empty_s + INTERVAL_S, now_s + LATEST_REPLY_S)
        if len(self._empty_s) > MAX_KEYS:
            self._empty_s.popitem(last=False)
        reply_s = min(empty_s - (BURST - 1) * INTERVAL_S, began_s + LATEST_REPLY_S)
        return max(0.0, reply_s - now_s)
