"""Probe a node's disconnected peers, to distinguish a closed port from a wrong secret."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Final

from zkv.core.protocol.addresses import MANAGER
from zkv.runtime.transport.diagnose import Diagnosis, start_probe
from zkv.runtime.transport.links import Links

CHECK_MS: Final = 500.0
ROTATION_CHECK_MS: Final = 25.0
"""The interval during secret rotation, when a peer that switches must be reconnected well before its leases expire."""
PROBE_TIMEOUT_MS: Final = 5000.0
"""Upper bound on the duration of a probe."""


class LinkMonitor:
    """Probes the peers of links that have no connection. Without a secret, only the manager is probed."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self.due_ms = float("-inf")
        """When `poll` must be called next."""
        self.is_urgent = True
        """Whether a probe is running or the secret is being rotated. Otherwise an idle node may call `poll` late."""
        self._next_probe_ms: dict[int, float] = {}
        """The earliest time of the next probe, by address."""
        self._results: deque[tuple[int, Diagnosis]] = deque()

    def poll(self, now_ms: float) -> Iterator[tuple[int, Diagnosis]]:
        """Yield (address, diagnosis) for each probe that has finished, and start the probes that are due."""
        keyring = self._links.keyring
        self._links.refresh_addresses()
        while self._results:
            address, diagnosis = self._results.popleft()
            pause_ms = CHECK_MS if diagnosis.why else ROTATION_CHECK_MS
            self._next_probe_ms[address] = now_ms + pause_ms
            yield address, diagnosis
        self._next_probe_ms = {
            address: until_ms for address, until_ms in self._next_probe_ms.items() if until_ms > now_ms
        }
        for address, endpoint in self._links.unconnected():
            needs_probes = keyring is not None or address == MANAGER
            if needs_probes and address not in self._next_probe_ms:
                self._next_probe_ms[address] = now_ms + PROBE_TIMEOUT_MS
                start_probe(endpoint, keyring, partial(self._on_result, address))
        is_rotating = keyring is not None and len(keyring.secrets) > 1
        self.is_urgent = is_rotating or max(self._next_probe_ms.values(), default=0) > now_ms + CHECK_MS
        self.due_ms = now_ms + (ROTATION_CHECK_MS if self.is_urgent else CHECK_MS)

    def _on_result(self, address: int, diagnosis: Diagnosis) -> None:
        self._results.append((address, diagnosis))
