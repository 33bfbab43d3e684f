"""Finds out which peers are still running: the manager until there is a map, and nodes that do not answer.

A node that owes an answer is greeted (HELLO), and reported to the manager if it stays silent (SAFETY 32). Nodes can
serve without the manager: if it is gone, calls are given up only when the nodes are gone, too.
"""

from __future__ import annotations

from typing import Final, TypeGuard

from zkv.core.client.links import Link
from zkv.core.client.pending_peers import REPLACED, Presence
from zkv.core.client.state import Common
from zkv.core.mapsync.follower import Follower
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address
from zkv.core.protocol.messages import Accuse, Hello, MapPull
from zkv.core.shardmap import UP

HELLO_MS: Final = 100.0
ACCUSE_AFTER_MS: Final = 300.0
"""A node that does not answer a greeting within this time and a round trip is reported to the manager."""
ACCUSE_MS: Final = 150.0
"""Interval of these reports. A longer gap would look as if the node answered again."""
CONTACT_MAX_MS: Final = 5000.0
"""Highest estimate of a first contact with a node, or of a round trip. What took longer has waited somewhere."""
PULL_MS: Final = 50.0
MANAGER_MS: Final = 200.0
MANAGER_MAX_MS: Final = 1000.0
"""Shortest and longest interval of greetings to the manager."""
SEARCHED: Final = 16
"""Nodes that are looked for if the manager is gone. If none of them is there, the cluster is gone."""


class Contact:
    """One client's contact with its cluster."""

    def __init__(self, common: Common) -> None:
        self.common = common
        self.presence = Presence()
        self.follower = Follower(self._ask_for_map, PULL_MS)
        self.map_endpoint = ""
        self.greeted_ms: float | None = None
        """When the last WELCOME came."""
        self._knocked_ms: float | None = None
        """When the manager was first greeted."""
        self._contact_ms = 0.0
        """How long the manager's first answer took, with the time to connect. A node's may take as long."""
        self._asked_manager_ms = float("-inf")
        self._searched_ms = float("-inf")
        self._accused_ms = float("-inf")

    # --- the manager -----------------------------------------------------------------------------------------------

    def pull_map(self, *shown_by: Address) -> None:
        """Ask for a newer map: the manager, and the peers that showed it."""
        self.follower.pull(dict.fromkeys((MANAGER, *shown_by)), self.common.now_ms)

    def _ask_for_map(self, whom: Address) -> None:
        self._expect(whom)
        self.common.send(whom, MapPull())

    def _greet(self, whom: int) -> None:
        self._expect(whom)
        self.common.send(whom, Hello(self.common.now_ms))

    def greet_manager(self) -> None:
        """Greet the manager, if that is due."""
        if self.common.now_ms >= self.greet_manager_ms():
            self._asked_manager_ms = self.common.now_ms
            if self._knocked_ms is None:
                self._knocked_ms = self.common.now_ms
            self._greet(MANAGER)

    def moved(self) -> None:
        """The host has turned to another manager: ask that one for its map, and where it publishes."""
        self.map_endpoint = ""
        self._greet(MANAGER)

    def greet_manager_ms(self) -> float:
        """Return when the manager is to be greeted again. Each greeting may be answered with a whole map, so the
        interval grows while the first answer is missing."""
        taking_ms = 0.0
        if self.greeted_ms is None and self._knocked_ms is not None:
            taking_ms = self._asked_manager_ms - self._knocked_ms
        return self._asked_manager_ms + min(max(MANAGER_MS, taking_ms), MANAGER_MAX_MS)

    def welcomed(self, map_endpoint: str) -> None:
        """Note that the manager has answered."""
        now_ms = self.common.now_ms
        self.map_endpoint = map_endpoint
        if self.greeted_ms is None and self._knocked_ms is not None:
            self._contact_ms = min(now_ms - self._knocked_ms, CONTACT_MAX_MS)
        self.greeted_ms = now_ms

    # --- nodes -----------------------------------------------------------------------------------------------------

    def ping(self, boot: int, link: Link) -> None:
        """Ask a node for a sign of life, and for its clock."""
        if link.pinged_ms is None:
            link.pinged_ms = self.common.now_ms
        link.hello_ms = self.common.now_ms
        self._greet(boot)

    def silent_ms(self, link: Link, patience_ms: float) -> float:
        """Return when a greeted node has been silent for `patience_ms` and a round trip. Before its first answer, the
        first contact with the manager stands for the round trip: that, too, needed a new connection."""
        assert link.pinged_ms is not None
        return link.pinged_ms + patience_ms + (link.round_trip.bound_ms or self._contact_ms)

    def accuse(self) -> None:
        """Report nodes that are up by the map, but do not answer this client."""
        common = self.common
        if common.now_ms - self._accused_ms < ACCUSE_MS:
            return
        accused = [
            boot
            for boot, link in common.links.items()
            if link.pinged_ms is not None and self.silent_ms(link, ACCUSE_AFTER_MS) <= common.now_ms
        ]
        if accused:
            self._accused_ms = common.now_ms
            common.send(MANAGER, Accuse(accused))
            for boot in accused:
                self.ping(boot, common.links[boot])

    def accuse_ms(self) -> float:
        """Return when `accuse` is needed again."""
        return max(self._accused_ms, self.common.now_ms) + ACCUSE_MS

    # --- whether anybody is there ----------------------------------------------------------------------------------

    def counts_on(self, peer: Address) -> TypeGuard[int]:
        """Whether it matters if a peer answers: the dead have been replaced. (One may show a newer map, by which it
        lives.)"""
        return peer == MANAGER or peer in self.common.map.living

    def _expect(self, peer: Address) -> None:
        if self.counts_on(peer):
            self.presence.asked(peer, self.common.now_ms)

    def heard(self, source: int) -> None:
        """Note that a frame came from `source`."""
        if self.presence.owing:
            self.presence.heard(MANAGER if source == PUBLISH else source)
        if (link := self.common.links.get(source)) is not None:
            link.pinged_ms = None

    def met_stranger(self, source: int) -> None:
        """Note that another cluster has taken the place of `source`."""
        gone = MANAGER if source == PUBLISH else source
        self._expect(gone)
        self.presence.knocked(gone, REPLACED)

    def why_deserted(self) -> str | None:
        """Return why the whole cluster is gone; None: some of it may be left. If the manager is gone, look for its
        nodes."""
        why = self.presence.absent.get(MANAGER)
        if why is None:
            return None
        members = self._some_members()
        now_ms, replaced = self.common.now_ms, why == REPLACED
        if all(self.presence.is_missing(boot, now_ms, replaced=replaced) for boot in members):
            return why
        if len(self.presence.owing) > 1 and now_ms - self._searched_ms >= HELLO_MS:
            self._searched_ms = now_ms
            for boot in members:
                if boot not in self.presence.owing:
                    self._greet(boot)
        return None

    def _some_members(self) -> list[int]:
        return [boot for boot, member in self.common.map.members.items() if member.state == UP][:SEARCHED]

    def begin_anew(self) -> None:
        """Forget who is gone, after all calls were given up: the next call checks again."""
        self.presence.begin_anew()
        self._asked_manager_ms = float("-inf")
