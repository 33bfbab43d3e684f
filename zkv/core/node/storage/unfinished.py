"""Remember the collections that REPLACE is building at a primary (SAFETY 51).

Their members are in the store as garbage, which the primary does not collect while they are listed here. The list is
not replicated, so a new primary collects them, and the client begins again.

Invariant: a collection that has left the list never returns to it, because some of its members may be gone.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from zkv.core.keys import member_prefix
from zkv.core.protocol import replacements
from zkv.core.protocol.collections import Header
from zkv.core.shardmap import ShardMap

PER_NAMESPACE: Final = 16
"""Maximum number of unfinished collections of one namespace at one node. A load builds one at a time."""


class Unfinished(NamedTuple):
    """A collection that has had some of its instalments."""

    header: Header
    stream_state: bytes | None
    """The state of a stream is stored last, because it counts even as garbage (SAFETY 54)."""
    instalments: int
    epoch: int
    used_ms: float


class UnfinishedCollections(dict[tuple[int, str | bytes], Unfinished]):
    """(shard, key) -> the collection that is to replace that key."""

    def anchors_in(self, shard: int) -> set[bytes]:
        """Return the anchors of those in a shard."""
        return {member_prefix(shard, each.header.generation) for (at, _), each in self.items() if at == shard}

    def drop_stale(self, shard_map: ShardMap, now_ms: float) -> None:
        """Drop those whose client is silent, or whose shard may have had another primary."""
        for (shard, key), each in list(self.items()):
            if each.epoch != shard_map.shards[shard].epoch or now_ms >= each.used_ms + replacements.IDLE_MS:
                del self[shard, key]

    def drop_shard(self, shard: int) -> None:
        """Drop those of a shard whose copy is cleared."""
        for name in [name for name in self if name[0] == shard]:
            del self[name]
