"""Reads and writes the dump file format on byte streams. docs/internals/formats.md specifies it byte by byte.

A dump is a signature and a format version, followed by blocks. The checksum of each block is seeded with that of the
previous block. So a flipped bit is detected in the block that contains it, and so is a block that is missing, reordered
or from another dump. The last block is a footer with the totals; a file without it is truncated.

A later block can void earlier ones. If the snapshot of a shard cannot be finished, for example because its primary
died, it restarts with the next *attempt* number, which voids the entries of earlier attempts. Truncating the output
instead would work only for files, and only with one shard in progress. Because a dump is append-only, it can be written
to a pipe, with several shards in progress. The cost is that a reader learns which entries are valid only at the end of
each shard, so it reads the dump twice.

Format 2 adds tuple keys, which a release that knows only format 1 would load into the wrong shards, and collections. A
collection is one entry, whose value is its header, and members in separate blocks. A dump without either keeps format
1. If the first of them is stored while the dump is running, an upgrade block raises the format.

Format 3 adds sets and streams. An upgrade block precedes the first of them, so that zkv 0.2 asks for a newer release
instead of reporting damage. The reader also accepts them in format 2, which is how zkv 0.2 dumps a newer cluster.

Format 4 adds the keys of one-shard namespaces, whose shards zkv 0.3 cannot compute, and consumer groups, which it would
drop or take for entries. An upgrade block precedes the first such key, or the summary of the first such stream. The
reader also accepts both in the earlier formats, for the same reasons.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

import xxhash
from msgpack import ExtType, Timestamp

from zkv.core.keys import PREFIX, any_special, is_member, is_tuple, pack_tuple, split_member, unpack_tuple
from zkv.core.namespaces import any_tagged
from zkv.core.protocol import wire
from zkv.core.protocol.collections import KIND_NAMES, SET, STREAM, header_of, is_header
from zkv.core.protocol.groups import SUMMARY, SUMMARY_BYTES, StreamSummary
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.errors import UsageError
from zkv.values import check_keys

__all__ = [
    "BLOCK_BYTES",
    "FORMAT",
    "BadDump",
    "Block",
    "End",
    "Entries",
    "Foot",
    "Head",
    "Members",
    "Reader",
    "DumpWriter",
]

COMPRESSED_SIGNATURES: Final = b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"PK\x03\x04"
"""The first bytes of the files of gzip, bzip2, xz, zstd and zip."""
SIGNATURE: Final = b"\x89zkv\r\n\x1a\n"
"""Modelled on PNG's: no text file starts with it, and a transfer that converts line endings corrupts it."""
FORMAT: Final = 4
FORMAT_WITHOUT_TAGS: Final = 3
FORMAT_WITHOUT_SETS: Final = 2
FORMAT_WITHOUT_TUPLES: Final = 1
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


class Members(NamedTuple):
    """A block with some members of a shard's collections, as columns. They are not counted as entries."""

    shard: int
    attempt: int
    generations: list[int]
    """For each member, the generation in the header of its collection."""
    suffixes: list[bytes]
    values: list[Any]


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


Content = Head | Entries | Members | End | Foot
_BLOCK_TYPES: Final[dict[int, type[Content]]] = {HEAD: Head, ENTRIES: Entries, MEMBERS: Members, END: End, FOOT: Foot}


class Block(NamedTuple):
    """A parsed block and its byte offset."""

    offset: int
    content: Content


class ByteSource(Protocol):
    """A source of bytes. `read` returns fewer bytes than requested only at the end of the input."""

    def read(self, size: int, /) -> bytes: ...


class Sink(Protocol):
    """A destination for bytes. `write` must accept all of them."""

    def write(self, data: bytes, /) -> Any: ...


# --- writing ------------------------------------------------------------------------------------------------------


