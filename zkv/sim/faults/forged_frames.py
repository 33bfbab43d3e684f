"""Somebody with a client's key who sends what only members may, and knows all that they know (SAFETY 38).

If one of his frames counted, the other checks would find a living node taken for dead, or a lease granted to
him. He draws no random numbers and gets no answers, so a run is the same with him and without.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from zkv.core.node.node import Node
from zkv.core.protocol.addresses import ClientRoute
from zkv.core.protocol.messages import Accuse, Dead, Lease, encode
from zkv.core.shardmap import ShardMap

ROUTE: Final = ClientRoute(b"forger")
STEP_INTERVAL: Final = 50
"""He has frames in one of so many turns."""


def for_manager(shard_map: ShardMap) -> Iterable[tuple[bytes, bytes]]:
    """That a primary is dead, and that its backup cannot reach it."""
    for entry in shard_map.shards[:1]:
        yield ROUTE, encode(Dead([entry.primary]), shard_map.cluster, 2**32, 0, shard_map.version)
        yield ROUTE, encode(Accuse([entry.primary]), shard_map.cluster, entry.replicas[-1], 0, shard_map.version)


def for_node(node: Node) -> Iterable[tuple[bytes, bytes]]:
    """In the name of its primaries: that all is committed."""
    for owner in sorted(node.primaries):
        yield ROUTE, encode(Lease(0, 2**40), node.map.cluster, owner, node.boot, node.map.version)
