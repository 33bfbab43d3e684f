"""Limits how often each peer gets something that costs much more than asking for it: a token bucket for each."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

PEERS: Final = 4096
"""Peers that are remembered. The one that was served longest ago begins anew."""


class TokenBuckets:
    """Each peer gets `burst` at once, and then one for every `every_ms`."""

    def __init__(self, burst: int, every_ms: float) -> None:
        self._every_ms = every_ms
        self._ahead_ms = (burst - 1) * every_ms
        self._full_ms: dict[Hashable, float] = {}
        """Peer -> when its bucket is full again."""

    def take(self, peer: Hashable, now_ms: float) -> bool:
        """Whether this peer may have another one now. If so, that counts."""
        full_ms = max(now_ms, self._full_ms.pop(peer, now_ms))
        allowed = full_ms - now_ms <= self._ahead_ms
        self._full_ms[peer] = full_ms + allowed * self._every_ms
        if len(self._full_ms) > PEERS:
            del self._full_ms[next(iter(self._full_ms))]
        return allowed