class DumpWriter:
    """Writes one dump. Call `head`, then `entries` and `end` for each shard, which may be interleaved, then `foot`."""

    def __init__(self, sink: Sink, *, has_tuples: bool = False) -> None:
        """`has_tuples` means that tuple keys or collections are known to follow."""
        self._sink = sink
        self._format = FORMAT_WITHOUT_SETS if has_tuples else FORMAT_WITHOUT_TUPLES
        self.bytes = 0
        """Number of bytes written so far."""
        start = START.pack(SIGNATURE, self._format)
        self._checksum = xxhash.xxh3_64_intdigest(start)
        self._write(start)
        self._tracker = _BlockTracker()

    def records_of(self, shard: int, attempt: int) -> int:
        """Return the number of entries so far in an attempt of a shard that has not ended."""
        return self._tracker.records_of(shard, attempt)

    def head(self, head: Head) -> None:
        """Write the first block."""
        self._tracker.head(head)
        self._write_block(HEAD, list(head))

    def entries(self, entries: Entries) -> None:
        """Write entries of a shard, which may include members of collections. This voids its earlier attempts."""
        is_special = any_special(entries.keys)
        if self._format < (needed := _format_for(entries, is_special)):
            self._format = needed
            self._write_block(UPGRADE, [needed])
        if is_special and any(map(is_member, entries.keys)):
            entries, members = _split_members(entries)
            self._tracker.check(members)
            self._write_members(members)
        self._tracker.entries(entries)
        if entries.keys or not is_special:
            self._write_entries(entries)

    def end(self, shard: int, attempt: int, position: int, ephemeral: Sequence[str | bytes] = ()) -> None:
        """Mark a shard as complete, and list as many of its `ephemeral` keys as fit into the block."""
        end = End(shard, attempt, position, self.records_of(shard, attempt))
        self._tracker.end(end)
        while len(wire.pack(ephemeral)) > MAX_VALUE_BYTES:
            ephemeral = ephemeral[: len(ephemeral) // 2]
        self._write_block(END, [*end[:-1], ephemeral] if ephemeral else [*end[:-1]])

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

    def _write_members(self, members: Members) -> None:
        body, count = wire.pack(list(members)), len(members.values)
        if len(body) <= BLOCK_BYTES or count == 1:
            self._write_packed(MEMBERS, body)
            return
        shard, attempt, generations, suffixes, values = members
        for part in (slice(0, count // 2), slice(count // 2, count)):
            self._write_members(Members(shard, attempt, generations[part], suffixes[part], values[part]))

    def _write_block(self, kind: int, fields: list[Any]) -> None:
        self._write_packed(kind, wire.pack(fields))

    def _write_packed(self, kind: int, body: bytes) -> None:
        self._checksum = _checksum(self._checksum, kind, body)
        self._write(BLOCK.pack(kind, len(body), self._checksum))
        self._write(body)

    def _write(self, data: bytes) -> None:
        self._sink.write(data)
        self.bytes += len(data)


def _format_for(page: Entries, has_special_keys: bool) -> int:
    """Return the lowest format that can hold a page."""
    if any_tagged(page.keys) or (has_special_keys and any(map(_announces_groups, page.keys, page.values))):
        return FORMAT
    if not has_headers(page.values):
        return FORMAT_WITHOUT_SETS if has_special_keys else FORMAT_WITHOUT_TUPLES
    has_new_kinds = any(header.kind in (SET, STREAM) for header in filter(None, map(header_of, page.values)))
    return FORMAT_WITHOUT_TAGS if has_new_kinds else FORMAT_WITHOUT_SETS


def _announces_groups(key: str | bytes, value: Any) -> bool:
    """Return whether an entry is the summary of a stream that has groups, or that keeps entries for them."""
    if not (isinstance(key, bytes) and key.endswith(SUMMARY) and is_member(key) and split_member(key)[1] == SUMMARY):
        return False
    summary = StreamSummary.unpacked(value if type(value) is bytes and len(value) == SUMMARY_BYTES else None)
    return summary.groups > 0 or summary.keeps_unhandled or summary.has_garbage


def _split_members(page: Entries) -> tuple[Entries, Members]:
    """Separate the members of collections from the other entries of a page."""
    members = Members(page.shard, page.attempt, [], [], [])
    others = []
    for at, key in enumerate(page.keys):
        if isinstance(key, bytes) and is_member(key):
            generation, suffix = split_member(key)
            members.generations.append(generation)
            members.suffixes.append(suffix)
            members.values.append(page.values[at])
        else:
            others.append(at)
    entries = page._replace(
        keys=[page.keys[at] for at in others],
        versions=b"".join(page.versions[8 * at : 8 * at + 8] for at in others),
        values=[page.values[at] for at in others],
        expiries=b"".join(page.expiries[8 * at : 8 * at + 8] for at in others),
    )
    return entries, members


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

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self.offset = 0
        start = source.read(START.size)
        if len(start) < START.size and SIGNATURE.startswith(start[: len(SIGNATURE)]):
            raise BadDump(f"not a zkv dump: the input has only {len(start)} bytes", len(start))
        if start.startswith(COMPRESSED_SIGNATURES):
            raise BadDump("not a zkv dump: the input is compressed, so decompress it first")
        if start[: len(SIGNATURE)] != SIGNATURE:
            raise BadDump("not a zkv dump: the signature is missing")
        self._checksum = xxhash.xxh3_64_intdigest(start)
        self._format = _checked_format(START.unpack(start)[1], len(SIGNATURE))
        self.offset = START.size

    def __iter__(self) -> Iterator[Block]:
        tracker = _BlockTracker()
        while not tracker.closed:
            offset = self.offset
            kind, body = self._read()
            try:
                fields = wire.decode_body(body, 0)
                if kind == UPGRADE:
                    self._format = _checked_format(fields[0] if type(fields) is list and fields else 0, offset)
                    continue
                content = _parse_block(kind, fields)
                if isinstance(content, Entries) and any_special(content.keys):
                    _check_reserved_keys(content.keys, self._format)
                if isinstance(content, Members) or (isinstance(content, Entries) and has_headers(content.values)):
                    _check_collections(content, self._format)
                tracker.check(content)
            except BadDump:
                raise
            except wire.UNPARSABLE as error:  # the checksum is valid, but no DumpWriter produced this block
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
            if offset == START.size:  # the first checksum also covers the format version
                raise _damaged("the head", len(SIGNATURE))
            raise _damaged("the block", offset)
        self.offset += BLOCK.size + length
        return kind, body


def _checked_format(version: Any, offset: int) -> int:
    if type(version) is not int or version < FORMAT_WITHOUT_TUPLES:
        raise _damaged("the format version", offset)
    if version > FORMAT:
        raise BadDump(
            f"the dump has format {version}, and this zkv reads format {FORMAT}: load it with a newer zkv", offset
        )
    return version


def _damaged(what: str, offset: int) -> BadDump:
    return BadDump(f"the dump is damaged: {what} at byte {offset} is corrupt", offset)


def _truncated(offset: int) -> BadDump:
    return BadDump(f"the dump is truncated or damaged: it ends within the block at byte {offset}", offset)


def _parse_block(kind: int, fields: Any) -> Content:
    """Validate the decoded body of a block and convert it. Raises one of `wire.UNPARSABLE`."""
    make = _BLOCK_TYPES.get(kind)
    if make is None:
        raise wire.Malformed(f"unknown block kind {kind}")
    if not isinstance(fields, list) or len(fields) < len(make._fields) - len(make._field_defaults):
        raise wire.Malformed(f"a block of kind {kind} is missing fields")
    content = make(*fields[: len(make._fields)])  # a later release may add fields within this format version
    if isinstance(content, Entries):
        _check_columns(content)
    elif isinstance(content, Members):
        _check_members(content)
    elif isinstance(content, End):
        _check_numbers(content[:-1])
        if not isinstance(content.ephemeral, list | tuple) or not set(map(type, content.ephemeral)) <= {str, bytes}:
            raise wire.Malformed("expected a list of ephemeral keys")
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


def _check_members(members: Members) -> None:
    if any(type(column) is not list or len(column) != len(members.values) for column in members[2:]):
        raise wire.Malformed("the columns differ in length")
    _check_numbers([*members[:2], *members.generations])
    if not set(map(type, members.suffixes)) <= {bytes} or not set(map(type, members.values)) <= _WIRE_TYPES:
        raise wire.Malformed("a member has a type that clients do not store")


def _check_collections(block: Entries | Members, version: int) -> None:
    if version < FORMAT_WITHOUT_SETS:
        raise wire.Malformed(f"it has a collection, which is not valid in format {version}")
    for header in map(header_of, filter(is_header, block.values)):
        if header is None or header.kind not in KIND_NAMES or isinstance(block, Members):
            raise wire.Malformed("it has an invalid header of a collection")


def _check_reserved_keys(keys: Sequence[str | bytes], version: int) -> None:
    """Raise one of `wire.UNPARSABLE` if a key under the reserved prefix is not a tuple key that a client can store."""
    for key in keys:
        if isinstance(key, bytes) and key.startswith(PREFIX):
            if not is_tuple(key):
                raise wire.Malformed("it has an internal key")
            if version < FORMAT_WITHOUT_SETS or pack_tuple(unpack_tuple(key)) != key:
                raise wire.Malformed(f"it has a tuple key that is not valid in format {version}")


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
        if isinstance(content, Entries | Members):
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

    def entries(self, entries: Entries | Members) -> None:
        shard, attempt = entries.shard, entries.attempt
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
