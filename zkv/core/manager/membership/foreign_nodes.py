"""Handles nodes whose map is not this manager's (pure).

A manager that lost its state meets nodes with the data of a cluster that it does not know. If it has no cluster itself,
that may be its own: the nodes *claim* it. The manager asks them for their map, and forms no new cluster. A manager with
a cluster refuses such nodes, which then wait for their own manager; it logs each once, and names them while they wait.
"""

from __future__ import annotations

from typing import Any, Final

from zkv.core.manager.effects import Send
from zkv.core.manager.event_log import EventLog
from zkv.core.protocol.messages import Join, MapPull, encode
from zkv.core.protocol.wire import Header
from zkv.core.settings import ClusterSettings

MAP_REQUEST_MS: Final = 100.0
"""Interval at which nodes are asked for a map that is newer than ours."""
CLAIM_MS: Final = 5000.0
"""No cluster is formed for this long after the start and after each claim, so that members of a lost one are heard.
They look for a manager after a second's silence, and may be busy or asleep. (`--founding` ends the wait.)"""
CLAIMS_LIMIT: Final = 16
TRACKED_LIMIT: Final = 1024
ADOPTION_TIMEOUT_MS: Final = 1000.0
"""How long a member whose map has changes unknown to us may take to adopt our map."""
WAITING_TIMEOUT_MS: Final = 5000.0
"""A waiting node speaks at least this often."""
SHOWN_CHARS: Final = 100
"""Characters of a foreign node's name and endpoint that are logged."""


class ForeignNodes:
    """What foreign nodes have said and were asked."""

    def __init__(self, boot: int, log: EventLog, *, form_after_ms: float) -> None:
        """`quiet_until_ms`: before this no cluster is formed."""
        self._boot = boot
        self._log = log
        self.form_after_ms = form_after_ms
        self.claims: dict[int, ClusterSettings] = {}
        """Clusters that nodes claimed while we had none, with their settings."""
        self._logged: dict[int, None] = {}
        self._waiting: dict[int, tuple[float, dict[str, Any]]] = {}
        """Node of another cluster -> (when it spoke last, what STATUS says of it); the latest last."""
        self._diverged_ms: dict[int, float] = {}
        """Member with a map unknown to us -> when it was first heard."""
        self._requested_ms = float("-inf")
        self._requests: list[Send] = []

    def claim(self, cluster: int, joining: Join, now_ms: float) -> bool:
        """Note that a node with the data of `cluster` wants to join. Returns whether that may be our lost cluster. If
        there are claims to two clusters, an operator has to choose, by ending the nodes of one."""
        self.form_after_ms = now_ms + CLAIM_MS
        if len(self.claims) < CLAIMS_LIMIT:
            self.claims[cluster] = ClusterSettings.from_wire(joining.settings or {})
        return len(self.claims) == 1

    def describe_conflict(self) -> str | None:
        """Text for operators if they have to choose a cluster, else None."""
        if len(self.claims) < 2:
            return None
        names = ", ".join(f"{cluster:016x}" for cluster in sorted(self.claims))
        return (
            f"nodes with the data of {len(self.claims)} clusters speak to this manager, and it has no state: {names}. "
            "End those of all but one and start it again; or begin a new cluster beside them: zkv-manager --founding"
        )

    def request_map(self, route: bytes, header: Header, now_ms: float) -> None:
        """Ask the sender for its map, which we do not know."""
        if route and now_ms - self._requested_ms >= MAP_REQUEST_MS:
            self._requested_ms = now_ms
            self._requests.append(Send(route, encode(MapPull(), header.cluster, self._boot, header.sender, 0)))

    def take_requests(self) -> list[Send]:
        """Return the questions not sent yet."""
        requests, self._requests = self._requests, []
        return requests

    def may_still_adopt(self, boot: int, now_ms: float) -> bool:
        """Whether to wait for a member whose map has a change unknown to us. It adopts our map if it holds nothing that
        the change concerns."""
        if len(self._diverged_ms) >= TRACKED_LIMIT:
            self._diverged_ms.clear()
        return now_ms - self._diverged_ms.setdefault(boot, now_ms) < ADOPTION_TIMEOUT_MS

    def record_waiting(self, header: Header, joining: Join, now_ms: float) -> None:
        """Note that a node of another cluster waits here."""
        name, endpoint, cluster = joining.name[:SHOWN_CHARS], joining.endpoint[:SHOWN_CHARS], f"{header.cluster:016x}"
        self._waiting.pop(header.sender, None)
        about = {"name": name, "boot": f"{header.sender:016x}", "endpoint": endpoint, "cluster": cluster}
        self._waiting[header.sender] = now_ms, about
        if len(self._waiting) > TRACKED_LIMIT:
            del self._waiting[next(iter(self._waiting))]
        whose = f"cluster {cluster}, and waits here for the manager of that one"
        self.log_once(header.sender, f"{name} at {endpoint} holds data of {whose}")

    def waiting_nodes(self, now_ms: float) -> list[dict[str, Any]]:
        """The nodes of other clusters that wait here now, by name."""
        here = [about for heard_ms, about in self._waiting.values() if now_ms - heard_ms < WAITING_TIMEOUT_MS]
        return sorted(here, key=lambda about: (about["cluster"], about["name"], about["boot"]))

    def log_once(self, boot: int, text: str) -> None:
        """Log `text` about a node, once."""
        if boot not in self._logged:
            self._logged[boot] = None
            if len(self._logged) > TRACKED_LIMIT:
                del self._logged[next(iter(self._logged))]
            self._log.add("manager", text, boot=f"{boot:016x}")


__all__ = ["CLAIM_MS", "ForeignNodes"]
