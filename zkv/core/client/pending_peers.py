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

KNOCK_MS: Final = 10.0
"""How long an answer may take before the host knocks on the peer."""
KNOCK_AGAIN_MS: Final = 250.0
REPLACED: Final = "another cluster has taken its place"
REPLACED_MS: Final = 10_000.0
"""Silence after which a node counts as missing, if another cluster has taken the manager's place. It is long, because a
port of a dead node mostly refuses connections, and a silent node may only have been stopped for a moment."""


class Denial(str):
    """A reason why a peer will not answer: it is there, but its secret is not ours."""

    __slots__ = ()


class Presence:
    """What is known of peers that owe an answer, by address."""

    __slots__ = ("_knock_ms", "_suspects", "absent", "denial", "knocks", "owing")

    def __init__(self) -> None:
        self.owing: dict[int, float] = {}
        """Peer -> since when it has owed an answer."""
        self.absent: dict[int, str] = {}
        """Peer -> why it is certainly gone: the end of a sentence."""
        self.denial: Denial | None = None
        """Of a node that has denied us twice. Once may be a stranger on the port of one that the map soon drops."""
        self.knocks: list[int] = []
        """Peers that the host is to knock on now."""
        self._knock_ms: dict[int, float] = {}
        """Peer -> when it is to be knocked on next."""
        self._suspects: frozenset[int] = frozenset()
        """Peers that were absent when last looked for. The host knocks on them without delay."""

    def asked(self, peer: int, now_ms: float) -> None:
        """Note that a peer was sent a question that it answers at once."""
        if peer not in self.owing:
            self.owing[peer] = now_ms
            self._knock_ms[peer] = now_ms if peer in self._suspects else now_ms + KNOCK_MS

    def broke(self, peer: int, now_ms: float) -> None:
        """Note that the connection to a peer broke."""
        self.owing.setdefault(peer, now_ms)
        self._knock_ms[peer] = now_ms

    def heard(self, peer: int) -> None:
        """Note that a peer is there."""
        if self.owing.pop(peer, None) is not None:
            self._knock_ms.pop(peer, None)
            if self.absent.pop(peer, None) == self.denial:
                self.denial = None
            self._suspects -= {peer}

    def keep_only(self, peers: Collection[int]) -> None:
        """Wait no more for others: their shards are somebody else's now."""
        for peer in self.owing.keys() - peers:
            self.heard(peer)

    def knocked(self, peer: int, why: str | None) -> None:
        """Note what the host found: why the peer is gone; None: it may be there."""
        if peer not in self.owing:
            return  # it has answered meanwhile
        if isinstance(why, Denial) and peer != MANAGER and self.absent.get(peer) == why:
            self.denial = why
        if why is None:
            self.absent.pop(peer, None)
        else:
            self.absent[peer] = why

    def is_missing(self, peer: int, now_ms: float, *, replaced: bool) -> bool:
        """Whether waiting for a peer is useless. `replaced`: another cluster has taken the manager's place, so a long
        silence is enough."""
        if peer in self.absent:
            return True
        return replaced and now_ms - self.owing.get(peer, now_ms) >= REPLACED_MS

    def look(self, now_ms: float) -> None:
        """Add to `knocks` the peers that are due."""
        for peer, due_ms in self._knock_ms.items():
            if due_ms <= now_ms:
                self.knocks.append(peer)
                self._knock_ms[peer] = now_ms + KNOCK_AGAIN_MS

    def begin_anew(self) -> None:
        """Forget who owes an answer, after all calls were given up."""
        self._suspects = frozenset(self.absent)
        self.denial = None
        self.owing.clear()
        self.absent.clear()
        self._knock_ms.clear()

    def next_wake_ms(self) -> float:
        """When `look` has something to do."""
        return min(self._knock_ms.values(), default=float("inf"))
