"""Notice the peers that have stopped replying or sending, so that the node can report them (SAFETY 32)."""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.node.state import NodeState
from zkv.core.shardmap import UP


class PeerSilence:
    """When a node has last heard from each node with which it shares shards."""

    def __init__(self) -> None:
        self._backups: set[int] = set()
        self._primaries: set[int] = set()
        self._since_ms: dict[int, float] = {}
        """Peer -> when it began to share shards with this node."""
        self._replied_ms: dict[int, float] = {}
        """Peer -> when it last replied with a grant or an acknowledgement."""
        self._active_ms: dict[int, float] = {}
        """Peer -> when it last sent a batch or a lease request."""
        self._checked_ms = float("-inf")
        """When `silent_peers` was last called."""

    def silent_peers(self, state: NodeState, *, is_idle: bool) -> list[int]:
        """Return the backups that have stopped replying and the primaries that have stopped sending (SAFETY 32)."""
        horizon_ms = state.now_ms - state.slowdown * state.settings.dead_ms
        # If this node is slow, a peer that it has heard since the last call may seem silent again already.
        heard_after_ms = min(horizon_ms, self._checked_ms)
        self._checked_ms = state.now_ms
        silent = []
        for peer, since_ms in self._since_ms.items():
            member = state.map.members.get(peer)
            if since_ms > horizon_ms:  # it has not had the time to be heard
                continue
            if member is None or member.state != UP:  # the manager needs no report
                continue
            if is_idle:  # there is no regular traffic, so only an unanswered lease request counts
                no_replies = state.peers.leases.waiting_since_ms(peer) < horizon_ms
                no_requests = False
            else:
                no_replies = peer in self._backups and self._replied_ms.get(peer, 0.0) < heard_after_ms
                no_requests = peer in self._primaries and self._active_ms.get(peer, 0.0) < heard_after_ms
            if no_replies or no_requests:
                silent.append(peer)
        return silent

    def record_reply(self, peer: int, now_ms: float) -> None:
        """Record that `peer` has replied with a grant or an acknowledgement."""
        if peer in self._since_ms:
            self._replied_ms[peer] = now_ms

    def record_activity(self, peer: int, now_ms: float) -> None:
        """Record that `peer` has sent a batch or a lease request."""
        if peer in self._since_ms:
            self._active_ms[peer] = now_ms

    def has_heard(self, peer: int, since_ms: float) -> bool:
        """Return whether `peer` has sent a batch or a lease request since a time."""
        return self._active_ms.get(peer, float("-inf")) >= since_ms

    def set_peers(self, backups: Iterable[int], primaries: Iterable[int], ready_ms: float) -> None:
        """Set the `backups` of this node's shards, and the `primaries` whose shards this node backs up.

        The silence of a new one counts from `ready_ms`.
        """
        self._backups = set(backups)
        self._primaries = set(primaries)
        together = sorted(self._backups | self._primaries)
        self._since_ms = {peer: self._since_ms.get(peer, ready_ms) for peer in together}
        for heard_ms in (self._replied_ms, self._active_ms):
            for gone in heard_ms.keys() - self._since_ms.keys():
                del heard_ms[gone]

    def restart(self, now_ms: float) -> None:
        """Measure the silence of all peers from now."""
        self._since_ms = dict.fromkeys(self._since_ms, now_ms)
