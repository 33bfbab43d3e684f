"""Saves a node that comes back from being sent the long values that it still has (SAFETY 20).

Its copies are outdated, so they are cleared and filled like any other. But their long values are kept aside for a
while, each under a *digest* of its version and content. A learner offers these digests to the primary, which then sends
the digest in place of such a value (as rsync does with blocks). So the primary alone says what the new copy holds, and
an offer that is lost or late only costs time.

What was offered stays as long as this node is a learner of its shard. The rest goes when memory is short.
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
"""How long the values of a shard wait for this node to become its learner."""
MAX_OFFERED: Final = 30_000
"""Values of one shard: their digests fit into one frame."""


def digest(version: int, value: Any) -> int:
    """What stands for a long value."""
    return xxhash.xxh3_64_intdigest(wire.pack(value), seed=version)


def replace_with_digests(versions: Sequence[int], values: Sequence[Any], offered: Container[int]) -> list[Any]:
    """The values of a chunk, with `[digest]` for those that the learner has. No value is a list."""
    return [
        [name] if is_large(value) and (name := digest(version, value)) in offered else value
        for version, value in zip(versions, values, strict=True)
    ]


class ReusableValues:
    """The long values that one node had in memory when it had read its log."""

    def __init__(self) -> None:
        self._values: dict[int, dict[int, Any]] = {}
        """Shard -> digest -> value."""
        self._bytes: dict[int, int] = {}
        self._waiting: dict[int, float] = {}
        """Shard whose copy was cleared, and that is not being filled -> since when."""

    def keep(self, shard: int, entries: Iterable[StoredEntry]) -> None:
        """Note the values of a copy that may turn out to be outdated."""
        long = islice((entry for entry in entries if type(entry) is tuple), MAX_OFFERED)
        if values := {digest(version, value): value for version, value, _ in long}:
            self._values[shard], self._bytes[shard] = values, sum(map(size_of, values.values()))

    def on_shard_changed(self, shard: int, entry: Shard, boot: int, now_ms: float) -> Offer | None:
        """Note a shard's new entry, which names no former start. Return what to offer its primary."""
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
        """A chunk with values in place of digests. Raises one of `wire.UNPARSABLE`."""
        if list not in set(map(type, part.values)):
            return part
        known = self._values[part.shard]
        return part._replace(values=[known[value[0]] if type(value) is list else value for value in part.values])

    def tick(self, now_ms: float, room_bytes: float) -> None:
        """Drop what has waited for too long, or has no room."""
        for shard, since_ms in list(self._waiting.items()):
            room_bytes -= self._bytes[shard]
            if room_bytes < 0 or now_ms - since_ms >= RETENTION_MS:
                self._drop(shard)

    def _drop(self, shard: int) -> None:
        del self._values[shard], self._bytes[shard]
        self._waiting.pop(shard, None)
