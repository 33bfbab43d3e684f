"""Keeps the shard map of a node or client up to date: asks for newer maps, checks them, and passes them on.

If a frame shows a newer map, its sender and the manager are asked for it (SAFETY 4). The pause between two questions to
the same process doubles until it answers. With a fixed pause dozens of answers would queue on a slow network, and delay
all other news from the manager by seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from zkv.core.mapsync.delta_cache import RecentDeltas
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.wire import Header
from zkv.core.shardmap import Delta, ShardMap

MOST_MS: Final = 640.0
"""The longest pause: questions may be lost."""
SOURCES: Final = 1024
"""Processes that are remembered as asked."""


class Pulls:
    """Remembers who was asked for a map, and when."""

    __slots__ = ("_asked", "_least_ms")

    def __init__(self, least_ms: float) -> None:
        self._least_ms = least_ms
        self._asked: dict[Any, tuple[float, float]] = {}
        """source -> (when it was asked, how long to wait before it is asked again)"""

    def next_ms(self, source: Any) -> float:
        """Return when `source` may be asked next."""
        asked_ms, pause_ms = self._asked.get(source, (float("-inf"), 0.0))
        return asked_ms + pause_ms

    def begin(self, source: Any, now_ms: float) -> bool:
        """Return whether to ask `source` now. If so, it counts as asked."""
        if now_ms < self.next_ms(source):
            return False
        if len(self._asked) >= SOURCES:
            self._asked.clear()
        _, pause_ms = self._asked.get(source, (0.0, 0.0))
        self._asked[source] = now_ms, min(max(2 * pause_ms, self._least_ms), MOST_MS)
        return True

    def answered(self, source: Any) -> None:
        """Shorten the pause of `source`, which has sent a map."""
        if source in self._asked:
            self._asked[source] = self._asked[source][0], self._least_ms


class News(NamedTuple):
    """A newer map than the one that is known."""

    map: ShardMap
    delta: Delta | None
    """What changed; None if the map came as a whole."""
    body: bytes
    """The body of the delta as received."""


class Follower:
    """Follows the shard map for one process. `ask` sends a MAP_PULL; `least_ms`: shortest pause between two to the same
    address."""

    __slots__ = ("_ask", "_deltas", "_packed", "pulls")

    def __init__(self, ask: Callable[[Address], None], least_ms: float) -> None:
        self._ask = ask
        self._deltas = RecentDeltas()
        self._packed: tuple[ShardMap, bytes] | None = None
        """The map that was sent last: packing it takes a millisecond, and anybody may ask."""
        self.pulls = Pulls(least_ms)

    def pull(self, sources: Iterable[Address], now_ms: float) -> None:
        """Ask `sources` for a newer map, except those that were asked just now."""
        for source in sources:
            if self.pulls.begin(source, now_ms):
                self._ask(source)

    def news(self, source: Address, header: Header, frame: bytes, known: ShardMap, now_ms: float) -> News | None:
        """Return the newer map that a MAP or a MAP_DELTA brings, if any. If changes before it are missing, ask the
        manager. Raises `Malformed`."""
        if header.kind == wire.MAP:
            if header.map_version <= known.version and header.cluster == known.cluster:
                # Not newer, so the body is not parsed. On a slow link it has waited behind others like it. Asking again
                # at once would keep it so, and every map would come seconds late.
                return None
            self.pulls.answered(source)
            new = ShardMap.from_wire(wire.decode_body(frame))
            new.check()
            return News(new, None, b"")
        delta = Delta.from_wire(wire.decode_body(frame))
        if delta.base == known.version and delta.cluster == known.cluster:
            new = known.with_changes(delta)
            new.check(delta)
            self.pulls.answered(source)
            return News(new, delta, frame[wire.HEADER.size :])
        if delta.version > known.version:
            self.pull((MANAGER,), now_ms)
        return None

    def learned(self, news: News) -> None:
        """Note that the process now uses the map of `news`."""
        if news.delta is None:
            self._deltas.forget()
        else:
            self._deltas.keep(news.delta, news.body, news.map)

    def answers(self, asked_by: Header, known: ShardMap) -> list[tuple[int, bytes]]:
        """(kind, body) of what answers a MAP_PULL: the changes that its sender lacks, or the whole map where that is
        shorter."""
        if not known.version:
            return []
        lacking = self._deltas.since(asked_by.map_version)
        if lacking:
            return [(wire.MAP_DELTA, body) for body in lacking]
        if self._packed is None or self._packed[0] is not known:
            self._packed = known, wire.pack(known.to_wire())
        return [(wire.MAP, self._packed[1])]


__all__ = ["Follower", "News", "Pulls"]
