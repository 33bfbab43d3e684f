"""Keeps the shard map of a node or client up to date: asks for newer maps, checks them, and passes them on.

If a frame shows a newer map, its sender and the manager are asked for it (SAFETY 4). The pause between two questions to
the same process doubles until it answers. With a fixed pause dozens of answers would queue on a slow network, and delay
all other news from the manager by seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from zkv.core.mapsync.delta_cache import DeltaCache
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.wire import Header
from zkv.core.shardmap import Delta, ShardMap

MAX_BACKOFF_MS: Final = 640.0
"""The longest pause: questions may be lost."""
SOURCES_LIMIT: Final = 1024
"""Processes that are remembered as asked."""


class PullBackoff:
    """Remembers who was asked for a map, and when."""

    __slots__ = ("_last_pull", "_min_backoff_ms")

    def __init__(self, min_backoff_ms: float) -> None:
        self._min_backoff_ms = min_backoff_ms
        self._last_pull: dict[Any, tuple[float, float]] = {}
        """source -> (when it was asked, how long to wait before it is asked again)"""

    def next_ms(self, source: Any) -> float:
        """Return when `source` may be asked next."""
        pulled_ms, backoff_ms = self._last_pull.get(source, (float("-inf"), 0.0))
        return pulled_ms + backoff_ms

    def begin(self, source: Any, now_ms: float) -> bool:
        """Return whether to ask `source` now. If so, it counts as asked."""
        if now_ms < self.next_ms(source):
            return False
        if len(self._last_pull) >= SOURCES_LIMIT:
            self._last_pull.clear()
        _, backoff_ms = self._last_pull.get(source, (0.0, 0.0))
        self._last_pull[source] = now_ms, min(max(2 * backoff_ms, self._min_backoff_ms), MAX_BACKOFF_MS)
        return True

    def on_reply(self, source: Any) -> None:
        """Shorten the pause of `source`, which has sent a map."""
        if source in self._last_pull:
            self._last_pull[source] = self._last_pull[source][0], self._min_backoff_ms


class MapUpdate(NamedTuple):
    """A newer map than the one that is known."""

    map: ShardMap
    delta: Delta | None
    """What changed; None if the map came as a whole."""
    body: bytes
    """The body of the delta as received."""


class Follower:
    """Follows the shard map for one process. `ask` sends a MAP_PULL; `least_ms`: shortest pause between two to the same
    address."""

    __slots__ = ("_deltas", "_packed", "_send_pull", "pulls")

    def __init__(self, send_pull: Callable[[Address], None], min_backoff_ms: float) -> None:
        self._send_pull = send_pull
        self._deltas = DeltaCache()
        self._packed: tuple[ShardMap, bytes] | None = None
        """The map that was sent last: packing it takes a millisecond, and anybody may ask."""
        self.pulls = PullBackoff(min_backoff_ms)

    def pull(self, sources: Iterable[Address], now_ms: float) -> None:
        """Ask `sources` for a newer map, except those that were asked just now."""
        for source in sources:
            if self.pulls.begin(source, now_ms):
                self._send_pull(source)

    def read_update(
        self, source: Address, header: Header, frame: bytes, known: ShardMap, now_ms: float
    ) -> MapUpdate | None:
        """Return the newer map that a MAP or a MAP_DELTA brings, if any. If changes before it are missing, ask the
        manager. Raises `Malformed`."""
        if header.kind == wire.MAP:
            if header.map_version <= known.version and header.cluster == known.cluster:
                # Not newer, so the body is not parsed. On a slow link it has waited behind others like it. Asking again
                # at once would keep it so, and every map would come seconds late.
                return None
            self.pulls.on_reply(source)
            new = ShardMap.from_wire(wire.decode_body(frame))
            new.check()
            return MapUpdate(new, None, b"")
        delta = Delta.from_wire(wire.decode_body(frame))
        if delta.base == known.version and delta.cluster == known.cluster:
            new = known.with_changes(delta)
            new.check(delta)
            self.pulls.on_reply(source)
            return MapUpdate(new, delta, frame[wire.HEADER.size :])
        if delta.version > known.version:
            self.pull((MANAGER,), now_ms)
        return None

    def on_installed(self, update: MapUpdate) -> None:
        """Note that the process now uses the map of `news`."""
        if update.delta is None:
            self._deltas.clear()
        else:
            self._deltas.add(update.delta, update.body, update.map)

    def replies_to_pull(self, request: Header, known: ShardMap) -> list[tuple[int, bytes]]:
        """(kind, body) of what answers a MAP_PULL: the changes that its sender lacks, or the whole map where that is
        shorter."""
        if not known.version:
            return []
        missing = self._deltas.since(request.map_version)
        if missing:
            return [(wire.MAP_DELTA, body) for body in missing]
        if self._packed is None or self._packed[0] is not known:
            self._packed = known, wire.pack(known.to_wire())
        return [(wire.MAP, self._packed[1])]


__all__ = ["Follower", "MapUpdate", "PullBackoff"]
