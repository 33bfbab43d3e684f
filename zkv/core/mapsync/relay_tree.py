"""Relay maps through a tree of nodes in a large cluster, so that no process sends a map more than a few times.

The map grows with the number of nodes, so sending it to every node would cost the manager quadratic work. Instead, the
manager assigns each node a *relay*, a member that joined before it, and publishes only the version of a large change.
All nodes then request the change from their relays, and each relay replies as soon as it has the change itself.

Safety does not depend on the tree: a map may come from any member, or late (SAFETY 4). Nor does progress: a node still
asks peers that show a newer map, and asks the manager if its relay takes too long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final

from zkv.core.mapsync.follower import Follower, MapUpdate
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import Relay
from zkv.core.protocol.wire import Header
from zkv.core.shardmap import UP, Delta, Member, ShardMap, is_large

FAN_OUT: Final = 16
"""Number of children of the manager and of each relay."""
SHORT_BYTES: Final = 1024
"""Largest delta that the manager of a large cluster broadcasts itself."""
URGENT_BYTES: Final = 64 * 1024
"""Replaces `SHORT_BYTES` for a delta that reports a failed member."""
RELAY_TIMEOUT_MS: Final = 400.0
"""How long a node waits for its relay before it asks the manager."""
WAITING_LIMIT: Final = 1024
"""Maximum number of deferred map requests. Beyond it, the oldest is dropped without a reply."""


def is_published(delta: Delta, size: int, map: ShardMap) -> bool:
    """Return whether the manager broadcasts a delta of `size` bytes itself.

    The limit is higher for a delta that reports failures, because clients are waiting for it and the failed nodes may
    be relays.
    """
    is_urgent = any(member.state != UP for member in delta.members)
    limit_bytes = URGENT_BYTES if is_urgent else SHORT_BYTES
    return size <= limit_bytes or not is_large(len(map.members), len(map.shards))


class RelayTree:
    """The members as an array-backed tree, in the order in which they joined."""

    def __init__(self) -> None:
        self._boots: list[int] = []
        self._positions: dict[int, int] = {}

    def add(self, boot: int) -> None:
        """Add a leaf."""
        self._positions[boot] = len(self._boots)
        self._boots.append(boot)

    def relay_of(self, boot: int, members: Mapping[int, Member]) -> Relay:
        """Return the nearest ancestor that is up, or an empty `Relay` if that is the manager."""
        parent = self._positions[boot] // FAN_OUT - 1
        while parent >= 0:  # the manager is at -1
            member = members[self._boots[parent]]
            if member.state == UP:
                return Relay(member.boot, member.endpoint)
            parent = parent // FAN_OUT - 1
        return Relay()


class RelayingFollower(Follower):
    """A node's `Follower`, which asks its relay instead of the manager and defers the requests of its children."""

    __slots__ = ("_behind_ms", "_waiting", "relay")

    def __init__(self, send_pull: Callable[[Address], None], min_backoff_ms: float) -> None:
        super().__init__(send_pull, min_backoff_ms)
        self.relay = Relay()
        self._behind_ms = inf
        """The time of the first request for a newer map since the last one was installed."""
        self._waiting: dict[Address, Header] = {}

    def pull(self, sources: Iterable[Address], now_ms: float) -> None:
        if self.relay.boot:
            self._behind_ms = min(self._behind_ms, now_ms)
            if now_ms < self._behind_ms + RELAY_TIMEOUT_MS:
                sources = [self.relay.boot if source == MANAGER else source for source in sources]
        super().pull(sources, now_ms)

    def bypass(self) -> None:
        """Request the next map directly from the manager."""
        self._behind_ms = -inf

    def on_installed(self, update: MapUpdate) -> None:
        super().on_installed(update)
        self._behind_ms = inf
        if self.relay.boot:
            self.pulls.on_reply(self.relay.boot)  # a peer may have delivered the map first
            member = update.map.members.get(self.relay.boot)
            if member is None or member.state != UP:
                self.relay = Relay()

    def defer_pull(self, source: Address, request: Header) -> None:
        """Hold a MAP_PULL until `take_due_pulls` finds a map that satisfies it."""
        self._waiting[source] = request
        if len(self._waiting) > WAITING_LIMIT:
            del self._waiting[next(iter(self._waiting))]

    def take_due_pulls(self, known: ShardMap) -> list[tuple[Address, Header]]:
        """Remove and return the deferred requests that `known` satisfies.

        A node's first map must list that node. Any other map predates its JOIN or was not made by its manager.
        """
        return [
            (source, self._waiting.pop(source))
            for source, request in list(self._waiting.items())
            if known.version > request.map_version and (request.map_version or request.sender in known.members)
        ]
