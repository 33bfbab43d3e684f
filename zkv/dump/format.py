"""Reads and writes the dump file format on byte streams. docs/DUMP.md specifies it byte by byte.

A dump is a signature and a format version, followed by blocks. The checksum of each block is seeded with that of the
previous block. So a flipped bit is detected in the block that contains it, and so is a block that is missing, reordered
or from another dump. The last block is a footer with the totals; a file without it is truncated.

A later block can void earlier ones. If the snapshot of a shard cannot be finished, for example because its primary
died, it restarts with the next *attempt* number, which voids the entries of earlier attempts. Truncating the output
instead would work only for files, and only with one shard in progress. Because a dump is append-only, it can be written
to a pipe, with several shards in progress. The cost is that a reader learns which entries are valid only at the end of
each shard, so it reads the dump twice.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

import xxhash
from msgpack import ExtType, Timestamp

from zkv.core.protocol import wire
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.errors import UsageError
from zkv.values import check_keys

__all__ = ["BLOCK_BYTES", "FORMAT", "BadDump", "Block", "End", "Entries", "Foot", "Head", "Reader", "Writer"]

SIGNATURE: Final = b"\x89zkv\r\n\x1a\n"
"""Modelled on PNG's: no text file starts with it, and a transfer that converts line endings corrupts it."""
FORMAT: Final = 1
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

BLOCK_BYTES: Final = 2**20
"""Maximum body size of a block with more than one entry."""
BODY_LIMIT_BYTES: Final = MAX_VALUE_BYTES + 2**20
"""Maximum body size of any block, so that a corrupt length cannot make a reader allocate too much memory."""

_WIRE_TYPES: Final = frozenset({bytes, str, int, float, bool, ExtType, Timestamp})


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


class End(NamedTuple):
    """The block that marks a shard's snapshot as complete."""

    shard: int
    attempt: int
    position: int
    """The shard's version in the snapshot, which includes all changes up to it and none after it."""
    records: int
    """Number of entries in this attempt."""


class Foot(NamedTuple):
    """The last block, with the totals."""

    shards: int
    """Number of shards in the cluster."""
    records: int
    """Number of valid entries."""
    void: int
    """Number of entries in voided attempts."""


Content = Head | Entries | End | Foot
_BLOCK_TYPES: Final[dict[int, type[Head] | type[Entries] | type[End] | type[Foot]]] = {
    HEAD: Head,
    ENTRIES: Entries,
    END: End,
    FOOT: Foot,
}


class Block(NamedTuple):
    """A parsed block and its byte offset."""

    offset: int
    content: Content


class Source(Protocol):
    """A source of bytes. `read` returns fewer bytes than requested only at the end of the input."""

    def read(self, size: int, /) -> bytes: ...


class Sink(Protocol):
    """A destination for bytes. `write` must accept all of them."""

    def write(self, data: bytes, /) -> Any: ...


# --- writing ------------------------------------------------------------------------------------------------------


