"""What the parts of a client's core share: identity, clock, shard map, links to nodes, and frames to be sent."""

from __future__ import annotations

from collections import Counter
from typing import Any

from zkv.core.client.calls import Call
from zkv.core.client.feature_gate import FeatureGate
from zkv.core.client.links import Link
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import KIND_OF, packed
from zkv.core.shardmap import ShardMap


class ClientState:
    """Data without logic. The parts read and write it during a step."""

    def __init__(self, client: int) -> None:
        self.client = client
        self.map = ShardMap.empty()
        self.now_ms = 0.0
        self.links: dict[int, Link] = {}
        """By boot id of the node."""
        self.gate = FeatureGate()
        self.finished: list[Call] = []
        """Calls that ended in the last step."""
        self.counts: Counter[str] = Counter()
        """What was sent: requests, operations, retries, hedges."""
        self.tick_due = False
        """Whether this turn, or the next, must run the periodic tasks, although none of them is due."""
        self.due_ms = float("-inf")
        """When a periodic task is due."""
        self.out: list[tuple[Address, bytes]] = []

    def send(self, to: Address, message: tuple[Any, ...]) -> None:
        """Queue one message (`zkv.core.protocol.messages`)."""
        self.send_packed(to, KIND_OF[type(message)], packed(message))

    def send_packed(self, to: Address, kind: int, body: bytes) -> None:
        """Queue one message whose body is packed already."""
        target = to if isinstance(to, int) and to != MANAGER else 0
        self.out.append((to, wire.encode_header(kind, self.map.cluster, self.client, target, self.map.version) + body))
