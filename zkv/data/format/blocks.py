"""Defines the blocks of a dump, their checksums, and the order in which they may occur."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import xxhash
from msgpack import ExtType

from zkv.core.protocol import wire
from zkv.core.protocol.collections import is_header
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.errors import UsageError

SIGNATURE: Final = b"\x89zkv\r\n\x1a\n"
"""Modelled on PNG's: no text file starts with it, and a transfer that converts line endings corrupts it."""
INCREMENT_SIGNATURE: Final = b"\x89zki\r\n\x1a\n"
"""That of an increment (`zkv.data.increments`), whose blocks have the same header and checksum."""
FORMAT: Final = 4
LOWEST_FORMAT: Final = 1
LOWEST_WITH_TUPLES: Final = 2
"""The lowest format that may hold tuple keys and collections."""
START: Final = struct.Struct("<8sI")
"""Signature, format version."""
BLOCK: Final = struct.Struct("<IIQ")
"""Block header: kind, body length in bytes, checksum."""
_CHECKSUMMED_HEADER: Final = struct.Struct("<II")
"""The part of the block header that the checksum covers: kind and length."""

HEAD: Final = 1
ENTRIES: Final = 2
END: Final = 3
FOOT: Final = 4
UPGRADE: Final = 5
MEMBERS: Final = 6

BLOCK_BYTES: Final = 2**20
"""Maximum body size of a block with more than one entry."""
BODY_LIMIT_BYTES: Final = MAX_VALUE_BYTES + 2**20
"""Maximum body size of any block, so that a corrupt length cannot make a reader allocate too much memory."""


class BadDump(UsageError):
    """The input is not a dump, has a newer format, or is damaged.

    `offset` is that of the first invalid byte, or of the block that contains it.
    """

    def __init__(self, message: str, offset: int = 0) -> None:
        super().__init__(message)
        self.offset = offset


class Head(NamedTuple):
    """The first block, which describes the origin of the dump."""

    cluster: int
    """Id of the cluster."""
    shards: int
    """Number of shards in the cluster. Shard numbers are meaningful only within one dump."""
    cluster_ms: int
    """Cluster time at the start of the dump, in milliseconds since the Unix epoch; 0 if unknown."""
    writer: str
    """Name and version of the program that wrote the dump."""
    date_ms: int = 0
    """The date on the writer's machine at `cluster_ms`. The field is omitted if it is unknown."""


class Entries(NamedTuple):
    """A block with some of a shard's entries, as columns."""

    shard: int
    attempt: int
    """Number of the snapshot attempt, from 1. A later attempt voids all earlier ones."""
    keys: list[str | bytes]
    versions: bytes
    """Packed (`wire.unpack_u64`). For information only: a load assigns new versions."""
    values: list[Any]
    """In wire form (`zkv.values.Wire`)."""
    expiries: bytes
    """Packed: each entry's expiry in cluster time, in milliseconds since the Unix epoch; 0 means never."""


class Members(NamedTuple):
    """A block with some members of a shard's collections, as columns. They are not counted as entries."""

    shard: int
    attempt: int
    generations: list[int]
    """For each member, the generation in the header of its collection."""
    suffixes: list[bytes]
    values: list[Any]
    versions: bytes = b""
    """Packed; 0 for a member of an inline collection. The field is omitted unless the dump begins a chain."""


def has_headers(values: Sequence[Any]) -> bool:
    """Return whether a column of values has the header of a collection."""
    return ExtType in map(type, values) and any(map(is_header, values))


class End(NamedTuple):
    """The block that marks a shard's snapshot as complete."""

    shard: int
    attempt: int
    position: int
    """The shard's version in the snapshot, which includes all changes up to it and none after it."""
    records: int
    """Number of entries in this attempt."""
    ephemeral: Sequence[str | bytes] = ()
    """The shard's ephemeral keys, which need not be among its entries. The field is omitted if there are none."""


class Foot(NamedTuple):
    """The last block, with the totals."""

    shards: int
    """Number of shards in the cluster."""
    records: int
    """Number of valid entries."""
    void: int
    """Number of entries in voided attempts."""
    cut_date_ms: int = 0
    """The writer's date just after the moment that the dump shows. The field is omitted unless it begins a chain."""


Content = Head | Entries | Members | End | Foot


def checksum_of(before: int, kind: int, body: bytes) -> int:
    """Return the xxh3-64 checksum of a block, seeded with the checksum of the previous block."""
    digest = xxhash.xxh3_64(_CHECKSUMMED_HEADER.pack(kind, len(body)), before)
    digest.update(body)
    return digest.intdigest()


class BlockTracker:
    """Tracks the attempts and entry counts of the blocks so far, and checks that each block is allowed next.

    The reader and the writer share it. Its memory grows with the number of shards, not of entries. Its methods raise
    `wire.Malformed` for a block that violates the format.
    """

    def __init__(self) -> None:
        self._shards = -1
        """Number of shards; -1 before the head."""
        self._in_progress: dict[int, tuple[int, int]] = {}
        """Shard -> (latest attempt, number of entries in that attempt)."""
        self._complete: set[int] = set()
        self.records = 0
        self._void = 0
        self.closed = False

    def check(self, content: Content) -> None:
        """Check and count a block that was read."""
        if isinstance(content, Entries | Members):
            self.entries(content)
        elif isinstance(content, End):
            self.end(content)
        elif isinstance(content, Head):
            self.head(content)
        elif content._replace(cut_date_ms=0) != self.foot():
            raise wire.Malformed("the totals are wrong")

    def head(self, head: Head) -> None:
        if self._shards >= 0:
            raise wire.Malformed("duplicate head block")
        self._shards = head.shards

    def entries(self, entries: Entries | Members) -> None:
        shard = entries.shard
        attempt = entries.attempt
        latest, records = self._latest(shard)
        if attempt < latest:
            raise wire.Malformed(f"attempt {attempt} of shard {shard} comes after attempt {latest}")
        if attempt > latest:
            self._void += records
            records = 0
        self._in_progress[shard] = attempt, records + (len(entries.keys) if isinstance(entries, Entries) else 0)

    def records_of(self, shard: int, attempt: int) -> int:
        """Return the number of entries in an attempt; 0 unless it is the shard's latest."""
        latest, records = self._in_progress.get(shard, (0, 0))
        return records if attempt == latest else 0

    def end(self, end: End) -> None:
        latest, records = self._latest(end.shard)
        counted = self.records_of(end.shard, end.attempt)
        if end.attempt < latest or end.records != counted:
            raise wire.Malformed(f"the end block of shard {end.shard} declares {end.records} entries, not {counted}")
        self._void += records - counted
        self.records += counted
        self._complete.add(end.shard)
        self._in_progress.pop(end.shard, None)

    def foot(self) -> Foot:
        if len(self._complete) != self._shards:
            raise wire.Malformed(f"only {len(self._complete)} of {self._shards} shards are complete")
        self.closed = True
        return Foot(len(self._complete), self.records, self._void)

    def _latest(self, shard: int) -> tuple[int, int]:
        if not 0 <= shard < self._shards:
            raise wire.Malformed(f"shard {shard} is out of range for {self._shards} shards")
        if shard in self._complete:
            raise wire.Malformed(f"shard {shard} is already complete")
        return self._in_progress.get(shard, (0, 0))
