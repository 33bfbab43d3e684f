"""Keeps track of the peers that owe an answer.

A silent peer may be slow, stopped, or behind a broken network: calls wait for it until their deadline. But if its port
refuses connections, or belongs to another process, no answer will ever come. So the host *knocks on* a peer that owes
an answer: it tries to connect to the port, and reports why the peer is gone, or that it may be there. The client's core
gives up only if all known peers are gone, the manager and every node that is up. So another process on the manager's
port does not separate a client from nodes that are running.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from zkv.core.protocol.addresses import MANAGER

PROBE_AFTER_MS: Final = 10.0
"""How long an answer may take before the host knocks on the peer."""
PROBE_INTERVAL_MS: Final = 250.0
REPLACED: Final = "another cluster has taken its place"
REPLACED_MS: Final = 10_000.0
"""Silence after which a node counts as missing, if another cluster has taken the manager's place. It is long, because a
port of a dead node mostly refuses connections, and a silent node may only have been stopped for a moment."""


class Denial(str):
    """A reason why a peer will not answer: it is there, but its secret is not ours."""

    __slots__ = ()


class PendingPeers:
    """What is known of peers that owe an answer, by address."""

    __slots__ = ("_probe_ms", "_suspects", "absent", "awaited", "denial", "to_probe")

    def __init__(self) -> None:
        self.awaited: dict[int, float] = {}
        """Peer -> since when it has owed an answer."""
        self.absent: dict[int, str] = {}
        """Peer -> why it is certainly gone: the end of a sentence."""
        self.denial: Denial | None = None
        """Of a node that has denied us twice. Once may be a stranger on the port of one that the map soon drops."""
        self.to_probe: list[int] = []
        """Peers that the host is to knock on now."""
        self._probe_ms: dict[int, float] = {}
        """Peer -> when it is to be knocked on next."""
        self._suspects: frozenset[int] = frozenset()
        """Peers that were absent when last looked for. The host knocks on them without delay."""

    def expect_reply(self, peer: int, now_ms: float) -> None:
        """Note that a peer was sent a question that it answers at once."""
        if peer not in self.awaited:
            self.awaited[peer] = now_ms
            self._probe_ms[peer] = now_ms if peer in self._suspects else now_ms + PROBE_AFTER_MS

    def on_disconnect(self, peer: int, now_ms: float) -> None:
        """Note that the connection to a peer broke."""
        self.awaited.setdefault(peer, now_ms)
        self._probe_ms[peer] = now_ms

    def on_frame(self, peer: int) -> None:
        """Note that a peer is there."""
        if self.awaited.pop(peer, None) is not None:
            self._probe_ms.pop(peer, None)
            if self.absent.pop(peer, None) == self.denial:
                self.denial = None
            self._suspects -= {peer}

    def keep_only(self, peers: Collection[int]) -> None:
        """Wait no more for others: their shards are somebody else's now."""
        for peer in self.awaited.keys() - peers:
            self.on_frame(peer)

    def on_probe_result(self, peer: int, reason: str | None) -> None:
        """Note what the host found: why the peer is gone; None: it may be there."""
        if peer not in self.awaited:
            return  # it has answered meanwhile
        if isinstance(reason, Denial) and peer != MANAGER and self.absent.get(peer) == reason:
            self.denial = reason
        if reason is None:
            self.absent.pop(peer, None)
        else:
            self.absent[peer] = reason

    def is_missing(self, peer: int, now_ms: float, *, replaced: bool) -> bool:
        """Whether waiting for a peer is useless. `replaced`: another cluster has taken the manager's place, so a long
        silence is enough."""
        if peer in self.absent:
            return True
        return replaced and now_ms - self.awaited.get(peer, now_ms) >= REPLACED_MS

    def queue_due_probes(self, now_ms: float) -> None:
        """Add to `knocks` the peers that are due."""
        for peer, due_ms in self._probe_ms.items():
            if due_ms <= now_ms:
                self.to_probe.append(peer)
                self._probe_ms[peer] = now_ms + PROBE_INTERVAL_MS

    def reset(self) -> None:
        """Forget who owes an answer, after all calls were given up."""
        self._suspects = frozenset(self.absent)
        self.denial = None
        self.awaited.clear()
        self.absent.clear()
        self._probe_ms.clear()

    def next_wake_ms(self) -> float:
        """When `look` has something to do."""
        return min(self._probe_ms.values(), default=float("inf"))
