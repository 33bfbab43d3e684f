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

ASK_MS: Final = 100.0
"""Interval at which nodes are asked for a map that is newer than ours."""
CLAIM_MS: Final = 5000.0
"""No cluster is formed for this long after the start and after each claim, so that members of a lost one are heard.
They look for a manager after a second's silence, and may be busy or asleep. (`--founding` ends the wait.)"""
CLAIMS_LIMIT: Final = 16
MENTIONED_LIMIT: Final = 1024
FOLLOWS_MS: Final = 1000.0
"""How long a member whose map has changes unknown to us may take to adopt our map."""
VISIT_MS: Final = 5000.0
"""A waiting node speaks at least this often."""
SHOWN: Final = 100
"""Characters of a foreign node's name and endpoint that are logged."""


class Strangers:
    """What foreign nodes have said and were asked."""

    def __init__(self, boot: int, log: EventLog, *, quiet_until_ms: float) -> None:
        """`quiet_until_ms`: before this no cluster is formed."""
        self._boot = boot
        self._log = log
        self.quiet_until_ms = quiet_until_ms
        self.claims: dict[int, ClusterSettings] = {}
        """Clusters that nodes claimed while we had none, with their settings."""
        self._mentioned: dict[int, None] = {}
        self._visits: dict[int, tuple[float, dict[str, Any]]] = {}
        """Node of another cluster -> (when it spoke last, what STATUS says of it); the latest last."""
        self._met_ms: dict[int, float] = {}
        """Member with a map unknown to us -> when it was first heard."""
        self._asked_ms = float("-inf")
        self._questions: list[Send] = []

    def claim(self, cluster: int, joining: Join, now_ms: float) -> bool:
        """Note that a node with the data of `cluster` wants to join. Returns whether that may be our lost cluster. If
        there are claims to two clusters, an operator has to choose, by ending the nodes of one."""
        self.quiet_until_ms = now_ms + CLAIM_MS
        if len(self.claims) < CLAIMS_LIMIT:
            self.claims[cluster] = ClusterSettings.from_wire(joining.settings or {})
        return len(self.claims) == 1

    def story(self) -> str | None:
        """Text for operators if they have to choose a cluster, else None."""
        if len(self.claims) < 2:
            return None
        names = ", ".join(f"{cluster:016x}" for cluster in sorted(self.claims))
        return (
            f"nodes with the data of {len(self.claims)} clusters speak to this manager, and it has no state: {names}. "
            "End those of all but one and start it again; or begin a new cluster beside them: zkv-manager --founding"
        )

    def ask_for_map(self, route: bytes, header: Header, now_ms: float) -> None:
        """Ask the sender for its map, which we do not know."""
        if route and now_ms - self._asked_ms >= ASK_MS:
            self._asked_ms = now_ms
            self._questions.append(Send(route, encode(MapPull(), header.cluster, self._boot, header.sender, 0)))

    def take_questions(self) -> list[Send]:
        """Return the questions not sent yet."""
        questions, self._questions = self._questions, []
        return questions

    def may_follow(self, boot: int, now_ms: float) -> bool:
        """Whether to wait for a member whose map has a change unknown to us. It adopts our map if it holds nothing that
        the change concerns."""
        if len(self._met_ms) >= MENTIONED_LIMIT:
            self._met_ms.clear()
        return now_ms - self._met_ms.setdefault(boot, now_ms) < FOLLOWS_MS

    def visited(self, header: Header, joining: Join, now_ms: float) -> None:
        """Note that a node of another cluster waits here."""
        name, endpoint, cluster = joining.name[:SHOWN], joining.endpoint[:SHOWN], f"{header.cluster:016x}"
        self._visits.pop(header.sender, None)
        about = {"name": name, "boot": f"{header.sender:016x}", "endpoint": endpoint, "cluster": cluster}
        self._visits[header.sender] = now_ms, about
        if len(self._visits) > MENTIONED_LIMIT:
            del self._visits[next(iter(self._visits))]
        whose = f"cluster {cluster}, and waits here for the manager of that one"
        self.mention(header.sender, f"{name} at {endpoint} holds data of {whose}")

    def visitors(self, now_ms: float) -> list[dict[str, Any]]:
        """The nodes of other clusters that wait here now, by name."""
        here = [about for spoke_ms, about in self._visits.values() if now_ms - spoke_ms < VISIT_MS]
        return sorted(here, key=lambda about: (about["cluster"], about["name"], about["boot"]))

    def mention(self, boot: int, text: str) -> None:
        """Log `text` about a node, once."""
        if boot not in self._mentioned:
            self._mentioned[boot] = None
            if len(self._mentioned) > MENTIONED_LIMIT:
                del self._mentioned[next(iter(self._mentioned))]
            self._log.add("manager", text, boot=f"{boot:016x}")


__all__ = ["CLAIM_MS", "Strangers"]
