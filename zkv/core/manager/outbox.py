"""Queue the manager's replies during a step, and encode them at its end.

Replies are built last, so that they show only state that is durable by the time they are sent. Those that are expensive
to build (WELCOME, STATUS and maps) are sent at most once per route and step, however many requests have arrived.

An empty route stands for the heartbeat socket, on which no reply is possible.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final

from zkv.core.manager.effects import Publish, Send
from zkv.core.mapsync.delta_cache import DeltaCache
from zkv.core.mapsync.relay_tree import is_published
from zkv.core.protocol import messages, wire
from zkv.core.shardmap import Delta, ShardMap
from zkv.core.transport.token_bucket import TokenBuckets

MAPS_BYTES: Final = 32 * 1024 * 1024
"""Bytes of maps sent in one step. A thousand nodes may ask at once; the remaining ones are served in later steps."""

Message = tuple[Any, ...]


class Outbox:
    """The pending replies, and the encoded forms of recent maps."""

    def __init__(self, boot: int) -> None:
        self._boot = boot
        self._replies: list[tuple[bytes, int, Message]] = []
        """(route, target, message)"""
        self._protocol_refusals: dict[bytes, bytes] = {}
        """By route, the encoded reply to a peer that uses another protocol version."""
        self._deferred: dict[tuple[bytes, type[Message]], int] = {}
        """By route and type of message, the target of a reply that is built at the end of the step."""
        self._time_requests: dict[bytes, float | None] = {}
        """For each route that has requested a WELCOME, the time to echo, if the request had one."""
        self._map_requests: dict[bytes, tuple[int, int]] = {}
        """By route, the target and the map version that it already has."""
        self._repeats = TokenBuckets(burst=3, every_ms=500.0)
        self._packed_map = b""
        """The encoding of the map with `_packed_version`. All nodes may request it after a change."""
        self._packed_version = -1
        self._deltas = DeltaCache()

    @property
    def has_backlog(self) -> bool:
        """Whether map requests are left over for the next step."""
        return bool(self._map_requests)

    def reply(self, route: bytes, target: int, message: Message) -> None:
        """Queue `message`."""
        if route:
            self._replies.append((route, target, message))

    def reply_deferred(self, route: bytes, target: int, kind: type[Message]) -> None:
        """Queue a message of type `kind`, to be built by `flush`."""
        if route:
            self._deferred[route, kind] = target

    def welcome(self, route: bytes, target: int, sent_ms: float | None) -> None:
        """Queue the WELCOME that answers a request. Only such a WELCOME has the time (SAFETY 28)."""
        self.reply_deferred(route, target, messages.Welcome)
        self._time_requests[route] = sent_ms

    def send_map(self, route: bytes, target: int, known: int = 0) -> None:
        """Queue the map, or only the changes since version `known` if they are cached."""
        if route:
            self._map_requests.setdefault(route, (target, known))

    def refuse(self, route: bytes, header: wire.Header, code: int, text: str) -> None:
        """Queue a REFUSED, unless the refused frame is a heartbeat, a WORKING or itself a REFUSED."""
        if header.kind not in (wire.REFUSED, wire.HEARTBEAT, wire.WORKING):
            self.reply(route, header.sender, messages.Refused.of_message(code, text[: wire.REASON_CHARS]))

    def refuse_protocol(self, route: bytes, frame: bytes) -> None:
        """Queue a refusal that is already encoded in the peer's protocol version."""
        self._protocol_refusals[route] = frame

    def allow_repeat(self, request: Hashable, now_ms: float) -> bool:
        """Rate-limit repeated requests for the map, and return whether to serve this one.

        A repeat usually means that the previous reply is still in flight. Serving every queued request would fill a
        slow link with maps for many seconds.
        """
        return self._repeats.take(request, now_ms)

    def publish_delta(self, delta: Delta, map: ShardMap) -> Publish | None:
        """Cache the change that led to `map`, and return its broadcast, or None if nodes should request it instead."""
        packed = wire.pack(delta.to_wire())
        self._deltas.add(delta, packed, map)
        if not is_published(delta, len(packed), map):
            return None
        return Publish(wire.encode_header(wire.MAP_DELTA, map.cluster, self._boot, 0, delta.version) + packed)

    def clear_map_cache(self) -> None:
        """Discard the cached encodings, because the map was replaced."""
        self._packed_map = b""
        self._packed_version = -1
        self._deltas = DeltaCache()

    def encode(self, message: Message, map: ShardMap, target: int = 0) -> bytes:
        """Return the frame for `message`, with the version of `map` in its header."""
        return messages.encode(message, map.cluster, self._boot, target, map.version)

    def flush(self, map: ShardMap, now_ms: float, build: Callable[[type[Message]], Message]) -> list[Send]:
        """Return the queued replies. `build` is called once for each type of deferred message."""
        refusals = self._protocol_refusals
        replies = self._replies
        deferred = self._deferred
        self._protocol_refusals = {}
        self._replies = []
        self._deferred = {}
        built = {kind: build(kind) for kind in dict.fromkeys(kind for _, kind in deferred)}
        replies += [
            (route, target, self._timed(built[kind], route, now_ms)) for (route, kind), target in deferred.items()
        ]
        self._time_requests.clear()
        sends = [Send(route, frame) for route, frame in refusals.items()]
        sends += [Send(route, self.encode(message, map, target)) for route, target, message in replies]
        sent_bytes = 0
        while self._map_requests and sent_bytes < MAPS_BYTES:
            route = next(iter(self._map_requests))
            target, known = self._map_requests.pop(route)
            if known == map.version or self.allow_repeat((route, target, known), now_ms):
                frames = self._map_frames(map, target, known)
                sends += [Send(route, frame) for frame in frames]
                sent_bytes += sum(len(frame) for frame in frames)
        return sends

    def _timed(self, message: Message, route: bytes, now_ms: float) -> Message:
        """Return a deferred message as `route` gets it: a WELCOME echoes its request, or else has no time."""
        if not isinstance(message, messages.Welcome):
            return message
        if route not in self._time_requests:
            return message._replace(cluster_ms=0)
        sent_ms = self._time_requests[route]
        return message if sent_ms is None else message._replace(echo=messages.Echo(sent_ms, now_ms))

    def _map_frames(self, map: ShardMap, target: int, known: int) -> list[bytes]:
        """Return frames with the changes since version `known`, or else one with the whole map."""
        kind = wire.MAP_DELTA
        bodies = self._deltas.since(known)
        if 0 < known == map.version:
            kind = wire.MAP
            bodies = [wire.pack(None)]  # the version in the header confirms the peer's map
        elif not bodies:
            if self._packed_version != map.version:
                self._packed_map = wire.pack(map.to_wire())
                self._packed_version = map.version
            kind = wire.MAP
            bodies = [self._packed_map]
        header = wire.encode_header(kind, map.cluster, self._boot, target, map.version)
        return [header + body for body in bodies]
