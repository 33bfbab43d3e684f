"""Find the leading manager for a node, a client or a tool.

A process talks to one manager at a time, the *current* one. If it needs that manager and has not heard from it for
`SILENT_MS`, it *searches*: it sends LEADER_PULL to all known managers, and switches to the one that replies that it
leads. The replies list further managers, so one configured address is enough. Three rules cover the unusual cases:

- The leader of another cluster is better than no leader, because the core must learn that its own cluster may be gone.
  The process switches to such a leader, but continues to search for a leader of its own cluster.
- If the current manager does not reply at all, the process also switches to a standby that cannot reach its state
  store, so that it can report that reason.
- A process that has no cluster yet may be configured with the managers of several clusters by mistake. The order of
  the configured list then decides which cluster it joins, and not the fastest reply.

Safety does not depend on the result: a manager that wrongly believes that it leads cannot change anything (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Leader, LeaderPull, encode, read

SILENT_MS: Final = 600.0
"""Silence after which the search starts. It exceeds the beacon interval of a cluster in idle mode."""
POLL_MS: Final = 80.0
"""Interval at which all known managers are asked during a search."""
PREFERENCE_MS: Final = 150.0
"""How long a process without a cluster waits for the managers that come earlier in its list."""
MAX_MANAGERS: Final = 9
"""Maximum number of managers that a LEADER reply lists."""

_NO_CLUSTER: Final = 0
"""The cluster id in the frames of a process that does not know its cluster yet."""


class _ClusterReport(NamedTuple):
    """The cluster id in the latest LEADER reply of a manager."""

    cluster: int
    received_ms: float


class _DeferredReply(NamedTuple):
    """A leader's reply that was set aside, because a manager earlier in the configured list may still reply."""

    endpoint: str
    frame: bytes
    received_ms: float


