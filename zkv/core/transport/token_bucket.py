"""Rate-limit each peer with a token bucket, for requests that cost much more to serve than to send."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

PEERS: Final = 4096
"""Maximum number of buckets. The least recently used one is dropped, so that peer starts with a full bucket again."""


class TokenBuckets:
    """A token bucket for each peer, which holds up to `burst` tokens and gains one every `every_ms`."""

    def __init__(self, burst: int, every_ms: float) -> None:
        self._every_ms = every_ms
        self._ahead_ms = (burst - 1) * every_ms
        self._full_ms: dict[Hashable, float] = {}
        """The time at which each peer's bucket is full again."""

    def take(self, peer: Hashable, now_ms: float) -> bool:
        """Take a token from the peer's bucket, and return whether there was one."""
        full_ms = max(now_ms, self._full_ms.pop(peer, now_ms))
        allowed = full_ms - now_ms <= self._ahead_ms
        if allowed:
            full_ms += self._every_ms
        self._full_ms[peer] = full_ms
        if len(self._full_ms) > PEERS:
            del self._full_ms[next(iter(self._full_ms))]
        return allowed
