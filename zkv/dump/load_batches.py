"""Turns a dump into batches of puts. This module is pure: `loading` or the simulator sends the puts and has the clock.

The dump is read twice: first to verify it and find each shard's final attempt, then to make the batches. Values stay in
their wire form. Expiry times are absolute, because time continues after the dump: an entry is loaded with its remaining
time to live, or skipped if it has expired. Loading a dump is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, Protocol

from msgpack import ExtType

from zkv.core.keys import any_special, is_tuple, partitions_starting_with
from zkv.core.protocol import wire
from zkv.core.protocol.collections import Header, header_of
from zkv.dump.format import ByteSource, End, Entries, Foot, Head, Members, Reader, has_headers

BATCH_KEYS: Final = 4096
BATCH_BYTES: Final = 4 * 2**20
"""A batch is closed after the block that brings it to this size, or to `BATCH_KEYS` keys."""

OnProgress = Callable[[int, int], object]
"""A progress callback, called with (done, total)."""


class DumpSummary(NamedTuple):
    """The summary of a verified dump."""

    head: Head
    attempts: dict[int, int]
    """Shard -> its final attempt, whose entries are the valid ones."""
    keys: int
    expiring: int
    """Number of keys that have an expiry."""
    bytes: int
    has_tuples: bool
    has_collections: bool = False


class Loaded(NamedTuple):
    """The numbers of keys by outcome, as returned by `load` and `count`."""

    keys: int
    """Keys that were written."""
    expired: int
    """Keys that were skipped because they had expired."""
    kept: int
    """Keys that already existed and were left unchanged (`if_absent`)."""
    left_out: int
    """Keys that do not start with the prefix."""


def stored_size(item: Any) -> int:
    """Return the size of a key or an encoded value in bytes, as nodes count it for their limits."""
    if isinstance(item, str):
        return len(item.encode())
    if isinstance(item, bytes):
        return len(item)
    return len(item.data) if isinstance(item, ExtType) else 0


def ignore_progress(done: int, total: int) -> None:
    """Show no progress."""


def verify(source: ByteSource, *, size: int = 0, show: OnProgress = ignore_progress) -> DumpSummary:
    """Read a dump to its end and return its summary. Raises BadDump.

    `size` is the total size in bytes, which is passed to `show`.
    """
    head: Head | None = None
    attempts: dict[int, int] = {}
    expiring: dict[int, tuple[int, int]] = {}
    keys, has_tuples, has_collections = 0, False, False
    reader = Reader(source)
    for offset, content in reader:
        if isinstance(content, Entries):
            shard, attempt = content.shard, content.attempt
            has_tuples = has_tuples or any_special(content.keys)
            has_collections = has_collections or has_headers(content.values)
            latest, count = expiring.get(shard, (0, 0))
            count = count if attempt == latest else 0
            expiring[shard] = attempt, count + sum(map(bool, wire.unpack_u64(content.expiries)))
        elif isinstance(content, End):
            attempts[content.shard] = content.attempt
        elif isinstance(content, Foot):
            keys = content.records
        elif isinstance(content, Head):
            head = content
        show(offset, size)
    assert head is not None
    show(reader.offset, size or reader.offset)
    total = sum(count for shard, (attempt, count) in expiring.items() if attempts[shard] == attempt)
    return DumpSummary(head, attempts, keys, total, reader.offset, has_tuples, has_collections)


class LoadBatch(NamedTuple):
    """The entries for one call, as columns."""

    keys: list[str | bytes]
    values: list[Any]
    expiries: list[int]


class CollectionSink(Protocol):
    """Receives the headers and the members of collections, in the order of the dump."""

    def add_header(self, shard: int, key: str | bytes, header: Header, expires_ms: int) -> None: ...

    def add_members(self, block: Members) -> None: ...


class Batches:
    """Iterates over the valid entries of a dump whose keys start with a prefix, in batches.

    A str prefix also selects bytes keys that start with its UTF-8 encoding. A tuple key is selected if its
    partition is, or if the prefix is a stored tuple with which it starts.

    Collections are added to `collections`. Without that, each is an entry whose value is its header.
    """

    def __init__(
        self,
        source: ByteSource,
        contents: DumpSummary,
        prefix: str | bytes = "",
        *,
        max_keys: int = BATCH_KEYS,
        max_bytes: int = BATCH_BYTES,
        collections: CollectionSink | None = None,
    ) -> None:
        self._collections = collections
        self._source = source
        self._attempts = contents.attempts
        self._prefix = prefix
        encoded = prefix.encode() if isinstance(prefix, str) else prefix
        self._bytes_prefixes = (
            (encoded,) if is_tuple(prefix) else (encoded, *map(partitions_starting_with, (prefix, encoded)))
        )
        self._max_keys = max_keys
        self._max_bytes = max_bytes
        self.left_out = 0
        """Number of valid entries so far whose keys do not start with the prefix."""

    def __iter__(self) -> Iterator[LoadBatch]:
        batch, size = LoadBatch([], [], []), 0
        last = 0
        for offset, content in Reader(self._source):
            # The size of a block is known only when the next one begins.
            size, last = size + offset - last, offset
            if len(batch.keys) >= self._max_keys or size >= self._max_bytes:
                if batch.keys:
                    yield batch
                batch, size = LoadBatch([], [], []), 0
            if isinstance(content, Entries) and self._is_final_attempt(content):
                self._add(batch, content)
            elif isinstance(content, Members) and self._collections and self._is_final_attempt(content):
                self._collections.add_members(content)
        if batch.keys:
            yield batch

    def _is_final_attempt(self, entries: Entries | Members) -> bool:
        """Return whether the entries belong to their shard's final attempt."""
        return self._attempts.get(entries.shard) == entries.attempt

    def _add(self, batch: LoadBatch, entries: Entries) -> None:
        keys, values, expiries = entries.keys, entries.values, wire.unpack_u64(entries.expiries)
        if self._prefix:
            indexes = [index for index, key in enumerate(keys) if self._has_prefix(key)]
            self.left_out += len(keys) - len(indexes)
            keys = [keys[index] for index in indexes]
            values = [values[index] for index in indexes]
            expiries = [expiries[index] for index in indexes]
        if self._collections and has_headers(values):
            for key, value, expires_ms in zip(keys, values, expiries, strict=True):
                if header := header_of(value):
                    self._collections.add_header(entries.shard, key, header, expires_ms)
                else:
                    batch.keys.append(key)
                    batch.values.append(value)
                    batch.expiries.append(expires_ms)
            return
        batch.keys.extend(keys)
        batch.values.extend(values)
        batch.expiries.extend(expiries)

    def _has_prefix(self, key: str | bytes) -> bool:
        start = self._prefix
        if isinstance(key, str):
            return isinstance(start, str) and key.startswith(start)
        return key.startswith(self._bytes_prefixes)


