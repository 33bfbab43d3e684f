"""The file format of dumps: pure reading and writing of byte streams. docs/DUMP.md describes it byte by byte.

A dump is a signature with the format's version, then blocks. Each block has a checksum of itself that is seeded with
the checksum of the one before, so a flipped bit is found in the block that it is in, and blocks that were left out,
swapped, or come from another dump are found like flipped bits. The last block is a footer with the totals: a file
without it was cut short.

A later block can void earlier ones. If the picture of a shard cannot be finished (its primary died, say) it is begun
anew with the next *attempt* number, and the entries of earlier attempts are void. The alternative, to truncate the
file, works only for files, and for one shard at a time. This way a dump is only ever appended to, so it can go into a
pipe, and several shards may be under way. The price is that a reader knows only at the end of a shard which entries
count: it reads the dump twice.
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
"""Like PNG's: no text begins so, and a transfer as text, which changes line ends, destroys it."""
FORMAT: Final = 1
START: Final = struct.Struct("<8sI")
"""Signature, format version."""
BLOCK: Final = struct.Struct("<IIQ")
"""Kind, bytes of the body, checksum."""
_CHECKSUMMED_HEADER: Final = struct.Struct("<II")
"""What the checksum covers of a block's head: kind and length."""

HEAD: Final = 1
ENTRIES: Final = 2
END: Final = 3
FOOT: Final = 4

BLOCK_BYTES: Final = 2**20
"""A block with several entries is not larger."""
BODY_LIMIT_BYTES: Final = MAX_VALUE_BYTES + 2**20
"""No block is larger, so a damaged length does not make a reader allocate too much memory."""

_WIRE_TYPES: Final = frozenset({bytes, str, int, float, bool, ExtType, Timestamp})


class BadDump(UsageError):
    """What is read is no dump, is of a newer format, or is damaged. `offset`: of the first byte that is wrong, or of
    the block that has it."""

    def __init__(self, message: str, offset: int = 0) -> None:
        super().__init__(message)
        self.offset = offset


class Head(NamedTuple):
    """The first block: where the dump comes from."""

    cluster: int
    """Id of the cluster."""
    shards: int
    """How many shards the cluster has. Shard numbers have a meaning only within one dump."""
    cluster_ms: int
    """The cluster's time when the dump began, milliseconds since the Unix epoch; 0: not known."""
    writer: str
    """Name and version of the program that made it."""


class Entries(NamedTuple):
    """Some of a shard's entries."""

    shard: int
    attempt: int
    """The attempt at the shard's picture: 1, 2, …; a later one voids all before."""
    keys: list[str | bytes]
    versions: bytes
    """Packed (`wire.unpack_u64`). For information: a load makes new ones."""
    values: list[Any]
    """In wire form (`zkv.values.Wire`)."""
    expiries: bytes
    """Packed: cluster time at which each expires, milliseconds since the Unix epoch; 0: never."""


class End(NamedTuple):
    """A shard's picture is complete."""

    shard: int
    attempt: int
    position: int
    """The version that the shard was at: all changes up to it are in the picture, none after it."""
    records: int
    """Entries of this attempt."""


class Foot(NamedTuple):
    """The last block."""

    shards: int
    """All shards of the cluster."""
    records: int
    """Entries that count."""
    void: int
    """Entries of attempts that do not count."""


Content = Head | Entries | End | Foot
_BLOCK_TYPES: Final[dict[int, type[Head] | type[Entries] | type[End] | type[Foot]]] = {
    HEAD: Head,
    ENTRIES: Entries,
    END: End,
    FOOT: Foot,
}


class Block(NamedTuple):
    """A block, and where it begins."""

    offset: int
    content: Content


class Source(Protocol):
    """A source of bytes. It returns fewer than asked for only at its end."""

    def read(self, size: int, /) -> bytes: ...


class Sink(Protocol):
    """Takes all bytes that it is given."""

    def write(self, data: bytes, /) -> Any: ...


# --- writing ------------------------------------------------------------------------------------------------------


