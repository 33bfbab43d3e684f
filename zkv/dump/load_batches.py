"""Decides what is put of a dump. Pure: the caller puts it, and has the clock (`loading`, or the simulator).

The dump is read once to check it and to find the attempts that count, then again to make batches. Values stay in their
wire form. An entry with an expiry gets the time to live that it has left: expiries are absolute, because time goes on
after the moment that a dump shows. What has expired since is not put. To load a dump again ends in the same state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.dump.format import End, Entries, Foot, Head, Reader, Source

BATCH_KEYS: Final = 4096
BATCH_BYTES: Final = 4 * 2**20
"""A batch ends with the block that brings it to this size."""

OnProgress = Callable[[int, int], object]
"""(done, total)"""


class Contents(NamedTuple):
    """What a whole dump holds."""

    head: Head
    attempts: dict[int, int]
    """Shard -> the attempt that counts."""
    keys: int
    expiring: int
    """Keys that have an expiry."""
    bytes: int


def ignore_progress(done: int, total: int) -> None:
    """Show no progress."""


def verify(source: Source, *, size: int = 0, show: OnProgress = ignore_progress) -> Contents:
    """Read a dump to its end, and return what it holds. Raises BadDump.

    `size`: its total size in bytes, for `show`.
    """
    head: Head | None = None
    attempts: dict[int, int] = {}
    expiring: dict[int, tuple[int, int]] = {}
    keys = 0
    reader = Reader(source)
    for offset, content in reader:
        if isinstance(content, Entries):
            shard, attempt = content.shard, content.attempt
            latest, count = expiring.get(shard, (0, 0))
            count = count if attempt == latest else 0
            expiring[shard] = attempt, count + sum(map(bool, wire.unpack_u64(content.expiries)))
        elif isinstance(content, End):
            attempts[content.shard] = content.attempt
        elif isinstance(content, Foot):
            keys = content.records
        else:
            head = content
        show(offset, size)
    assert head is not None
    show(reader.offset, size or reader.offset)
    total = sum(count for shard, (attempt, count) in expiring.items() if attempts[shard] == attempt)
    return Contents(head, attempts, keys, total, reader.offset)


class Batch(NamedTuple):
    """Entries that are put by one call, as columns."""

    keys: list[str | bytes]
    values: list[Any]
    expiries: list[int]


class Batches:
    """Iterates over the entries of a dump that count and begin with a prefix.

    A str prefix also selects bytes keys that begin with its UTF-8 bytes.
    """

    def __init__(
        self,
        source: Source,
        contents: Contents,
        prefix: str | bytes = "",
        *,
        max_keys: int = BATCH_KEYS,
        max_bytes: int = BATCH_BYTES,
    ) -> None:
        self._source = source
        self._attempts = contents.attempts
        self._prefix = prefix
        self._max_keys = max_keys
        self._max_bytes = max_bytes
        self.left_out = 0

    def __iter__(self) -> Iterator[Batch]:
        batch, size = Batch([], [], []), 0
        last = 0
        for offset, content in Reader(self._source):
            # The size of a block is known only when the next one begins.
            size, last = size + offset - last, offset
            if len(batch.keys) >= self._max_keys or size >= self._max_bytes:
                yield batch
                batch, size = Batch([], [], []), 0
            if isinstance(content, Entries) and self._is_final_attempt(content):
                self._add(batch, content)
        if batch.keys:
            yield batch

    def _is_final_attempt(self, entries: Entries) -> bool:
        """Whether entries are of the attempt that counts."""
        return self._attempts.get(entries.shard) == entries.attempt

    def _add(self, batch: Batch, entries: Entries) -> None:
        keys, values, expiries = entries.keys, entries.values, wire.unpack_u64(entries.expiries)
        if self._prefix:
            indexes = [index for index, key in enumerate(keys) if self._has_prefix(key)]
            self.left_out += len(keys) - len(indexes)
            keys = [keys[index] for index in indexes]
            values = [values[index] for index in indexes]
            expiries = [expiries[index] for index in indexes]
        batch.keys.extend(keys)
        batch.values.extend(values)
        batch.expiries.extend(expiries)

    def _has_prefix(self, key: str | bytes) -> bool:
        start = self._prefix
        if isinstance(key, str):
            return isinstance(start, str) and key.startswith(start)
        return key.startswith(start.encode() if isinstance(start, str) else start)


class Put(NamedTuple):
    """What to put of a batch at some moment: the columns of one call."""

    keys: list[str | bytes]
    """May be empty."""
    values: list[Any]
    ttls: list[int] | None
    """Time to live that is left, in milliseconds, 0: for ever; None: all live for ever."""
    expired: int
    """How many entries have expired, and are not put."""


def prepare_put(batch: Batch, now_ms: int) -> Put:
    """What to put of `batch` when it is `now_ms` in cluster time."""
    keys, values, expiries = batch
    expired = count_expired(expiries, now_ms)
    if expired:
        rows = [row for row in zip(*batch, strict=True) if not 0 < row[2] <= now_ms]
        if not rows:
            return Put([], [], None, expired)
        keys, values, expiries = (list(column) for column in zip(*rows, strict=True))
    return Put(keys, values, remaining_ttls(expiries, now_ms), expired)


def remaining_ttls(expiries: list[int], now_ms: int) -> list[int] | None:
    """The times to live that are left, 0: for ever; None if nothing expires."""
    return [expiry - now_ms if expiry else 0 for expiry in expiries] if any(expiries) else None


def count_expired(expiries: list[int], now_ms: int) -> int:
    """How many have expired."""
    return sum(0 < expiry <= now_ms for expiry in expiries)


class OffsetClock:
    """A cluster's time: begins at `cluster_ms`, and goes on with `clock_ms`, a clock here that is never set."""

    def __init__(self, cluster_ms: int, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._offset_ms = cluster_ms - clock_ms()

    def now_ms(self) -> int:
        """Milliseconds since the Unix epoch."""
        return self._clock_ms() + self._offset_ms
