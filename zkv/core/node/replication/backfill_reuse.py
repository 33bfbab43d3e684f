"""Avoid sending a restarted node the large values that it still has (SAFETY 20).

A restarted node's outdated copies are cleared and backfilled like any other. Their large values are retained for a
while, each under a *digest* of its version and content. As a learner, the node offers these digests to the primary,
which then sends the digest instead of the value, much as rsync does with blocks. The primary alone determines the
contents of the new copy, so a lost or late offer costs only time.

Offered values are retained for as long as this node is a learner of their shard. The others are dropped after a timeout
or when memory is short.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import islice
from typing import Any, Final

import xxhash

from zkv.core.node.storage.entries import StoredEntry, is_large
from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import BackfillPart, Offer
from zkv.core.shardmap import Shard

RETENTION_MS: Final = 120_000.0
"""How long the values of a shard are retained while this node is not its learner."""
MAX_OFFERED: Final = 30_000
"""Maximum number of values retained per shard, so that their digests fit into one frame."""


def digest(version: int, value: Any) -> int:
    """Return the digest that identifies a large value."""
    return xxhash.xxh3_64_intdigest(wire.pack(value), seed=version)


def replace_with_digests(versions: Sequence[int], values: Sequence[Any], offered: Container[int]) -> list[Any]:
    """Return a chunk's values with each offered one replaced by `[digest]`. A real value is never a list."""
    return [
        [name] if is_large(value) and (name := digest(version, value)) in offered else value
        for version, value in zip(versions, values, strict=True)
    ]


class ReusableValues:
    """The large values that one node had in memory after WAL recovery."""

    def __init__(self) -> None:
        self._values: dict[int, dict[int, Any]] = {}
        """Shard -> digest -> value."""
        self._bytes: dict[int, int] = {}
        self._waiting: dict[int, float] = {}
        """Shard -> when its copy was cleared, for the shards that are not being backfilled."""

    def keep(self, shard: int, entries: Iterable[StoredEntry]) -> None:
        """Retain the large values of a recovered copy, which may turn out to be outdated."""
        long = islice((entry for entry in entries if type(entry) is tuple), MAX_OFFERED)
        if values := {digest(version, value): value for version, value, _ in long}:
            self._values[shard], self._bytes[shard] = values, sum(map(size_of, values.values()))

    def on_shard_changed(self, shard: int, entry: Shard, boot: int, now_ms: float) -> Offer | None:
        """Return the offer to send to the primary of a shard whose map entry has changed, or None.

        `boot` is this node's boot id. Call this only once the map no longer assigns the shard to an earlier boot.
        """
        if shard not in self._values:
            return None
        if boot in entry.learners:
            self._waiting.pop(shard, None)
            return Offer(shard, entry.epoch, list(self._values[shard]))
        if boot in entry.replicas:
            self._drop(shard)
        else:
            self._waiting.setdefault(shard, now_ms)
        return None

    def resolve_digests(self, part: BackfillPart) -> BackfillPart:
        """Return a chunk with its digests replaced by their values. Raises one of `wire.UNPARSABLE`."""
        if list not in set(map(type, part.values)):
            return part
        known = self._values[part.shard]
        return part._replace(values=[known[value[0]] if type(value) is list else value for value in part.values])

    def tick(self, now_ms: float, room_bytes: float) -> None:
        """Drop the values that have waited too long or do not fit into `room_bytes`."""
        for shard, since_ms in list(self._waiting.items()):
            room_bytes -= self._bytes[shard]
            if room_bytes < 0 or now_ms - since_ms >= RETENTION_MS:
                self._drop(shard)

    def _drop(self, shard: int) -> None:
        del self._values[shard], self._bytes[shard]
        self._waiting.pop(shard, None)
