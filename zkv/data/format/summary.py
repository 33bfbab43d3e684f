"""Verifies a whole dump, and finds the final attempt of each shard, which a second reading needs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from zkv.core.namespaces import MARKER_BYTES, Key, split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import STREAM, header_of
from zkv.data.format import ByteSource, End, Entries, Foot, Head, Members, Reader, has_headers
from zkv.data.format.restore_marks import marked_namespaces

NO_NAMESPACE: Final = ""
"""Stands for the keys outside namespaces where a namespace is expected."""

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
    has_collections: bool
    namespaces: dict[str, int]
    """The number of keys in each namespace that has any, sorted by name."""
    ephemeral: frozenset[Key]
    """The keys that are marked as ephemeral."""
    epochs: list[int]
    """For each shard, the epoch of its last write."""
    data_bytes: int
    """`bytes` without the blocks of abandoned attempts."""
    has_streams: bool
    half_restored: frozenset[str | None]
    """The namespaces in which a restore had not finished. None stands for all of them."""


def ignore_progress(done: int, total: int) -> None:
    """Show no progress."""


def verify(source: ByteSource, *, size: int = 0, show: OnProgress = ignore_progress) -> DumpSummary:
    """Read a dump to its end and return its summary. Raises BadDump.

    `size` is the total size in bytes, which is passed to `show`.
    """
    head: Head | None = None
    ends: dict[int, End] = {}
    counts: dict[int, _AttemptCounts] = {}
    attempt_bytes: Counter[tuple[int, int]] = Counter()
    keys = 0
    has_collections = False
    has_streams = False
    reader = Reader(source)
    for offset, content in reader:
        if isinstance(content, Entries | Members):
            attempt_bytes[content.shard, content.attempt] += reader.offset - offset
        if isinstance(content, Entries):
            if not has_streams and has_headers(content.values):
                has_collections = True
                has_streams = any(header and header.kind == STREAM for header in map(header_of, content.values))
            if content.shard not in counts or counts[content.shard].attempt != content.attempt:
                counts[content.shard] = _AttemptCounts(content.attempt)
            counts[content.shard].add(content)
        elif isinstance(content, End):
            ends[content.shard] = content
        elif isinstance(content, Foot):
            keys = content.records
        elif isinstance(content, Head):
            head = content
        show(offset, size)
    assert head is not None
    show(reader.offset, size or reader.offset)
    valid = [found for shard, found in counts.items() if ends[shard].attempt == found.attempt]
    namespaces: Counter[str] = Counter()
    for found in valid:
        namespaces.update(found.namespaces)
    return DumpSummary(
        head,
        {shard: end.attempt for shard, end in ends.items()},
        keys,
        sum(found.expiring for found in valid),
        reader.offset,
        has_collections,
        dict(sorted(namespaces.items())),
        frozenset(key for end in ends.values() for key in end.ephemeral),
        [wire.epoch_of(ends[shard].position) for shard in sorted(ends)],
        reader.offset
        - sum(count for (shard, attempt), count in attempt_bytes.items() if attempt != ends[shard].attempt),
        has_streams,
        frozenset(name for found in valid for name in found.half_restored),
    )


class _AttemptCounts:
    """The numbers of entries in one attempt of a shard."""

    def __init__(self, attempt: int) -> None:
        self.attempt = attempt
        self.expiring = 0
        self.namespaces: Counter[str] = Counter()
        self.half_restored: set[str | None] = set()

    def add(self, entries: Entries) -> None:
        """Count a block."""
        self.expiring += sum(map(bool, wire.unpack_u64(entries.expiries)))
        packed_keys = wire.pack(entries.keys)
        self.half_restored |= marked_namespaces(packed_keys)
        if MARKER_BYTES in packed_keys:
            self.namespaces.update(split(key)[0] or NO_NAMESPACE for key in entries.keys)
        elif entries.keys:
            self.namespaces[NO_NAMESPACE] += len(entries.keys)
