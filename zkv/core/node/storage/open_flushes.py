"""Remember which values stem from before a flush, although they have been written since.

The *origin* of an entry is the version at which its contents began. A put gives a key a new origin. An *update*, such
as an increment, a touch or a compare-and-swap, keeps the origin. A flush deletes the keys whose origin does not exceed
the position that their shard had when it began. The origin of a collection is its generation. That of another value is
not stored, so the primary remembers it here while a flush is open.

Invariant: while a flush is open in a shard, each key under its prefix whose origin does not exceed its position has an
`origin_of` that does not either. No `origin_of` is ever lower than the true origin.

Nothing here is replicated. A flush that is not open at the present primary therefore cannot judge the values that were
written after its position. It keeps them, and fails.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final, NamedTuple

from zkv.core.limits import MIB
from zkv.core.node.entries import header_in, is_tombstone, version_of
from zkv.core.node.sizes import size_of
from zkv.core.node.storage.selections import is_selected
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.tables import Key
from zkv.core.protocol.collections import is_header
from zkv.core.protocol.messages import WritesPart

MAX_AGE_MS: Final = 3_600_000.0
"""A flush whose client has not ended it is closed after this time."""
MAX_FLUSHES: Final = 256
MAX_POSITIONS: Final = 2**21
"""Beyond this number of open flushes, or of flushes times shards, the oldest is closed."""
MAX_BYTES: Final = 64 * MIB
"""If the origins need more memory, the flushes are closed in the shard that would add another."""
ORIGIN_BYTES: Final = 160
"""The memory of one origin, without the text of its key."""


class FlushName(NamedTuple):
    """The identity of a flush."""

    client: int
    number: int
    prefix: Key


class _Flush(NamedTuple):
    opened_ms: float
    positions: dict[int, int]
    """Shard -> its position when the flush began."""


class OpenFlushes:
    """The flushes that are open in the shards of which one node is the primary."""

    def __init__(self, store: Store, shards: int) -> None:
        self._store = store
        self._max_flushes = min(MAX_FLUSHES, MAX_POSITIONS // shards)
        self.flushes: dict[FlushName, _Flush] = {}
        """Oldest first. Read-only for other classes, which need not report any write while it is empty."""
        self._newest: dict[int, int] = {}
        """Shard -> a version that the position of no open flush exceeds."""
        self._origins: defaultdict[int, dict[Key, int]] = defaultdict(dict)
        """Shard -> key -> origin, of the values that were updated after the position of an open flush."""
        self._bytes = 0

    def open(self, name: FlushName, shards: Iterable[int], now_ms: float) -> Mapping[int, int]:
        """Open a flush in some shards, and return its positions by shard. A retry gets the same positions."""
        if name not in self.flushes:
            if len(self.flushes) >= self._max_flushes:
                self.close(next(iter(self.flushes)))
            self.flushes[name] = _Flush(now_ms, {})
        positions = self.flushes[name].positions
        for shard in shards:
            self._newest[shard] = self._store.positions[shard]
            positions.setdefault(shard, self._newest[shard])
        return positions

    def close(self, name: FlushName) -> None:
        """Close a flush in all shards, if it is open."""
        self.flushes.pop(name, None)
        if not self.flushes:
            self._newest.clear()
            self._origins.clear()
            self._bytes = 0

    def close_abandoned(self, now_ms: float) -> None:
        """Close the flushes that are older than `MAX_AGE_MS`."""
        for name, flush in list(self.flushes.items()):
            if now_ms > flush.opened_ms + MAX_AGE_MS:
                self.close(name)

    def close_shards(self, shards: Iterable[int]) -> None:
        """Close all flushes in these shards. This must happen whenever another primary may write to them."""
        for shard in self._newest.keys() & shards:
            del self._newest[shard]
            for flush in self.flushes.values():
                flush.positions.pop(shard, None)
            self._bytes -= _size_of_origins(self._origins.pop(shard, ()))

    def is_open(self, shard: int, key: Key, position: int) -> bool:
        """Return whether a flush that selects this key has been open ever since its shard had this position."""
        return any(
            flush.positions.get(shard) == position and is_selected(name.prefix, key)
            for name, flush in self.flushes.items()
        )

    def origin_of(self, shard: int, key: Key) -> int:
        """Return the origin of a stored entry as far as it is known, and otherwise its version."""
        entry = self._store.entry(shard, key)
        header = header_in(entry)
        if header is not None:
            return min(header.generation, version_of(entry))
        return self._origins[shard].get(key, version_of(entry))

    def before_write(self, part: WritesPart, updated: Container[Key]) -> None:
        """Record writes that are about to be applied. They update the keys in `updated`, and replace the others."""
        if not (updated or self._bytes):  # there is no origin to record, and none to forget
            return
        for shard, key, value in zip(part.shards, part.keys, part.values, strict=True):
            if key in updated and not is_header(value):  # a header holds its own origin, the generation
                self._record_update(shard, key)
            else:
                self._forget(shard, key)

    def _forget(self, shard: int, key: Key) -> None:
        if self._origins[shard].pop(key, None) is not None:
            self._bytes -= _size_of_origins([key])

    def _record_update(self, shard: int, key: Key) -> None:
        """Remember the origin of a key that is about to be updated, if an open flush may have to delete it."""
        if key in self._origins[shard] or is_tombstone(self._store.entry(shard, key)):
            return
        origin = self.origin_of(shard, key)
        if origin > self._newest.get(shard, 0):  # it was put after all open flushes had begun
            return
        if not any(is_selected(name.prefix, key) for name in self.flushes):
            return
        self._origins[shard][key] = origin
        self._bytes += _size_of_origins([key])
        if self._bytes > MAX_BYTES:
            self.close_shards([shard])


def _size_of_origins(keys: Collection[Key]) -> int:
    return ORIGIN_BYTES * len(keys) + sum(map(size_of, keys))
