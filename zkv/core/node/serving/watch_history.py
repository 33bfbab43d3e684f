"""Keeps the latest writes, batch by batch, so that watches get their events, also after a failover.

Every replica keeps this history, so a watch that goes on at another node finds the events that it has not seen. This
costs nothing per operation: a part is appended with the columns that it already has. Parts lie in *segments*; when
there are too many, the oldest segment is dropped. Each segment knows the positions of all shards at its beginning. They
give each shard's *floor*: the version after which no event is missing. A watch that needs older events is lost
(`WatchLost`). A copy that is filled inherits the history of its primary, so watches survive when shards move.

For watched shards the events are also kept by shard (*tracks*), within the same bounds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from itertools import compress, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart

SEGMENTS: Final = 8
FREED_AT_ONCE: Final = 2048
"""Rows of dropped segments that are freed with each new part. Freeing all at once would take milliseconds."""
ROW_BYTES: Final = 200
"""Approximate memory of a row besides its value: key, version, places in columns."""
SYSTEM: Final = 0
"""The client id of expiries and evictions, which no client asked for. Their batch number is the kind of the event."""


class Event(NamedTuple):
    """Something that happened to a key."""

    version: int
    kind: int
    """`wire.PUT_EVENT` …"""
    key: str | bytes
    value: Any
    expires_ms: int


class _Segment:
    """A sequence of consecutive parts."""

    __slots__ = ("bytes", "first", "floors", "parts")

    def __init__(self, first: int, floors: dict[int, int]) -> None:
        self.first = first
        """Number of its first part."""
        self.floors = floors
        """Position of each shard before that part."""
        self.parts: list[WritesPart] = []
        self.bytes = 0


class _Inheritance:
    """A shard's history from before its present copy, sent by its primary."""

    __slots__ = ("bytes", "events", "floor")

    def __init__(self, floor: int) -> None:
        self.floor = floor
        self.events: list[Event] = []
        self.bytes = 0

    @property
    def upto(self) -> int:
        """The version up to which it is known."""
        return self.events[-1].version if self.events else self.floor


_version_of: Final = attrgetter("version")


class Track:
    """The events of one shard, oldest first, from a floor on."""

    __slots__ = ("events", "floor", "used_ms")

    def __init__(self, floor: int, now_ms: float) -> None:
        self.floor = floor
        self.events: list[Event] = []
        self.used_ms = now_ms

    def after(self, version: int) -> Iterator[Event]:
        """The events after a version. The cost does not depend on how many there are before it."""
        first = bisect_right(self.events, version, key=_version_of)
        return (self.events[place] for place in range(first, len(self.events)))


