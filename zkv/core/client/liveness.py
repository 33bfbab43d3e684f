"""Finds out which peers are still running: the manager until there is a map, and nodes that do not answer.

A node that owes an answer is greeted (HELLO), and reported to the manager if it stays silent (SAFETY 32). Nodes can
serve without the manager: if it is gone, calls are given up only when the nodes are gone, too.
"""

from __future__ import annotations

from typing import Final, TypeGuard

from zkv.core.client.links import Link
from zkv.core.client.pending_peers import REPLACED, PendingPeers
from zkv.core.client.state import ClientState
from zkv.core.mapsync.follower import Follower
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address
from zkv.core.protocol.messages import Accuse, Hello, MapPull
from zkv.core.shardmap import UP

HELLO_MS: Final = 100.0
REPORT_AFTER_MS: Final = 300.0
"""A node that does not answer a greeting within this time and a round trip is reported to the manager."""
REPORT_INTERVAL_MS: Final = 150.0
"""Interval of these reports. A longer gap would look as if the node answered again."""
CONTACT_MAX_MS: Final = 5000.0
"""Highest estimate of a first contact with a node, or of a round trip. What took longer has waited somewhere."""
PULL_MS: Final = 50.0
MANAGER_MS: Final = 200.0
MANAGER_MAX_MS: Final = 1000.0
"""Shortest and longest interval of greetings to the manager."""
SAMPLED_NODES: Final = 16
"""Nodes that are looked for if the manager is gone. If none of them is there, the cluster is gone."""


class Liveness:
    """One client's contact with its cluster."""

    def __init__(self, state: ClientState) -> None:
        self.state = state
        self.pending_peers = PendingPeers()
        self.follower = Follower(self._send_map_pull, PULL_MS)
        self.map_endpoint = ""
        self.welcomed_ms: float | None = None
        """When the last WELCOME came."""
        self._first_hello_ms: float | None = None
        """When the manager was first greeted."""
        self._contact_ms = 0.0
        """How long the manager's first answer took, with the time to connect. A node's may take as long."""
        self._last_hello_ms = float("-inf")
        self._searched_ms = float("-inf")
        self._reported_ms = float("-inf")

    # --- the manager -----------------------------------------------------------------------------------------------

    def pull_map(self, *shown_by: Address) -> None:
        """Ask for a newer map: the manager, and the peers that showed it."""
        self.follower.pull(dict.fromkeys((MANAGER, *shown_by)), self.state.now_ms)

    def _send_map_pull(self, peer: Address) -> None:
        self._expect_reply(peer)
        self.state.send(peer, MapPull())

    def _send_hello(self, peer: int) -> None:
        self._expect_reply(peer)
        self.state.send(peer, Hello(self.state.now_ms))

    def ping_manager(self) -> None:
        """Greet the manager, if that is due."""
        if self.state.now_ms >= self.next_manager_ping_ms():
            self._last_hello_ms = self.state.now_ms
            if self._first_hello_ms is None:
                self._first_hello_ms = self.state.now_ms
            self._send_hello(MANAGER)

    def on_manager_changed(self) -> None:
        """The host has turned to another manager: ask that one for its map, and where it publishes."""
        self.map_endpoint = ""
        self._send_hello(MANAGER)

    def next_manager_ping_ms(self) -> float:
        """Return when the manager is to be greeted again. Each greeting may be answered with a whole map, so the
        interval grows while the first answer is missing."""
        waited_ms = 0.0
        if self.welcomed_ms is None and self._first_hello_ms is not None:
            waited_ms = self._last_hello_ms - self._first_hello_ms
        return self._last_hello_ms + min(max(MANAGER_MS, waited_ms), MANAGER_MAX_MS)

    def on_welcome(self, map_endpoint: str) -> None:
        """Note that the manager has answered."""
        now_ms = self.state.now_ms
        self.map_endpoint = map_endpoint
        if self.welcomed_ms is None and self._first_hello_ms is not None:
            self._contact_ms = min(now_ms - self._first_hello_ms, CONTACT_MAX_MS)
        self.welcomed_ms = now_ms

    # --- nodes -----------------------------------------------------------------------------------------------------

    def ping(self, boot: int, link: Link) -> None:
        """Ask a node for a sign of life, and for its clock."""
        if link.pinged_ms is None:
            link.pinged_ms = self.state.now_ms
        link.hello_ms = self.state.now_ms
        self._send_hello(boot)

    def silent_ms(self, link: Link, timeout_ms: float) -> float:
        """Return when a greeted node has been silent for `patience_ms` and a round trip. Before its first answer, the
        first contact with the manager stands for the round trip: that, too, needed a new connection."""
        assert link.pinged_ms is not None
        return link.pinged_ms + timeout_ms + (link.round_trip.bound_ms or self._contact_ms)

    def report_silent_nodes(self) -> None:
        """Report nodes that are up by the map, but do not answer this client."""
        state = self.state
        if state.now_ms - self._reported_ms < REPORT_INTERVAL_MS:
            return
        silent = [
            boot
            for boot, link in state.links.items()
            if link.pinged_ms is not None and self.silent_ms(link, REPORT_AFTER_MS) <= state.now_ms
        ]
        if silent:
            self._reported_ms = state.now_ms
            state.send(MANAGER, Accuse(silent))
            for boot in silent:
                self.ping(boot, state.links[boot])

    def next_report_ms(self) -> float:
        """Return when `accuse` is needed again."""
        return max(self._reported_ms, self.state.now_ms) + REPORT_INTERVAL_MS

    # --- whether anybody is there ----------------------------------------------------------------------------------

    def is_relevant(self, peer: Address) -> TypeGuard[int]:
        """Whether it matters if a peer answers: the dead have been replaced. (One may show a newer map, by which it
        lives.)"""
        return peer == MANAGER or peer in self.state.map.living

    def _expect_reply(self, peer: Address) -> None:
        if self.is_relevant(peer):
            self.pending_peers.expect_reply(peer, self.state.now_ms)

    def on_frame(self, source: int) -> None:
        """Note that a frame came from `source`."""
        if self.pending_peers.awaited:
            self.pending_peers.on_frame(MANAGER if source == PUBLISH else source)
        if (link := self.state.links.get(source)) is not None:
            link.pinged_ms = None

    def on_foreign_cluster(self, source: int) -> None:
        """Note that another cluster has taken the place of `source`."""
        gone = MANAGER if source == PUBLISH else source
        self._expect_reply(gone)
        self.pending_peers.on_probe_result(gone, REPLACED)

    def cluster_gone_reason(self) -> str | None:
        """Return why the whole cluster is gone; None: some of it may be left. If the manager is gone, look for its
        nodes."""
        reason = self.pending_peers.absent.get(MANAGER)
        if reason is None:
            return None
        members = self._sample_members()
        now_ms, replaced = self.state.now_ms, reason == REPLACED
        if all(self.pending_peers.is_missing(boot, now_ms, replaced=replaced) for boot in members):
            return reason
        if len(self.pending_peers.awaited) > 1 and now_ms - self._searched_ms >= HELLO_MS:
            self._searched_ms = now_ms
            for boot in members:
                if boot not in self.pending_peers.awaited:
                    self._send_hello(boot)
        return None

    def _sample_members(self) -> list[int]:
        return [boot for boot, member in self.state.map.members.items() if member.state == UP][:SAMPLED_NODES]

    def reset(self) -> None:
        """Forget who is gone, after all calls were given up: the next call checks again."""
        self.pending_peers.reset()
        self._last_hello_ms = float("-inf")
