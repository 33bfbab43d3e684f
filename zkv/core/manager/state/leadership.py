"""Run a `Manager` while this process is the elected leader, and redirect peers while it is not.

The state store replies after milliseconds, or never. The manager keeps stepping meanwhile, but all its output after a
change is held until that change is durable, and is dropped if another manager takes over (SAFETY 1, 39). Each
leadership term has a new `Manager`, so to the nodes a change of leader looks like a restart.

A leader may be able to reach the state store but not its nodes. The nodes then keep asking the standbys for the leader,
which makes one of them take over. While the state store is unavailable no manager can lead, but clients are given the
last known map so that they can find their nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, NamedTuple

from zkv import __version__
from zkv.core.manager.effects import Effect, Persist, Send, StoredState
from zkv.core.manager.manager import Manager
from zkv.core.manager.membership.admission import FrameRefused
from zkv.core.manager.membership.releases import check_client_hello, is_announcement
from zkv.core.manager.state.election import Election, StoreRead, StoreReply, Swap
from zkv.core.manager.state.pages import StatePages
from zkv.core.mapsync.leader_discovery import POLL_MS
from zkv.core.protocol import wire
from zkv.core.protocol.access import Rejections, protocol_refusal
from zkv.core.protocol.addresses import ClientRoute
from zkv.core.protocol.messages import Leader, Refused, Version, encode
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, ShardMap
from zkv.core.transport.token_bucket import TokenBuckets

TAKEOVER_FACTOR: Final = 1.25
"""A silent leader is replaced after this multiple of `dead_ms`."""
ANNOUNCE_MS: Final = 1000.0
"""Interval at which the leader publishes the endpoints of all managers."""
_PULL: Final = bytes((wire.LEADER_PULL,))
"""The kind byte of a LEADER_PULL, which `step` compares with byte 3 of a frame to avoid decoding its header."""


class _Search(NamedTuple):
    """When a member began to look for a leader, and when it last asked."""

    since_ms: float
    last_ms: float


class Leadership:
    """The state machine of one of several managers that share a state store.

    `make_manager(pages, now_ms)` creates the `Manager` for a term. `settings` apply until the state store provides
    some.
    """

    def __init__(
        self, boot: int, endpoint: str, settings: ClusterSettings, make_manager: Callable[[StatePages, float], Manager]
    ) -> None:
        self._boot = boot
        self._make_manager = make_manager
        self._settings = settings
        self.election = Election(boot, endpoint, TAKEOVER_FACTOR * settings.dead_ms)
        self.manager: Manager | None = None
        self.rejections = Rejections()
        self._pages = StatePages({})
        self.durable: StoredState | None = None
        """A recent state that is known to be durable."""
        self._map = ShardMap.empty()
        """The newest map that is known to be durable."""
        self._held: deque[tuple[int, ShardMap, list[Effect]]] = deque()
        """Held output: the number of writes that must be durable first, the map at that point, and the effects."""
        self._leader_requests: dict[int, _Search] = {}
        """By boot id, the members that are looking for a leader."""
        self._map_limiter = TokenBuckets(burst=3, every_ms=500.0)
        self._announce_ms = -inf
        self.next_wake_ms = -inf

    @property
    def has_seen_a_cluster(self) -> bool:
        """Whether a formed cluster has been seen. If so, a state store without one has lost its contents."""
        return self._map.version > 0

    def step(
        self,
        frames: Sequence[tuple[bytes, bytes]],
        now_ms: float,
        probes: Sequence[tuple[int, bool]] = (),
        wall_ms: int = 0,
        layout: str | None = None,
        reply: StoreReply | None = None,
    ) -> tuple[list[Effect], StoreRead | Swap | None]:
        """Take one step, like `Manager.step`. Raises DamagedState.

        Return the effects that may be performed at once, and a request for the state store whose `reply` must be passed
        to a later step.
        """
        election = self.election
        if reply is not None:
            self._on_store_reply(reply, now_ms)
        if self.manager is not None and layout is not None:
            self.manager.placement.offer(layout)
        manager = self.manager if election.is_confirmed(now_ms) else None
        if manager is not None:
            ours = [(route, frame) for route, frame in frames if frame[wire.KIND_SLICE] != _PULL]
            frames = [(route, frame) for route, frame in frames if frame[wire.KIND_SLICE] == _PULL]
            self._hold(manager, manager.step(ours, now_ms, probes, wall_ms))
        effects = self._release()
        effects += self._reply_directly(frames, now_ms, leads=manager is not None)
        if manager is not None and now_ms >= self._announce_ms:
            self._announce_ms = now_ms + ANNOUNCE_MS
            effects += manager.broadcast(self._leader_frame(0, leads=True))
        request = None
        if now_ms >= election.next_wake_ms:
            request = election.request(now_ms, self._leaderless_since_ms(now_ms))
        own_wake_ms = manager.next_wake_ms if manager else now_ms + ANNOUNCE_MS
        self.next_wake_ms = min(election.next_wake_ms, own_wake_ms)
        return effects, request

    def _on_store_reply(self, reply: StoreReply, now_ms: float) -> None:
        election = self.election
        known = self.election.pages
        election.on_reply(reply, now_ms)
        if election.pages is not known:
            self._pages = StatePages(election.pages)
            stored = self._pages.stored
            if stored is not None:
                self._map = stored.map
                self._settings = stored.settings
                election.takeover_ms = TAKEOVER_FACTOR * stored.settings.dead_ms
                self.durable = stored
        if not election.leads:
            self.manager = None
            self._held.clear()
        elif self.manager is None:
            self.manager = self._make_manager(self._pages, now_ms)
            self.manager.rejections = self.rejections
            self.manager.recovery.is_sure = election.is_sure
            self._leader_requests.clear()
        elif election.durable == election.writes:
            self.durable = self._pages.stored

    def _hold(self, manager: Manager, effects: list[Effect]) -> None:
        has_newest_map = manager.recovery.is_done or manager.recovery.is_sure
        self.election.is_sure = bool(manager.map.version) and has_newest_map
        pages = self._pages.write(effects)
        if pages:
            self.election.write(pages)
            # The standbys take changed timers from these pages, and expect renewals at that rate.
            self.election.takeover_ms = TAKEOVER_FACTOR * manager.settings.dead_ms
        if effects:
            self._held.append((self.election.writes, manager.map, effects))

    def _release(self) -> list[Effect]:
        free: list[Effect] = []
        while self._held:
            writes, map, effects = self._held[0]
            if not self._are_durable(writes):
                break
            self._held.popleft()
            self._map = map
            free += [effect for effect in effects if not isinstance(effect, Persist)]
        return free

    def _are_durable(self, writes: int) -> bool:
        """Return whether the state store has the first `writes` writes, so that peers may learn of them (SAFETY 39)."""
        return writes <= self.election.durable

    def _reply_directly(self, frames: Sequence[tuple[bytes, bytes]], now_ms: float, *, leads: bool) -> list[Effect]:
        """Reply to the frames that are not passed to a `Manager`, once per connection."""
        replies: dict[tuple[bytes, int], bytes] = {}
        map = self._map
        for route, frame in frames:
            try:
                header = wire.decode_header(frame)
            except wire.Malformed:
                self.rejections.add(route, frame, now_ms)
                refusal = protocol_refusal(frame) if route else None
                if refusal:
                    replies[route, wire.REFUSED] = refusal
                continue
            if not route:
                continue
            if header.kind == wire.VERSION_PULL and not isinstance(route, ClientRoute):
                replies[route, wire.VERSION] = encode(Version(__version__), map.cluster, self._boot, header.sender, 0)
                continue
            replies[route, wire.LEADER] = self._leader_frame(header.sender, leads=leads)
            if header.sender in map.members and not isinstance(route, ClientRoute):
                if not leads:
                    self._record_leader_request(header.sender, now_ms)
            elif header.kind == wire.HELLO and self._may_send_map(route, now_ms):
                replies[route, wire.MAP] = self._map_or_refusal(header.sender, frame)
        return [Send(route, frame) for (route, _), frame in replies.items()]

    def _may_send_map(self, route: bytes, now_ms: float) -> bool:
        """Return whether a client gets the last known map. If so, this counts against its rate limit."""
        if not self.election.trouble:
            return False  # the state store works, so the client can get the map from a leader
        if not self._map.version:
            return False
        return self._map_limiter.take(route, now_ms)

    def _map_or_refusal(self, client: int, hello: bytes) -> bytes:
        """Return the last known map, or the refusal that a leader would send to a client that is too old."""
        map = self._map
        try:
            if not is_announcement(hello):
                check_client_hello(hello)
        except FrameRefused as refusal:
            return encode(Refused.of_message(refusal.code, refusal.text), map.cluster, self._boot, client, 0)
        return wire.encode_header(wire.MAP, map.cluster, self._boot, client, map.version) + wire.pack(map.to_wire())

    def _leader_frame(self, target: int, *, leads: bool) -> bytes:
        message = Leader(leads, self.election.head.managers, self.election.trouble[: wire.REASON_CHARS])
        return encode(message, self._map.cluster, self._boot, target, 0)

    def _record_leader_request(self, boot: int, now_ms: float) -> None:
        search = self._leader_requests.get(boot)
        since_ms = now_ms if search is None else search.since_ms
        self._leader_requests[boot] = _Search(since_ms, now_ms)

    def _leaderless_since_ms(self, now_ms: float) -> float:
        """Return since when more than half of the members that are up have been looking for a leader without
        interruption.
        """
        if not self._leader_requests:
            return inf
        lately_ms = now_ms - 3 * max(POLL_MS, self._settings.heartbeat_ms)
        self._leader_requests = {
            boot: search for boot, search in self._leader_requests.items() if search.last_ms > lately_ms
        }
        up = [boot for boot, member in self._map.members.items() if member.state == UP] or self._map.living
        since_ms = sorted(self._leader_requests[boot].since_ms for boot in up if boot in self._leader_requests)
        return since_ms[len(up) // 2] if len(since_ms) > len(up) // 2 else inf