class History:
    """The last parts that this node applied, in their order, at most about `limit_bytes` of them."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._segment_bytes = max(1, limit_bytes // SEGMENTS)
        self._segments: deque[_Segment] = deque()
        self._to_free: list[WritesPart] = []
        """Parts of dropped segments that are not freed yet."""
        self._count = 0
        """Parts added so far."""
        self._begun: dict[int, tuple[int, int]] = {}
        """shard -> (number of the part, version) at which the history of its present copy begins."""
        self._inherited: dict[int, _Inheritance] = {}
        """shard -> history from before its present copy."""
        self._inherited_bytes = 0
        self.tracks: dict[int, Track] = {}
        self.touched: set[int] = set()
        """Tracked shards with events that `Watches` has not seen yet."""

    def prepare_append(self, positions: dict[int, int]) -> None:
        """A part is about to be applied: if the last segment is full, begin another with the present positions."""
        if not self._segments or self._segments[-1].bytes >= self._segment_bytes:
            self._segments.append(_Segment(self._count, dict(positions)))
            if len(self._segments) > SEGMENTS:
                self._to_free += self._segments.popleft().parts
                self._trim()
        left = FREED_AT_ONCE
        while self._to_free and left > 0:
            left -= len(self._to_free.pop().shards)

    def add(self, part: WritesPart, value_bytes: int) -> None:
        """Add an applied part."""
        segment = self._segments[-1]
        segment.parts.append(part)
        segment.bytes += value_bytes + ROW_BYTES * len(part.shards)
        self._count += 1
        if self.tracks and not self.tracks.keys().isdisjoint(part.shards):
            self._track(part, self.tracks)

    def begin(self, shard: int, version: int) -> None:
        """Begin the history of `shard` at `version`, because its copy was cleared or begins anew."""
        self._begun[shard] = self._count, version
        self._drop_inherited(shard)
        track = self.tracks.pop(shard, None)
        if track is not None:
            self.touched.add(shard)  # watches on this shard must check it

    def floor(self, shard: int) -> int:
        """The version after which every event of `shard` is known."""
        number, version = self._begun.get(shard, (0, 0))
        if not self._reaches_back_to(number):
            return max(version, self._segments[0].floors[shard])
        inherited = self._inherited.get(shard)
        return version if inherited is None else inherited.floor

    def _reaches_back_to(self, number: int) -> bool:
        """Whether every part from `number` on is still kept."""
        return not self._segments or self._segments[0].first <= number

    def inherit(self, shard: int, floor: int, events: Iterable[Event]) -> None:
        """Add a piece of a shard's history from before its present copy, sent by the primary that fills it. All pieces
        together hold every event above `floor`. A fill that begins anew sends them again, from its own floor. Beyond
        `limit_bytes` in total, the older half of the longest is dropped."""
        number, version = self._begun.get(shard, (0, 0))
        if floor >= version or not self._reaches_back_to(number):
            return  # it adds nothing, or this copy's beginning was dropped already
        inherited = self._inherited.get(shard)
        if inherited is None or inherited.upto < floor:  # the sender has dropped the events in between
            self._drop_inherited(shard)
            inherited = self._inherited[shard] = _Inheritance(floor)
        for event in events:
            if inherited.upto < event.version <= version:
                inherited.events.append(event)
                size = ROW_BYTES + size_of(event.value)
                inherited.bytes += size
                self._inherited_bytes += size
        while self._inherited_bytes > self._limit_bytes:
            self._shorten(max(self._inherited, key=lambda one: self._inherited[one].bytes))

    def _shorten(self, shard: int) -> None:
        """Drop the older half of a shard's inherited events."""
        inherited = self._inherited[shard]
        forgotten = inherited.events[: (len(inherited.events) + 1) // 2]
        size = sum(ROW_BYTES + size_of(event.value) for event in forgotten)
        inherited.floor = forgotten[-1].version
        del inherited.events[: len(forgotten)]
        inherited.bytes -= size
        self._inherited_bytes -= size

    def _drop_inherited(self, shard: int) -> None:
        inherited = self._inherited.pop(shard, None)
        if inherited is not None:
            self._inherited_bytes -= inherited.bytes

    def export(self, shards: Collection[int]) -> Iterator[tuple[list[tuple[int, Event]], int]]:
        """Yield the present history of `shards` for a learner, oldest first, each time with the number of rows
        examined. Events dropped meanwhile are included."""
        inherited = [(shard, self._inherited[shard].events) for shard in shards if shard in self._inherited]
        numbered = (enumerate(segment.parts, segment.first) for segment in self._segments)
        parts = [row for rows in numbered for row in rows]
        begun = {shard: self._begun.get(shard, (0, 0))[0] for shard in shards}
        for shard, events in inherited:
            yield [(shard, event) for event in events], len(events)
        for number, part in parts:
            if begun.keys().isdisjoint(part.shards):
                yield [], 1
            else:
                rows = [row for row in _events(part, begun) if number >= begun[row[0]]]
                yield rows, len(part.shards)

    def track(self, tokens: Mapping[int, int], used_ms: float) -> None:
        """Begin to track these shards, each at least from its token on, as far as the events are known. `used_ms`:
        until when they are in use."""
        lacking = {}
        for shard, token in tokens.items():
            known = self.tracks.get(shard)
            if known is None:
                lacking[shard] = Track(max(self.floor(shard), token), used_ms)
            elif self.floor(shard) <= token < known.floor:
                # All that is known, once: after a failover many watches come, each with a token of its own.
                lacking[shard] = Track(self.floor(shard), max(known.used_ms, used_ms))
            else:
                known.used_ms = max(known.used_ms, used_ms)
        if not lacking:
            return
        for shard, track in lacking.items():
            inherited = self._inherited.get(shard)
            if inherited is not None:
                track.events += [event for event in inherited.events if event.version > track.floor]
                self.touched.add(shard)
        for place, segment in enumerate(self._segments):
            after = next(iter(islice(self._segments, place + 1, None)), None)
            if after is not None and all(after.floors[shard] <= track.floor for shard, track in lacking.items()):
                continue  # no event in this segment is needed
            for number, part in enumerate(segment.parts, segment.first):
                if not lacking.keys().isdisjoint(part.shards):
                    self._track(part, lacking, number)
        self.tracks.update(lacking)

    def untrack(self, before_ms: float) -> None:
        """Stop tracking shards that no client has asked for since then."""
        for shard in [shard for shard, track in self.tracks.items() if track.used_ms < before_ms]:
            del self.tracks[shard]

    def _track(self, part: WritesPart, tracks: dict[int, Track], number: int | None = None) -> None:
        """Add a part's events to the tracks. `number`: of an old part, which may be of a former copy."""
        for shard, event in _events(part, tracks):
            track = tracks[shard]
            if number is not None and number < self._begun.get(shard, (0, 0))[0]:
                continue
            if event.version > track.floor:
                track.events.append(event)
                self.touched.add(shard)

    def _trim(self) -> None:
        """The oldest segment was dropped: drop its events from the tracks as well, and inherited history before it."""
        for shard in [shard for shard in self._inherited if not self._reaches_back_to(self._begun[shard][0])]:
            self._drop_inherited(shard)
        for shard, track in self.tracks.items():
            track.floor = max(track.floor, self.floor(shard))
            del track.events[: bisect_right(track.events, track.floor, key=_version_of)]


def _events(part: WritesPart, shards: Container[int]) -> Iterator[tuple[int, Event]]:
    removal = part.batch if part.client == SYSTEM else wire.DELETE_EVENT
    expiries = part.expiries or (0,) * len(part.shards)
    rows = zip(part.shards, part.versions, part.keys, part.values, expiries, strict=True)
    for shard, version, key, value, expires_ms in compress(rows, map(shards.__contains__, part.shards)):
        kind = removal if value is None else wire.PUT_EVENT
        yield shard, Event(version, kind, key, value, expires_ms)
