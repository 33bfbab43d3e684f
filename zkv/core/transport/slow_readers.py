"""Finds connections that are sent long answers and do not read them.

An answer stays in the memory of this process until the peer reads it, and ZeroMQ limits only the number of frames, not
their bytes. So the bytes of long answers that are sent whole are counted for each connection. At `UNREAD_BYTES` the
next one is cut into pieces, whatever its length. If the peer acknowledges a piece it has read everything before it,
since a connection keeps the order. If no acknowledgement comes in time the connection is *deaf*: for a while no long
answer is made for it or sent to it. Then a few pieces test it again, since a peer that was stopped may have lost the
former ones.
"""

from __future__ import annotations

from typing import Final

from zkv.core.limits import UNREAD_BYTES, UNREAD_PEERS, UNREAD_TOTAL_BYTES

BLOCK_MS: Final = 10_000.0
"""How long a connection counts as deaf at first. The time doubles with each repetition."""


class _Reader:
    """One connection that is sent long answers."""

    __slots__ = ("block_ms", "blocked_until_ms", "bytes")

    def __init__(self) -> None:
        self.bytes = 0
        """Long answers sent since it last acknowledged a piece."""
        self.block_ms = BLOCK_MS
        self.blocked_until_ms = float("-inf")


class SlowReaders:
    """All connections of one process that have yet to show that they read."""

    __slots__ = ("_readers", "_total_bytes")

    def __init__(self) -> None:
        self._readers: dict[bytes, _Reader] = {}
        self._total_bytes = 0

    def on_sent(self, route: bytes, size: int, now_ms: float) -> None:
        """Note that `size` more bytes were sent."""
        reader = self._readers.pop(route, None) or _Reader()
        self._readers[route] = reader
        reader.bytes += size
        self._total_bytes += size
        if reader.bytes >= 2 * self._limit_bytes():
            self.on_stalled(route, now_ms)
        if len(self._readers) > UNREAD_PEERS:
            self.on_ack(next(iter(self._readers)))

    def _limit_bytes(self) -> int:
        """What a connection may be sent before it has to show that it reads."""
        return UNREAD_BYTES if self._total_bytes < UNREAD_TOTAL_BYTES else UNREAD_BYTES // 16

    def is_trusted(self, route: bytes) -> bool:
        """Whether the connection may be sent more before it shows that it reads."""
        reader = self._readers.get(route)
        return reader is None or (reader.bytes < self._limit_bytes() and reader.block_ms == BLOCK_MS)

    def on_stalled(self, route: bytes, now_ms: float) -> None:
        """Note that the connection acknowledged no piece in time."""
        reader = self._readers.setdefault(route, _Reader())
        if now_ms >= reader.blocked_until_ms:
            reader.blocked_until_ms = now_ms + reader.block_ms
            reader.block_ms *= 2

    def is_blocked(self, route: bytes, now_ms: float) -> bool:
        """Whether the connection is to be sent no long answers."""
        reader = self._readers.get(route)
        return reader is not None and now_ms < reader.blocked_until_ms

    def on_ack(self, route: bytes) -> None:
        """Note that the connection has acknowledged a piece."""
        reader = self._readers.pop(route, None)
        if reader is not None:
            self._total_bytes -= reader.bytes
