"""Finds the manager that leads, for a node, a client or a tool (pure).

A process talks to one manager. If it needs that one and has not heard it lately, it asks all that it knows whether they
lead, and turns to the one that does. Their answers name further managers, so one address is enough to begin with.

Nothing depends on being right: a manager that only believes to lead can change nothing (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Leader, LeaderPull, encode, read

SILENT_MS: Final = 600.0
"""Longer than a cluster at rest goes without a beacon."""
POLL_MS: Final = 80.0
PREFERENCE_MS: Final = 150.0
"""How long a process without a cluster waits for those that stand earlier in its list."""
MAX_MANAGERS: Final = 9


class LeaderDiscovery:
    """The managers that one process knows, by their endpoints."""

    def __init__(self, given: Sequence[str]) -> None:
        self._given = given
        self.known = list(given)
        self.current = given[0]
        self.no_leader_reason = ""
        """Why nobody leads, if a standby has answered since a leader was heard."""
        self._own_header = wire.encode_header(wire.LEADER_PULL, 0, 0, 0, 0)
        """The last header of this process, which says who it is."""
        self._heard_ms = self._polled_ms = self._replied_ms = self._search_start_ms = -inf
        self._named: dict[bool, Sequence[str]] = {True: (), False: ()}
        """The managers of our cluster, and of another: that may be ours, which has lost its state."""
        self._deferred = "", b"", -inf
        """The word of a leader that came before that of the first in the list, and when."""
        self._clusters: dict[str, tuple[int, float]] = {}
        """Of those that were given: whose they are, and when they said so."""

    def is_searching(self, now_ms: float) -> bool:
        """Whether another manager may lead."""
        return len(self.known) > 1 and now_ms - self._heard_ms >= SILENT_MS

    def requests(self, now_ms: float, sent: bytes | None = None) -> list[tuple[str, bytes]]:
        """(endpoint, frame) to send now. `sent`: what the process has just sent to its manager."""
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
        """Note a frame of a manager, which may change `current`. Returns whether it is for the process's core."""
        try:
            header = wire.decode_header(frame)
            reply = read(Leader, frame) if header.kind == wire.LEADER else None
        except wire.UNPARSABLE:
            return endpoint == self.current
        # The leader of another cluster is better than none: the core has to learn that its own may be gone.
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
                self.no_leader_reason = reply.store_error or "it stands by, and no leader answers"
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
        """If a list names several clusters by mistake its order decides, and not who is quicker."""
        for endpoint in self._given:
            reported_cluster, received_ms = self._clusters.get(endpoint, (0, -inf))
            if now_ms - received_ms < SILENT_MS:
                return reported_cluster == cluster
            if now_ms - self._search_start_ms < PREFERENCE_MS:
                return False
        return True
