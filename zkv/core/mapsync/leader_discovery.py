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

An address may also be that of a node, which replies with INTRODUCTION. That names the node's managers, and one of them
becomes the current one. The node's map is passed to a client's core only after the managers have been silent for
`PREFERENCE_MS`, so a running manager decides which cluster a new client joins (SAFETY 75). A client or a tool sends
HELLO instead of LEADER_PULL to an address that may be a node's, because only a HELLO asks for the map.

Safety does not depend on the result: a manager that wrongly believes that it leads cannot change anything (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from zkv import __version__
from zkv.core.endpoints import LOCAL_NODES, is_loopback, join_endpoint, split_endpoint
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ClientHello, Introduction, Leader, LeaderPull, encode, read
from zkv.errors import SettingError

SILENT_MS: Final = 600.0
"""Silence after which the search starts. It exceeds the beacon interval of a cluster in idle mode."""
POLL_MS: Final = 80.0
"""Interval at which all known managers are asked during a search."""
PREFERENCE_MS: Final = 150.0
"""How long a process without a cluster waits for the addresses that come earlier in its list, and any process for a
manager before it turns to the nodes.
"""
MAX_MANAGERS: Final = 9
"""Maximum number of managers that a LEADER reply lists."""
NO_MANAGER_NAMED: Final = "the address is that of a node that does not name its manager: add the manager's address"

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

    def __init__(self, configured: Sequence[str], *, is_member: bool = True) -> None:
        """Start with the first of the `configured` endpoints, which are in order of preference.

        `is_member` is false for a client or a tool.
        """
        self.current = configured[0]
        """The manager to which the process sends its frames. It is always in `known`."""
        self.known = list(configured)
        """The endpoints that a search asks: the current one, the configured ones, and those that replies list."""
        self.no_leader_reason = ""
        """Why there is no leader, if a standby has replied since a leader was last heard; otherwise ""."""

        self._configured = configured
        self._is_member = is_member
        self._nodes: dict[str, bool] = {}
        """The endpoints that are known to be those of nodes, and whether each may have a map to offer."""
        self._confirmed: set[str] = set()
        """The endpoints that are known to be those of managers."""
        self._introduced: Sequence[str] = ()
        """The managers that a node has named last."""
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

    @property
    def managers(self) -> list[str]:
        """The known endpoints, without those that are known to be of nodes. If none remains, the current one."""
        return [endpoint for endpoint in self.known if endpoint not in self._nodes] or [self.current]

    @property
    def map_sources(self) -> list[str]:
        """The endpoints from which a client may get its first map."""
        return [endpoint for endpoint in self.known if self._nodes.get(endpoint, True)] or [self.current]

    def add_nodes(self, endpoints: Sequence[str]) -> None:
        """Ask these nodes too if no manager replies."""
        self._nodes = dict.fromkeys(endpoints, True) | self._nodes
        self._update_known()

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
        if now_ms - self._leader_heard_ms < self._search_after_ms or now_ms - self._polled_ms < POLL_MS:
            return []
        previous_search_has_ended = self._leader_heard_ms >= self._search_start_ms
        if previous_search_has_ended:
            self._search_start_ms = now_ms
        if len(self.known) == 1:
            return []
        self._polled_ms = now_ms
        requests = [(endpoint, self._request_for(endpoint, now_ms)) for endpoint in self.known]
        duplicate = self.current, sent
        return [(endpoint, request) for endpoint, request in requests if request and (endpoint, request) != duplicate]

    def _request_for(self, endpoint: str, now_ms: float) -> bytes:
        """Return the frame with which a search asks `endpoint`, or b"" if it is not asked yet."""
        header = wire.decode_header(self._sent_header)
        if endpoint in self._nodes and not self._has_waited(now_ms):
            return b""
        if self._is_member or endpoint in self._confirmed:
            return encode(LeaderPull(), header.cluster, header.sender, 0, 0)
        if endpoint in self._nodes and header.map_version:
            return encode(ClientHello(__version__), header.cluster, header.sender, 0, header.map_version)
        return encode(ClientHello(__version__), _NO_CLUSTER, header.sender, 0, 0)

    def _has_waited(self, now_ms: float) -> bool:
        """Return whether a search is running, and has found no leader for `PREFERENCE_MS`."""
        return self._search_start_ms > self._leader_heard_ms and now_ms - self._search_start_ms >= PREFERENCE_MS

    def receive(self, endpoint: str, frame: bytes, now_ms: float) -> bool:
        """Handle a frame from a known endpoint, which may change `current`. Return whether to pass it on to the core.

        The core gets the frames of the current manager, except its LEADER replies, and the usable INTRODUCTIONs.
        """
        try:
            header = wire.decode_header(frame)
            reply = read(Leader, frame) if header.kind == wire.LEADER else None
            if header.kind == wire.INTRODUCTION:
                return self._on_introduction(endpoint, header.cluster, read(Introduction, frame), now_ms)
        except wire.UNPARSABLE:
            return endpoint == self.current
        if header.kind in (wire.LEADER, wire.WELCOME):
            self._nodes.pop(endpoint, None)
        elif endpoint in self._nodes:
            return False
        if endpoint not in self._confirmed and not self._is_member:
            self._confirmed.add(endpoint)
            if header.kind == wire.WELCOME:  # only a leader sends it
                reply = Leader(leads=True)
        own_cluster = wire.decode_header(self._sent_header).cluster
        is_own_cluster = own_cluster in (_NO_CLUSTER, header.cluster)

        if reply is not None:
            if endpoint in self._configured and header.cluster != _NO_CLUSTER:
                self._cluster_reports[endpoint] = _ClusterReport(header.cluster, now_ms)
            would_choose_cluster = own_cluster == _NO_CLUSTER and endpoint != self.current
            if would_choose_cluster and not self._is_preferred(header.cluster, now_ms):
                if reply.leads:
                    leader_frame = encode(reply, header.cluster, header.sender, header.target, 0)
                    self._deferred = _DeferredReply(endpoint, leader_frame, now_ms)
                return False
            self._accept_reply(endpoint, reply, now_ms, is_own_cluster=is_own_cluster)

        if endpoint != self.current:
            return False
        self._current_heard_ms = now_ms
        if reply is not None and not reply.leads:
            self._on_current_is_standby(now_ms)
        elif is_own_cluster:
            self._on_current_leads(now_ms)
        return header.kind != wire.LEADER

    def _on_introduction(self, endpoint: str, cluster: int, introduction: Introduction, now_ms: float) -> bool:
        """Add the managers that a node names, and return whether a client may use its map."""
        sent = wire.decode_header(self._sent_header)
        is_own_cluster = not sent.map_version or sent.cluster == cluster
        has_map = bool(introduction.settings)
        if is_own_cluster:
            self._introduced = managers_of(introduction, endpoint)
        if has_map and endpoint in self._configured:
            self._cluster_reports[endpoint] = _ClusterReport(cluster, now_ms)
        self._on_node(endpoint, has_map=has_map)
        if self._is_member or not is_own_cluster or not self._has_waited(now_ms):
            return False
        return bool(sent.map_version) or self._is_preferred(cluster, now_ms)

    def _on_node(self, endpoint: str, *, has_map: bool) -> None:
        """Record that an endpoint is that of a node. If it is the current one, switch to a possible manager."""
        self._nodes[endpoint] = has_map
        self._confirmed.discard(endpoint)
        if endpoint == self.current:
            others = [other for other in (*self._introduced, *self.known) if other not in self._nodes]
            self.current = others[0] if others else endpoint
            self.no_leader_reason = "" if others else NO_MANAGER_NAMED
            self._leader_heard_ms = -inf  # its other frames were taken for those of a leader
        self._update_known()

    def _update_known(self) -> None:
        listed = [*self._own_managers, *self._foreign_managers, *self._introduced, *self._nodes]
        self.known = list(dict.fromkeys([self.current, *self._configured, *listed]))  # without duplicates, in order

    def _accept_reply(self, endpoint: str, reply: Leader, now_ms: float, *, is_own_cluster: bool) -> None:
        """Switch to the sender of a LEADER reply if the search is for it, and add the managers that it lists."""
        is_current_silent = now_ms - self._current_heard_ms >= SILENT_MS
        # A standby that cannot reach its state store is better than a silent manager, because it gives a reason.
        explains_outage = bool(reply.store_error) and is_current_silent
        if self.is_searching(now_ms) and (reply.leads or explains_outage):
            self.current = endpoint
        listed = reply.managers[:MAX_MANAGERS]
        if listed:
            self._confirmed.update(listed)
            if is_own_cluster:
                self._own_managers = listed
            else:
                self._foreign_managers = listed
        self._update_known()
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

        The first configured address that has replied recently determines the cluster. One that has not replied
        is skipped only when the search has lasted for `PREFERENCE_MS`. If none has replied, any cluster is accepted.
        """
        for endpoint in self._configured:
            report = self._cluster_reports.get(endpoint)
            if report is not None and now_ms - report.received_ms < SILENT_MS:
                return report.cluster == cluster
            if now_ms - self._search_start_ms < PREFERENCE_MS:
                return False
        return True


def managers_of(introduction: Introduction, node: str) -> list[str]:
    """Return the endpoints of a node's managers, for a process that reaches the node at the endpoint `node`.

    A manager that shares the node's addresses is reached at the same host as the node, also through published ports.
    """
    found = []
    for manager in introduction.managers[:MAX_MANAGERS]:
        is_beside_node = is_loopback(manager) or LOCAL_NODES in introduction.settings
        try:
            _, port = split_endpoint(manager)
            found.append(join_endpoint(split_endpoint(node)[0], port) if is_beside_node else manager)
        except SettingError:
            found.append(manager)  # `connect` rejects an invalid endpoint
    return found
