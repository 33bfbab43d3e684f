"""In a large cluster nodes pass maps on in a tree, so that nobody sends one more than a few times (pure).

The map grows with the number of nodes, so to send it to each would cost the manager their square. Instead it names each
node a *relay*, a member that has joined before it, and of a long change it publishes only the version. Then all ask
their relays at once, and each relay answers as soon as it knows the change itself.

Safety does not depend on the tree: a map may come from any member, or late (SAFETY 4). Nor does progress: a node still
asks the peers that show a newer map, and the manager if its relay takes too long.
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
"""So many nodes ask the manager, and each relay."""
SHORT_BYTES: Final = 1024
URGENT_BYTES: Final = 64 * 1024
RELAY_TIMEOUT_MS: Final = 400.0
"""How long a node waits for its relay."""
WAITING_LIMIT: Final = 1024


def is_published(delta: Delta, size: int, map: ShardMap) -> bool:
    """Whether the manager sends everybody a change of `size` bytes itself. One that tells of failures may be longer:
    clients wait for it, and the tree has holes."""
    is_urgent = any(member.state != UP for member in delta.members)
    return size <= (URGENT_BYTES if is_urgent else SHORT_BYTES) or not is_large(len(map.members), len(map.shards))


class RelayTree:
    """The members as a heap, in the order in which they have joined."""

    def __init__(self) -> None:
        self._boots: list[int] = []
        self._positions: dict[int, int] = {}

    def add(self, boot: int) -> None:
        """Add a leaf."""
        self._positions[boot] = len(self._boots)
        self._boots.append(boot)

    def relay_of(self, boot: int, members: Mapping[int, Member]) -> Relay:
        """The nearest ancestor that is up."""
        position = self._positions[boot]
        while (position := position // FAN_OUT - 1) >= 0:
            if (member := members[self._boots[position]]).state == UP:
                return Relay(member.boot, member.endpoint)
        return Relay()


class RelayingFollower(Follower):
    """A node's `Follower`: asks its relay instead of the manager, and keeps the questions of those that ask it."""

    __slots__ = ("_behind_ms", "_waiting", "relay")

    def __init__(self, send_pull: Callable[[Address], None], min_backoff_ms: float) -> None:
        super().__init__(send_pull, min_backoff_ms)
        self.relay = Relay()
        self._behind_ms = inf
        """Since when it has asked for a newer map."""
        self._waiting: dict[Address, Header] = {}

    def pull(self, sources: Iterable[Address], now_ms: float) -> None:
        if self.relay.boot:
            self._behind_ms = min(self._behind_ms, now_ms)
            if now_ms < self._behind_ms + RELAY_TIMEOUT_MS:
                sources = [self.relay.boot if source == MANAGER else source for source in sources]
        super().pull(sources, now_ms)

    def bypass(self) -> None:
        """Ask the manager itself for the next map."""
        self._behind_ms = -inf

    def on_installed(self, update: MapUpdate) -> None:
        super().on_installed(update)
        self._behind_ms = inf
        if self.relay.boot:
            self.pulls.on_reply(self.relay.boot)  # a peer may have been quicker
            member = update.map.members.get(self.relay.boot)
            if member is None or member.state != UP:
                self.relay = Relay()

    def defer_pull(self, source: Address, request: Header) -> None:
        """Keep a MAP_PULL until it is `due`."""
        self._waiting[source] = request
        if len(self._waiting) > WAITING_LIMIT:
            del self._waiting[next(iter(self._waiting))]

    def take_due_pulls(self, known: ShardMap) -> list[tuple[Address, Header]]:
        """Take out the questions to which `known` is an answer. A node's first map has to name it: another one is older
        than its JOIN, or was not made by its manager."""
        return [
            (source, self._waiting.pop(source))
            for source, request in list(self._waiting.items())
            if known.version > request.map_version and (request.map_version or request.sender in known.members)
        ]
