"""Detect connections that do not read their large replies.

A reply stays in this process's memory until the peer reads it, and ZeroMQ limits only the number of queued frames, not
their size. The bytes of large replies are therefore counted for each connection. Once they reach `UNREAD_BYTES`, the
next large reply is fragmented regardless of its size. A peer that acknowledges a fragment has read everything before
it, because a connection preserves order.

If two replies in a row get no acknowledgement in time, the connection is *blocked*: for a while, its requests are
refused. After that, a few fragments test it again, because a peer that was suspended may have lost the earlier ones.
"""

from __future__ import annotations

from typing import Final

from zkv.core.limits import UNREAD_BYTES, UNREAD_PEERS, UNREAD_TOTAL_BYTES

BLOCK_MS: Final = 10_000.0
"""How long a connection is blocked the first time. The duration doubles with each repetition."""


class _Reader:
    """The state of one connection that receives large replies."""

    __slots__ = ("block_ms", "blocked_until_ms", "bytes", "has_stalled")

    def __init__(self) -> None:
        self.bytes = 0
        """Bytes of large replies sent since it last acknowledged a fragment."""
        self.block_ms = BLOCK_MS
        self.blocked_until_ms = float("-inf")
        self.has_stalled = False

    def block(self, now_ms: float) -> None:
        if now_ms >= self.blocked_until_ms:
            self.blocked_until_ms = now_ms + self.block_ms
            self.block_ms *= 2


class SlowReaders:
    """Tracks the connections of a process that have not yet confirmed reading their large replies."""

    __slots__ = ("_readers", "_total_bytes")

    def __init__(self) -> None:
        self._readers: dict[bytes, _Reader] = {}
        self._total_bytes = 0

    def on_sent(self, route: bytes, size: int, now_ms: float) -> None:
        """Count `size` more bytes as sent and unconfirmed. Block the connection if it reaches twice its limit."""
        reader = self._readers.pop(route, None) or _Reader()
        self._readers[route] = reader
        reader.bytes += size
        self._total_bytes += size
        if reader.bytes >= 2 * self._limit_bytes():
            reader.block(now_ms)
        if len(self._readers) > UNREAD_PEERS:
            self.on_ack(next(iter(self._readers)))  # forget the least recently used connection

    def _limit_bytes(self) -> int:
        """Return how many bytes a connection can be sent before it must show that it reads."""
        return UNREAD_BYTES if self._total_bytes < UNREAD_TOTAL_BYTES else UNREAD_BYTES // 16

    def is_trusted(self, route: bytes) -> bool:
        """Return whether the connection can be sent more without first showing that it reads."""
        reader = self._readers.get(route)
        if reader is None:
            return True
        was_never_blocked = reader.block_ms == BLOCK_MS
        return reader.bytes < self._limit_bytes() and was_never_blocked

    def on_stalled(self, route: bytes, now_ms: float) -> None:
        """Record a fragment that was not acknowledged in time. The first may only have been lost, and is forgiven."""
        reader = self._readers.setdefault(route, _Reader())
        if reader.has_stalled:
            reader.block(now_ms)
        reader.has_stalled = True

    def is_blocked(self, route: bytes, now_ms: float) -> bool:
        """Return whether large replies to the connection are suspended."""
        reader = self._readers.get(route)
        return reader is not None and now_ms < reader.blocked_until_ms

    def on_ack(self, route: bytes) -> None:
        """Forget a connection's unread bytes, because it has acknowledged a fragment."""
        reader = self._readers.pop(route, None)
        if reader is not None:
            self._total_bytes -= reader.bytes