class Writer:
    """Writes one dump. Call `head`, then `entries` and `end` for each shard, which may be interleaved, then `foot`."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self.bytes = 0
        """Number of bytes written so far."""
        start = START.pack(SIGNATURE, FORMAT)
        self._checksum = xxhash.xxh3_64_intdigest(start)
        self._write(start)
        self._tracker = _BlockTracker()

    @property
    def records(self) -> int:
        """Number of valid entries in the shards that are complete."""
        return self._tracker.records

    def head(self, head: Head) -> None:
        """Write the first block."""
        self._tracker.head(head)
        self._write_block(HEAD, list(head))

    def entries(self, entries: Entries) -> None:
        """Write entries of a shard. This voids the shard's earlier attempts."""
        self._tracker.entries(entries)
        self._write_entries(entries)

    def end(self, shard: int, attempt: int, position: int) -> None:
        """Mark a shard as complete."""
        end = End(shard, attempt, position, self._tracker.records_of(shard, attempt))
        self._tracker.end(end)
        self._write_block(END, list(end))

    def foot(self) -> Foot:
        """Write the last block and return it. All shards must be complete."""
        foot = self._tracker.foot()
        self._write_block(FOOT, list(foot))
        return foot

    def _write_entries(self, entries: Entries) -> None:
        body = wire.pack(list(entries))
        count = len(entries.keys)
        if len(body) <= BLOCK_BYTES or count == 1:
            self._write_packed(ENTRIES, body)
            return
        for part in (slice(0, count // 2), slice(count // 2, count)):
            packed = slice(8 * part.start, 8 * part.stop)
            self._write_entries(
                Entries(
                    entries.shard,
                    entries.attempt,
                    entries.keys[part],
                    entries.versions[packed],
                    entries.values[part],
                    entries.expiries[packed],
                )
            )

    def _write_block(self, kind: int, fields: list[Any]) -> None:
        self._write_packed(kind, wire.pack(fields))

    def _write_packed(self, kind: int, body: bytes) -> None:
        self._checksum = _checksum(self._checksum, kind, body)
        self._write(BLOCK.pack(kind, len(body), self._checksum))
        self._write(body)

    def _write(self, data: bytes) -> None:
        self._sink.write(data)
        self.bytes += len(data)


def _checksum(before: int, kind: int, body: bytes) -> int:
    """Return the xxh3-64 checksum of a block, seeded with the checksum of the previous block."""
    digest = xxhash.xxh3_64(_CHECKSUMMED_HEADER.pack(kind, len(body)), before)
    digest.update(body)
    return digest.intdigest()


# --- reading ------------------------------------------------------------------------------------------------------


class Reader:
    """Iterates over the blocks of one dump. If the iteration finishes, the dump is complete and intact.

    Raises BadDump. `offset` is the number of bytes that have been read and verified.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.offset = 0
        start = source.read(START.size)
        if len(start) < START.size and SIGNATURE.startswith(start[: len(SIGNATURE)]):
            raise BadDump(f"not a zkv dump: the input has only {len(start)} bytes", len(start))
        if start[: len(SIGNATURE)] != SIGNATURE:
            raise BadDump("not a zkv dump: the signature is missing")
        self._checksum = xxhash.xxh3_64_intdigest(start)
        version = START.unpack(start)[1]
        if version != FORMAT:
            if version < FORMAT:
                raise _damaged("the format version", len(SIGNATURE))
            raise BadDump(
                f"the dump has format {version}, and this zkv reads format {FORMAT}: load it with a newer zkv",
                len(SIGNATURE),
            )
        self.offset = START.size

    def __iter__(self) -> Iterator[Block]:
        tracker = _BlockTracker()
        while not tracker.closed:
            offset = self.offset
            kind, body = self._read()
            try:
                content = _parse_block(kind, wire.decode_body(body, 0))
                tracker.check(content)
            except wire.UNPARSABLE as error:  # the checksum is valid, but a Writer did not produce this block
                raise BadDump(f"the block at byte {offset} is invalid: {error}", offset) from None
            yield Block(offset, content)
        if self._source.read(1):
            raise BadDump(f"unexpected data after the end of the dump at byte {self.offset}", self.offset)

    def _read(self) -> tuple[int, bytes]:
        """Read the next block, verify its checksum, and return its kind and body."""
        offset = self.offset
        head = self._source.read(BLOCK.size)
        if not head:
            raise BadDump(f"the dump is truncated: it ends at byte {offset}, without its footer", offset)
        if len(head) < BLOCK.size:
            raise _truncated(offset)
        kind, length, checksum = BLOCK.unpack(head)
        if length > BODY_LIMIT_BYTES:
            raise _damaged("the block", offset)
        body = self._source.read(length)
        if len(body) < length:
            raise _truncated(offset)
        self._checksum = _checksum(self._checksum, kind, body)
        if checksum != self._checksum:
            raise _damaged("the block", offset)
        self.offset += BLOCK.size + length
        return kind, body


def _damaged(what: str, offset: int) -> BadDump:
    return BadDump(f"the dump is damaged: {what} at byte {offset} is corrupt", offset)


def _truncated(offset: int) -> BadDump:
    return BadDump(f"the dump is truncated or damaged: it ends within the block at byte {offset}", offset)


def _parse_block(kind: int, fields: Any) -> Content:
    """Validate the decoded body of a block and convert it. Raises one of `wire.UNPARSABLE`."""
    make = _BLOCK_TYPES.get(kind)
    if make is None:
        raise wire.Malformed(f"unknown block kind {kind}")
    if not isinstance(fields, list) or len(fields) < len(make._fields):
        raise wire.Malformed(f"a block of kind {kind} is missing fields")
    content = make(*fields[: len(make._fields)])  # a later release may add fields within this format version
    if isinstance(content, Entries):
        _check_columns(content)
    else:
        texts = content[-1:] if kind == HEAD else ()
        _check_numbers(content[: len(content) - len(texts)])
    return content


def _check_numbers(fields: Sequence[Any]) -> None:
    if not all(type(field) is int and field >= 0 for field in fields):
        raise wire.Malformed("expected a non-negative integer")


def _check_columns(entries: Entries) -> None:
    _check_numbers(entries[:2])
    lengths = {
        len(entries.keys),
        len(entries.values),
        len(wire.unpack_u64(entries.versions)),
        len(wire.unpack_u64(entries.expiries)),
    }
    if len(lengths) != 1 or type(entries.keys) is not list or type(entries.values) is not list:
        raise wire.Malformed("the columns differ in length")
    check_keys(entries.keys)
    if not set(map(type, entries.values)) <= _WIRE_TYPES:
        raise wire.Malformed("a value has a type that clients do not store")


class _BlockTracker:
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
        if isinstance(content, Entries):
            self.entries(content)
        elif isinstance(content, End):
            self.end(content)
        elif isinstance(content, Head):
            self.head(content)
        elif content != self.foot():
            raise wire.Malformed("the totals are wrong")

    def head(self, head: Head) -> None:
        if self._shards >= 0:
            raise wire.Malformed("duplicate head block")
        self._shards = head.shards

    def entries(self, entries: Entries) -> None:
        shard, attempt = entries.shard, entries.attempt
        latest, records = self._latest(shard)
        if attempt < latest:
            raise wire.Malformed(f"attempt {attempt} of shard {shard} comes after attempt {latest}")
        if attempt > latest:
            self._void += records
            records = 0
        self._in_progress[shard] = attempt, records + len(entries.keys)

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
