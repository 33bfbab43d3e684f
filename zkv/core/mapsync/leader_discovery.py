"""Find the leading manager for a node, a client or a tool.

A process talks to one manager. If it needs that manager and has not heard from it recently, it asks all known managers
whether they lead, and switches to the one that does. The replies list further managers, so one initial address is
enough.

Safety does not depend on the result: a manager that wrongly believes that it leads cannot change anything (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Leader, LeaderPull, encode, read

SILENT_MS: Final = 600.0
"""Silence after which the search starts. It exceeds the beacon interval of a cluster in idle mode."""
POLL_MS: Final = 80.0
"""Interval at which all known managers are asked during a search."""
PREFERENCE_MS: Final = 150.0
"""How long a process without a cluster waits for the managers that come earlier in its list."""
MAX_MANAGERS: Final = 9


class LeaderDiscovery:
    """The manager endpoints that a process knows, and the one that it currently uses."""

    def __init__(self, given: Sequence[str]) -> None:
        """`given` lists the configured manager endpoints, in order of preference."""
        self._given = given
        self.known = list(given)
        self.current = given[0]
        self.no_leader_reason = ""
        """Why there is no leader, if a standby has replied since a leader was last heard; otherwise ""."""
        self._own_header = wire.encode_header(wire.LEADER_PULL, 0, 0, 0, 0)
        """The last header that this process sent, from which its cluster and sender ids are taken."""
        self._heard_ms = self._polled_ms = self._replied_ms = self._search_start_ms = -inf
        self._named: dict[bool, Sequence[str]] = {True: (), False: ()}
        """Reported managers of our cluster (True) and of another (False), which may be ours after a state loss."""
        self._deferred = "", b"", -inf
        """(endpoint, frame, time) of a leader's reply that arrived before that of a preferred manager."""
        self._clusters: dict[str, tuple[int, float]] = {}
        """For each configured manager, the cluster that it reported and when."""

    def is_searching(self, now_ms: float) -> bool:
        """Return whether the current manager has been silent for so long that another one may be the leader."""
        return len(self.known) > 1 and now_ms - self._heard_ms >= SILENT_MS

    def requests(self, now_ms: float, sent: bytes | None = None) -> list[tuple[str, bytes]]:
        """Return the (endpoint, frame) pairs to send now. `sent` is a frame just sent to the current manager."""
        if sent is not None:
            self._own_header = sent[: wire.HEADER.size]
        if not self.is_searching(now_ms) or now_ms - self._polled_ms < POLL_MS:
            return []
        if self._heard_ms >= self._search_start_ms:
            self._search_start_ms = now_ms
        self._polled_ms = now_ms
        own = wire.decode_header(self._own_header)
        request = encode(LeaderPull(), own.cluster, own.sender, 0, 0)
        return [(endpoint, request) for endpoint in self.known]

    def receive(self, endpoint: str, frame: bytes, now_ms: float) -> bool:
        """Handle a frame from a manager, which may change `current`. Return whether to pass it on to the core."""
        try:
            header = wire.decode_header(frame)
            reply = read(Leader, frame) if header.kind == wire.LEADER else None
        except wire.UNPARSABLE:
            return endpoint == self.current
        # Prefer the leader of another cluster to no leader: the core must learn that its own cluster may be gone.
        own = wire.decode_header(self._own_header).cluster
        is_ours = own in (0, header.cluster)
        if reply is not None:
            if endpoint in self._given and header.cluster:
                self._clusters[endpoint] = header.cluster, now_ms
            if not own and endpoint != self.current and not self._is_preferred(header.cluster, now_ms):
                self._deferred = (endpoint, frame, now_ms) if reply.leads else self._deferred
                return False
            is_fallback = bool(reply.store_error) and now_ms - self._replied_ms >= SILENT_MS
            if self.is_searching(now_ms) and (reply.leads or is_fallback):
                self.current = endpoint
            self._named[is_ours] = reply.managers[:MAX_MANAGERS] or self._named[is_ours]
            self.known = list(dict.fromkeys([self.current, *self._given, *self._named[True], *self._named[False]]))
            if not reply.leads:
                self.no_leader_reason = reply.store_error or "it is a standby, and no leader responds"
        if endpoint != self.current:
            return False
        self._replied_ms = now_ms
        if reply is not None and not reply.leads:
            self._heard_ms = min(self._heard_ms, now_ms - 2 * SILENT_MS)
            (leader, deferred_frame, received_ms), self._deferred = self._deferred, ("", b"", -inf)
            if now_ms - received_ms < PREFERENCE_MS:
                self.receive(leader, deferred_frame, now_ms)
        elif is_ours:
            self._heard_ms, self.no_leader_reason, self._deferred = now_ms, "", ("", b"", -inf)
        return reply is None

    def _is_preferred(self, cluster: int, now_ms: float) -> bool:
        """Return whether to accept a manager of `cluster` now.

        If the configured list spans several clusters by mistake, its order decides, not the fastest reply.
        """
        for endpoint in self._given:
            reported_cluster, received_ms = self._clusters.get(endpoint, (0, -inf))
            if now_ms - received_ms < SILENT_MS:
                return reported_cluster == cluster
            if now_ms - self._search_start_ms < PREFERENCE_MS:
                return False
        return True
