"""Track the peers that owe a reply.

A silent peer may be slow, suspended or partitioned, so calls wait for it until their deadline. If its port refuses
connections or belongs to another process, however, no reply will ever arrive. The runtime therefore *probes* a peer
that owes a reply: it connects to the port, and reports either why the peer is gone or that it may be running.

The core fails its calls only if all known peers are gone: the manager and every node that is up. Another process on the
manager's port thus does not cut a client off from running nodes.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from zkv.core.protocol.addresses import MANAGER

PROBE_AFTER_MS: Final = 10.0
"""How long a reply may take before the runtime probes the peer."""
PROBE_INTERVAL_MS: Final = 250.0
REPLACED: Final = "another cluster has replaced it"
REPLACED_MS: Final = 10_000.0
"""Silence after which a node counts as missing, once another cluster has replaced the manager.

It is long because the port of a dead node usually refuses connections, whereas a silent node may only be suspended
briefly.
"""


class Denial(str):
    """A probe result which means that the peer is running but has a different secret."""

    __slots__ = ()


class PendingPeers:
    """The peers that owe a reply, and the results of probing them."""

    __slots__ = (
        "_probe_ms",
        "_suspects",
        "absent",
        "awaited",
        "denial",
        "probe_after_ms",
        "probes_per_step",
        "slowdown",
        "to_probe",
    )

    def __init__(self) -> None:
        self.awaited: dict[int, float] = {}
        """For each peer, the time since which it has owed a reply."""
        self.absent: dict[int, str] = {}
        """For each peer that is certainly gone, the reason, as a clause for an error message."""
        self.denial: Denial | None = None
        """Set once a node has denied us twice. One denial may come from another process on a dead node's port."""
        self.probe_after_ms = PROBE_AFTER_MS
        """A runtime whose probes block raises this."""
        self.probes_per_step: int | None = None
        """A runtime whose probes block limits this, because deadlines and replies are handled only between steps."""
        self.slowdown = 1
        """The slowdown of the cluster. A probe costs its peer a handshake, so a slow cluster gets few of them."""
        self.to_probe: list[int] = []
        """Peers that the runtime must probe now."""
        self._probe_ms: dict[int, float] = {}
        """The time of each peer's next probe."""
        self._suspects: frozenset[int] = frozenset()
        """Peers that were absent at the last reset. They are probed without delay."""

    def expect_reply(self, peer: int, now_ms: float) -> None:
        """Record that a peer was sent a request to which it should reply immediately."""
        if peer not in self.awaited:
            self.awaited[peer] = now_ms
            wait_ms = self.probe_after_ms + (self.slowdown - 1) * PROBE_INTERVAL_MS
            self._probe_ms[peer] = now_ms if peer in self._suspects else now_ms + wait_ms

    def on_disconnect(self, peer: int, now_ms: float) -> None:
        """Schedule an immediate probe of a peer whose connection broke."""
        self.awaited.setdefault(peer, now_ms)
        self._probe_ms[peer] = now_ms

    def on_frame(self, peer: int) -> None:
        """Record that a peer is running."""
        if self.awaited.pop(peer, None) is not None:
            self._probe_ms.pop(peer, None)
            if self.absent.pop(peer, None) == self.denial:
                self.denial = None
            self._suspects -= {peer}

    def keep_only(self, peers: Collection[int]) -> None:
        """Stop waiting for all peers except `peers`, because the shards of the others have moved."""
        for peer in self.awaited.keys() - peers:
            self.on_frame(peer)  # forgets it, as if it had replied

    def on_probe_result(self, peer: int, reason: str | None) -> None:
        """Record the result of a probe. `reason` says why the peer is gone, or is None if it may be running."""
        if peer not in self.awaited:
            return  # it has replied in the meantime
        # Only a second denial counts, because the first may come from another process on a dead node's port.
        if isinstance(reason, Denial) and peer != MANAGER and self.absent.get(peer) == reason:
            self.denial = reason
        if reason is None:
            self.absent.pop(peer, None)
        else:
            self.absent[peer] = reason

    def is_missing(self, peer: int, now_ms: float, *, replaced: bool) -> bool:
        """Return whether no reply can be expected from a peer.

        If another cluster has `replaced` the manager, a long silence is sufficient.
        """
        if peer in self.absent:
            return True
        return replaced and now_ms - self.awaited.get(peer, now_ms) >= REPLACED_MS

    def queue_due_probes(self, now_ms: float) -> None:
        """Add the peers whose probe is due to `to_probe`. If they are too many, take the most overdue."""
        due = [peer for peer, due_ms in self._probe_ms.items() if due_ms <= now_ms]
        if self.probes_per_step is not None:
            due = sorted(due, key=self._probe_ms.__getitem__)[: self.probes_per_step]
        for peer in due:
            self.to_probe.append(peer)
            self._probe_ms[peer] = now_ms + self.slowdown * PROBE_INTERVAL_MS

    def reset(self) -> None:
        """Forget which peers owe a reply, after all calls have failed."""
        self._suspects = frozenset(self.absent)
        self.denial = None
        self.awaited.clear()
        self.absent.clear()
        self._probe_ms.clear()

    def next_wake_ms(self) -> float:
        """Return the time at which the next probe is due."""
        return min(self._probe_ms.values(), default=float("inf"))