class LeaderDiscovery:
    """Keeps the manager endpoints that a process knows, and chooses the one that it uses."""

    def __init__(self, configured: Sequence[str]) -> None:
        """Start with the first of the `configured` manager endpoints, which are in order of preference."""
        self.current = configured[0]
        """The manager to which the process sends its frames. It is always in `known`."""
        self.known = list(configured)
        """The managers that a search asks: the current one, the configured ones, and those that replies have listed."""
        self.no_leader_reason = ""
        """Why there is no leader, if a standby has replied since a leader was last heard; otherwise ""."""

        self._configured = configured
        self._search_after_ms = SILENT_MS
        self._own_managers: Sequence[str] = ()
        """The latest list of managers from this process's cluster."""
        self._foreign_managers: Sequence[str] = ()
        """The latest list from another cluster. These may be the same managers after they have lost their state."""
        self._sent_header = wire.encode_header(wire.LEADER_PULL, _NO_CLUSTER, 0, 0, 0)
        """The last header that this process sent, from which its cluster and sender ids are taken."""

        self._leader_heard_ms = -inf
        """When the current manager last acted as the leader of this process's cluster."""
        self._current_heard_ms = -inf
        """When the current manager last sent anything, even as a standby or for another cluster."""
        self._search_start_ms = -inf
        self._polled_ms = -inf

        self._cluster_reports: dict[str, _ClusterReport] = {}
        """The cluster of each configured manager that has replied."""
        self._deferred: _DeferredReply | None = None

    def expect_beacons(self, interval_ms: float) -> None:
        """Do not take the time between two beacons for silence, even if the cluster has long timers."""
        self._search_after_ms = max(SILENT_MS, 3 * interval_ms)

    def is_searching(self, now_ms: float) -> bool:
        """Return whether the current manager has been silent for so long that another one may be the leader."""
        return len(self.known) > 1 and now_ms - self._leader_heard_ms >= self._search_after_ms

    def requests(self, now_ms: float, sent: bytes | None = None) -> list[tuple[str, bytes]]:
        """Return the (endpoint, frame) pairs to send now. `sent` is a frame just sent to the current manager."""
        if sent is not None:
            self._sent_header = sent[: wire.HEADER.size]
        if not self.is_searching(now_ms) or now_ms - self._polled_ms < POLL_MS:
            return []
        previous_search_has_ended = self._leader_heard_ms >= self._search_start_ms
        if previous_search_has_ended:
            self._search_start_ms = now_ms
        self._polled_ms = now_ms
        header = wire.decode_header(self._sent_header)
        request = encode(LeaderPull(), header.cluster, header.sender, 0, 0)
        return [(endpoint, request) for endpoint in self.known]

    def receive(self, endpoint: str, frame: bytes, now_ms: float) -> bool:
        """Handle a frame from a manager, which may change `current`. Return whether to pass it on to the core.

        The core gets the frames of the current manager, except its LEADER replies.
        """
        try:
            header = wire.decode_header(frame)
            reply = read(Leader, frame) if header.kind == wire.LEADER else None
        except wire.UNPARSABLE:
            return endpoint == self.current
        own_cluster = wire.decode_header(self._sent_header).cluster
        is_own_cluster = own_cluster in (_NO_CLUSTER, header.cluster)

        if reply is not None:
            if endpoint in self._configured and header.cluster != _NO_CLUSTER:
                self._cluster_reports[endpoint] = _ClusterReport(header.cluster, now_ms)
            would_choose_cluster = own_cluster == _NO_CLUSTER and endpoint != self.current
            if would_choose_cluster and not self._is_preferred(header.cluster, now_ms):
                if reply.leads:
                    self._deferred = _DeferredReply(endpoint, frame, now_ms)
                return False
            self._accept_reply(endpoint, reply, now_ms, is_own_cluster=is_own_cluster)

        if endpoint != self.current:
            return False
        self._current_heard_ms = now_ms
        if reply is not None and not reply.leads:
            self._on_current_is_standby(now_ms)
        elif is_own_cluster:
            self._on_current_leads(now_ms)
        return reply is None

    def _accept_reply(self, endpoint: str, reply: Leader, now_ms: float, *, is_own_cluster: bool) -> None:
        """Switch to the sender of a LEADER reply if the search is for it, and add the managers that it lists."""
        is_current_silent = now_ms - self._current_heard_ms >= SILENT_MS
        # A standby that cannot reach its state store is better than a silent manager, because it gives a reason.
        explains_outage = bool(reply.store_error) and is_current_silent
        if self.is_searching(now_ms) and (reply.leads or explains_outage):
            self.current = endpoint
        listed = reply.managers[:MAX_MANAGERS]
        if listed:
            if is_own_cluster:
                self._own_managers = listed
            else:
                self._foreign_managers = listed
        endpoints = [self.current, *self._configured, *self._own_managers, *self._foreign_managers]
        self.known = list(dict.fromkeys(endpoints))  # without duplicates, in the same order
        if not reply.leads:
            self.no_leader_reason = reply.store_error or "it is a standby, and no leader responds"

    def _on_current_leads(self, now_ms: float) -> None:
        """End the search, or postpone the next one."""
        self._leader_heard_ms = now_ms
        self.no_leader_reason = ""
        self._deferred = None

    def _on_current_is_standby(self, now_ms: float) -> None:
        """Search at once instead of after a silence, and reconsider the reply that was waiting for this one."""
        self._leader_heard_ms = min(self._leader_heard_ms, now_ms - 2 * self._search_after_ms)
        deferred = self._deferred
        self._deferred = None
        if deferred is not None and now_ms - deferred.received_ms < PREFERENCE_MS:
            self.receive(deferred.endpoint, deferred.frame, now_ms)

    def _is_preferred(self, cluster: int, now_ms: float) -> bool:
        """Return whether a process that has no cluster yet may accept a manager of `cluster` now.

        The first configured manager that has replied recently determines the cluster. A manager that has not replied
        is skipped only when the search has lasted for `PREFERENCE_MS`. If none has replied, any cluster is accepted.
        """
        for endpoint in self._configured:
            report = self._cluster_reports.get(endpoint)
            if report is not None and now_ms - report.received_ms < SILENT_MS:
                return report.cluster == cluster
            if now_ms - self._search_start_ms < PREFERENCE_MS:
                return False
        return True