class Put(NamedTuple):
    """The columns of one call: the entries of a batch that have not expired."""

    keys: list[str | bytes]
    """May be empty."""
    values: list[Any]
    ttls: list[int] | None
    """Remaining time to live of each entry in milliseconds, or 0 for none. None if no entry expires."""
    expired: int
    """Number of entries that were dropped because they have expired."""


def prepare_put(batch: LoadBatch, now_ms: int) -> Put:
    """Return the call that loads `batch` at cluster time `now_ms`."""
    keys, values, expiries = batch
    expired = count_expired(expiries, now_ms)
    if expired:
        rows = [row for row in zip(*batch, strict=True) if not 0 < row[2] <= now_ms]
        if not rows:
            return Put([], [], None, expired)
        keys, values, expiries = (list(column) for column in zip(*rows, strict=True))
    return Put(keys, values, remaining_ttls(expiries, now_ms), expired)


def remaining_ttls(expiries: list[int], now_ms: int) -> list[int] | None:
    """Return each entry's remaining time to live, with 0 for no expiry; None if no entry expires."""
    return [expiry - now_ms if expiry else 0 for expiry in expiries] if any(expiries) else None


def count_expired(expiries: list[int], now_ms: int) -> int:
    """Return how many of the expiry times have passed."""
    return sum(0 < expiry <= now_ms for expiry in expiries)


class OffsetClock:
    """Estimates cluster time by advancing `cluster_ms` with `clock_ms`, a local monotonic clock."""

    def __init__(self, cluster_ms: int, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._offset_ms = cluster_ms - clock_ms()

    def now_ms(self) -> int:
        """Return the cluster time in milliseconds since the Unix epoch."""
        return self._clock_ms() + self._offset_ms
