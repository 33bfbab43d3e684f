"""Keep the times at which streams are due to be trimmed. Every replica derives them from the headers."""

from __future__ import annotations

from typing import cast

from zkv.core.node.storage.timing_wheel import TimingWheel


class TrimSchedule:
    """The streams that have a maximum age, by the anchors of their generations."""

    __slots__ = ("due_ms", "locked", "wheel")

    def __init__(self) -> None:
        self.due_ms: dict[str | bytes, int] = {}
        """Anchor -> cluster time. Read-only for other classes."""
        self.locked: dict[bytes, int] = {}
        """Anchor -> the length at which the trimmer has left a stream that is due, because of a lock."""
        self.wheel = TimingWheel(lambda _, anchor: self.due_ms.get(anchor, 0))

    def set(self, shard: int, anchor: bytes, due_ms: int) -> None:
        """Schedule a stream, or remove it if `due_ms` is 0."""
        former_ms = self.due_ms.pop(anchor, 0)
        if former_ms:
            self.wheel.remove(shard, anchor, former_ms)
        if due_ms:
            self.due_ms[anchor] = due_ms
            self.wheel.add(shard, anchor, due_ms)
        else:
            self.locked.pop(anchor, None)

    def take(self, cluster_ms: int, limit: int) -> list[tuple[int, bytes]]:
        """Return (shard, anchor) of some streams that are due. The caller must write, `set` or park each."""
        return cast("list[tuple[int, bytes]]", self.wheel.take(cluster_ms, limit))