class Writer:
    """Writes one dump, block after block: `head`, then `entries` and `end` of all shards, in any order, then `foot`."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self.bytes = 0
        """Written so far."""
        start = START.pack(SIGNATURE, FORMAT)
        self._checksum = xxhash.xxh3_64_intdigest(start)
        self._write(start)
        self._tracker = _BlockTracker()

    @property
    def records(self) -> int:
        """How many entries count, of shards that have ended."""
        return self._tracker.records

    def head(self, head: Head) -> None:
        """Write the head."""
        self._tracker.head(head)
        self._write_block(HEAD, list(head))

    def entries(self, entries: Entries) -> None:
        """Write entries of a shard. Its earlier attempts are void from here on."""
        self._tracker.entries(entries)
        self._write_entries(entries)

    def end(self, shard: int, attempt: int, position: int) -> None:
        """Write the end of a shard."""
        end = End(shard, attempt, position, self._tracker.records_of(shard, attempt))
        self._tracker.end(end)
        self._write_block(END, list(end))

    def foot(self) -> Foot:
        """Write the last block. All shards must have ended."""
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
    """xxh3-64 of a block, seeded with the checksum of the one before."""
    digest = xxhash.xxh3_64(_CHECKSUMMED_HEADER.pack(kind, len(body)), before)
    digest.update(body)
    return digest.intdigest()


# --- reading ------------------------------------------------------------------------------------------------------


class Reader:
    """Reads one dump: iterate over it. If that ends without an exception the dump is complete and intact.

    Raises BadDump. `offset`: how many bytes were read so far, and are correct.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.offset = 0
        start = source.read(START.size)
        if len(start) < START.size and SIGNATURE.startswith(start[: len(SIGNATURE)]):
            raise BadDump(f"this is no dump of zkv: it has {len(start)} bytes only", len(start))
        if start[: len(SIGNATURE)] != SIGNATURE:
            raise BadDump("this is no dump of zkv: it does not begin like one")
        self._checksum = xxhash.xxh3_64_intdigest(start)
        version = START.unpack(start)[1]
        if version != FORMAT:
            if version < FORMAT:
                raise _damaged("the format's version", len(SIGNATURE))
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
            except wire.UNPARSABLE as error:  # intact, but not made by a Writer
                raise BadDump(f"the block at byte {offset} contradicts the format: {error}", offset) from None
            yield Block(offset, content)
        if self._source.read(1):
            raise BadDump(f"there is something behind the dump's end at byte {self.offset}", self.offset)

    def _read(self) -> tuple[int, bytes]:
        """Read the next block, and check its checksum."""
        offset = self.offset
        head = self._source.read(BLOCK.size)
        if not head:
            raise BadDump(f"the dump was cut short: it ends at byte {offset}, without its footer", offset)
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
    return BadDump(f"the dump is damaged: {what} at byte {offset} is not what was written", offset)


def _truncated(offset: int) -> BadDump:
    return BadDump(f"the dump was cut short, or is damaged: it ends within the block at byte {offset}", offset)


def _parse_block(kind: int, fields: Any) -> Content:
    """Convert the body of a block. Raises one of `wire.UNPARSABLE`."""
    make = _BLOCK_TYPES.get(kind)
    if make is None:
        raise wire.Malformed(f"blocks of kind {kind} are not known")
    if not isinstance(fields, list) or len(fields) < len(make._fields):
        raise wire.Malformed(f"a block of kind {kind} has other fields")
    content = make(*fields[: len(make._fields)])  # a later zkv may add fields without changing the format
    if isinstance(content, Entries):
        _check_columns(content)
    else:
        texts = content[-1:] if kind == HEAD else ()
        _check_numbers(content[: len(content) - len(texts)])
    return content


def _check_numbers(fields: Sequence[Any]) -> None:
    if not all(type(field) is int and field >= 0 for field in fields):
        raise wire.Malformed("a number is missing")


def _check_columns(entries: Entries) -> None:
    _check_numbers(entries[:2])
    lengths = {
        len(entries.keys),
        len(entries.values),
        len(wire.unpack_u64(entries.versions)),
        len(wire.unpack_u64(entries.expiries)),
    }
    if len(lengths) != 1 or type(entries.keys) is not list or type(entries.values) is not list:
        raise wire.Malformed("columns are not as long as each other")
    check_keys(entries.keys)
    if not set(map(type, entries.values)) <= _WIRE_TYPES:
        raise wire.Malformed("a value is none that a client stores")


class _BlockTracker:
    """Counts the blocks that were written or read so far: which attempts count, how many entries they have, and whether
    the next block is allowed.

    It takes memory for each shard, but not for each entry. Raises `wire.Malformed` for what contradicts the format.
    """

    def __init__(self) -> None:
        self._shards = -1
        """How many there are; -1 before the head."""
        self._in_progress: dict[int, tuple[int, int]] = {}
        """Shard -> its latest attempt, and how many entries that has."""
        self._ended: set[int] = set()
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
            raise wire.Malformed("a second head")
        self._shards = head.shards

    def entries(self, entries: Entries) -> None:
        shard, attempt = entries.shard, entries.attempt
        latest, records = self._latest(shard)
        if attempt < latest:
            raise wire.Malformed(f"attempt {attempt} at shard {shard} comes after attempt {latest}")
        if attempt > latest:
            self._void += records
            records = 0
        self._in_progress[shard] = attempt, records + len(entries.keys)

    def records_of(self, shard: int, attempt: int) -> int:
        """How many entries an attempt has."""
        latest, records = self._in_progress.get(shard, (0, 0))
        return records if attempt == latest else 0

    def end(self, end: End) -> None:
        latest, records = self._latest(end.shard)
        counted = self.records_of(end.shard, end.attempt)
        if end.attempt < latest or end.records != counted:
            raise wire.Malformed(f"shard {end.shard} ends with {end.records} entries where there are {counted}")
        self._void += records - counted
        self.records += counted
        self._ended.add(end.shard)
        self._in_progress.pop(end.shard, None)

    def foot(self) -> Foot:
        if len(self._ended) != self._shards:
            raise wire.Malformed(f"{len(self._ended)} of {self._shards} shards have ended")
        self.closed = True
        return Foot(len(self._ended), self.records, self._void)

    def _latest(self, shard: int) -> tuple[int, int]:
        if not 0 <= shard < self._shards:
            raise wire.Malformed(f"shard {shard} of {self._shards}")
        if shard in self._ended:
            raise wire.Malformed(f"shard {shard} has ended already")
        return self._in_progress.get(shard, (0, 0))
