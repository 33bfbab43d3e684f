"""Track nodes whose shard map is unknown to this manager.

A manager that has lost its state is contacted by nodes that hold the data of a cluster that it does not know. If the
manager has no cluster, that may be its own: the nodes *claim* it, and the manager requests their map instead of forming
a new cluster. A manager that has a cluster refuses such nodes, which then wait for their own manager. It logs each of
them once, and lists them in its status while they wait.
"""

from __future__ import annotations

from typing import Any, Final

from zkv.core import cluster_version
from zkv.core.manager.effects import Send
from zkv.core.manager.event_log import EventLog
from zkv.core.protocol.messages import Join, MapPull, encode
from zkv.core.protocol.wire import Header
from zkv.core.settings import ClusterSettings

MAP_REQUEST_MS: Final = 100.0
"""Minimum interval between requests for a newer map."""
CLAIM_MS: Final = 5000.0
"""No cluster is formed for this long after startup or after a claim, so that the members of a lost cluster can be
heard. They look for a manager after a second of silence, and may be busy or idle. `--founding` skips the wait.
"""
CLAIMS_LIMIT: Final = 16
"""Maximum number of claimed clusters that are recorded; further ones are ignored."""
TRACKED_LIMIT: Final = 1024
"""Maximum number of nodes in each table of `ForeignNodes`."""
WAITING_TIMEOUT_MS: Final = 5000.0
"""A waiting node sends a frame at least this often."""
SHOWN_CHARS: Final = 100
"""Number of characters of a foreign node's name and endpoint that are logged."""


class ForeignNodes:
    """The claims of foreign nodes, and the map requests to send to them."""

    def __init__(self, boot: int, log: EventLog, *, form_after_ms: float) -> None:
        """Create the tracker. No cluster may be formed before `form_after_ms`."""
        self._boot = boot
        self._log = log
        self.form_after_ms = form_after_ms
        self.claims: dict[int, ClusterSettings] = {}
        """The clusters that nodes claimed while the manager had none, with their settings."""
        self.versions: dict[int, int] = {}
        """For each of these clusters, the highest cluster version that its nodes remember."""
        self._logged: dict[int, None] = {}
        self._waiting: dict[int, tuple[float, dict[str, Any]]] = {}
        """By node of another cluster, when it was last heard and its entry in STATUS; least recently heard first."""
        self._nodes: set[int] = set()
        """The processes that have shown an unknown map in a frame that no client sends."""
        self._requested_ms = float("-inf")
        self._requests: list[Send] = []

    def claim(self, cluster: int, joining: Join, now_ms: float) -> bool:
        """Record that a node with the data of `cluster` wants to join, and return whether the manager may adopt that
        cluster.

        If two clusters are claimed, an operator must choose by stopping the nodes of one.
        """
        self.form_after_ms = now_ms + CLAIM_MS
        if len(self.claims) < CLAIMS_LIMIT:
            self.claims[cluster] = cluster_version.chosen_settings(joining.settings or {})
            remembered = cluster_version.in_settings(joining.settings or {})
            self.versions[cluster] = max(remembered, self.versions.get(cluster, remembered))
        return len(self.claims) == 1

    def describe_conflict(self) -> str | None:
        """Return a message for operators if they must choose between clusters, and None otherwise."""
        if len(self.claims) < 2:
            return None
        names = ", ".join(f"{cluster:016x}" for cluster in sorted(self.claims))
        return (
            f"this manager has no state, and nodes of {len(self.claims)} clusters are contacting it: {names}. Stop the "
            "nodes of all but one cluster and restart the manager, or create a new cluster with zkv manager --founding"
        )

    def record_node(self, boot: int) -> None:
        """Record that a process with an unknown map is a node. Each of its heartbeats records that again."""
        if len(self._nodes) >= TRACKED_LIMIT:
            self._nodes.clear()
        self._nodes.add(boot)

    def is_node(self, boot: int) -> bool:
        """Return whether a process with an unknown map is known to be a node, whose map may be adopted."""
        return boot in self._nodes

    def request_map(self, route: bytes, header: Header, now_ms: float) -> None:
        """Queue a request for the sender's map, at most once per `MAP_REQUEST_MS`."""
        if route and now_ms - self._requested_ms >= MAP_REQUEST_MS:
            self._requested_ms = now_ms
            self._requests.append(Send(route, encode(MapPull(), header.cluster, self._boot, header.sender, 0)))

    def take_requests(self) -> list[Send]:
        """Return the map requests queued since the last call."""
        requests = self._requests
        self._requests = []
        return requests

    def record_waiting(self, header: Header, joining: Join, now_ms: float) -> None:
        """Record that a node of another cluster is waiting at this manager."""
        name = joining.name[:SHOWN_CHARS]
        endpoint = joining.endpoint[:SHOWN_CHARS]
        cluster = f"{header.cluster:016x}"
        self._waiting.pop(header.sender, None)
        about = {"name": name, "boot": f"{header.sender:016x}", "endpoint": endpoint, "cluster": cluster}
        self._waiting[header.sender] = now_ms, about
        if len(self._waiting) > TRACKED_LIMIT:
            del self._waiting[next(iter(self._waiting))]
        whose = f"cluster {cluster} and is waiting for the manager of that cluster"
        self._log_once(header.sender, f"{name} at {endpoint} holds data of {whose}")

    def waiting_nodes(self, now_ms: float) -> list[dict[str, Any]]:
        """Return the nodes of other clusters that are currently waiting, sorted by cluster and name."""
        here = [about for heard_ms, about in self._waiting.values() if now_ms - heard_ms < WAITING_TIMEOUT_MS]
        return sorted(here, key=lambda about: (about["cluster"], about["name"], about["boot"]))

    def _log_once(self, boot: int, text: str) -> None:
        """Log `text` about a node, unless something has been logged about it already."""
        if boot not in self._logged:
            self._logged[boot] = None
            if len(self._logged) > TRACKED_LIMIT:
                del self._logged[next(iter(self._logged))]
            self._log.add("manager", text, boot=f"{boot:016x}")


__all__ = ["CLAIM_MS", "ForeignNodes"]
