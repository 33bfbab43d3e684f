"""Frames from a client that impersonates members, with full knowledge of their state (SAFETY 38).

If a core accepted one of these frames, the other checks would find a live node declared dead, or a lease granted to the
client. The forger draws no random numbers and receives no replies, so it does not otherwise affect a run.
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
"""Forged frames are added to one step in this many."""


def for_manager(shard_map: ShardMap) -> Iterable[tuple[bytes, bytes]]:
    """Yield forged reports that a primary is dead and that its backup cannot reach it."""
    for entry in shard_map.shards[:1]:
        yield ROUTE, encode(Dead([entry.primary]), shard_map.cluster, 2**32, 0, shard_map.version)
        yield ROUTE, encode(Accuse([entry.primary]), shard_map.cluster, entry.replicas[-1], 0, shard_map.version)


def for_node(node: Node) -> Iterable[tuple[bytes, bytes]]:
    """Yield forged lease requests from the node's primaries, which claim that everything is committed."""
    for owner in sorted(node.state.peers.primaries):
        yield ROUTE, encode(Lease(0, 2**40), node.map.cluster, owner, node.boot, node.map.version)
