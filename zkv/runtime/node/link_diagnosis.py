"""Finds out for a node why its links have no connection: nobody is there, or the secrets differ."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Final

from zkv.core.protocol.addresses import MANAGER
from zkv.runtime.transport.diagnose import Finding, knock
from zkv.runtime.transport.links import Links

LOOK_MS: Final = 500.0
EXCHANGING_MS: Final = 25.0
"""Instead, while there are two secrets: a peer that switches has to be reached again long before leases run out."""
KNOCKING_MS: Final = 5000.0
"""No knock takes longer."""


class Lookout:
    """Knocks where links have no connection. Without a secret only the manager is worth it."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self.due_ms = float("-inf")
        """When `findings` has to be called next."""
        self._quiet_ms: dict[int, float] = {}
        """Address -> until when it is left alone."""
        self._found: deque[tuple[int, Finding]] = deque()

    def findings(self, now_ms: float) -> Iterator[tuple[int, Finding]]:
        """Yield (address, what was found) for the knocks that have ended, and begin new ones."""
        keyring = self._links.keyring
        self._links.follow_names()
        while self._found:
            address, finding = self._found.popleft()
            self._quiet_ms[address] = now_ms + (LOOK_MS if finding.why else EXCHANGING_MS)
            yield address, finding
        self._quiet_ms = {address: until_ms for address, until_ms in self._quiet_ms.items() if until_ms > now_ms}
        for address, endpoint in self._links.unconnected():
            if address not in self._quiet_ms and (keyring is not None or address == MANAGER):
                self._quiet_ms[address] = now_ms + KNOCKING_MS
                knock(endpoint, keyring, partial(self._tell, address))
        is_urgent = max(self._quiet_ms.values(), default=0) > now_ms + LOOK_MS or (keyring and len(keyring.secrets) > 1)
        self.due_ms = now_ms + (EXCHANGING_MS if is_urgent else LOOK_MS)

    def _tell(self, address: int, finding: Finding) -> None:
        self._found.append((address, finding))
