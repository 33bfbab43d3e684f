"""Reads and writes the increment file. docs/internals/formats.md specifies it byte by byte.

An increment has the blocks and the checksums of a dump, but each block is a compressed list of *records*. Most shards
have only a few changes, so a block for each would take more space than the changes themselves.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.data.dumping.output import ShardEnd
from zkv.data.format import (
    BLOCK_BYTES,
    BODY_LIMIT_BYTES,
    END,
    ENTRIES,
    FOOT,
    HEAD,
    INCREMENT_SIGNATURE,
    START,
    BadDump,
    BlockReader,
    BlockWriter,
    ByteSource,
    Entries,
    Head,
    Sink,
    ephemeral_that_fit,
)
from zkv.data.increments.rows import Changes

FORMAT: Final = 1
RECORDS: Final = 1
"""The only kind of block."""
COMPRESSION_LEVEL: Final = 1
"""Higher levels save a tenth of the space, and take several times as long."""
_FIELD_TYPES: Final = {
    HEAD: [int, int, int, int, str, int],
    ENTRIES: [int, int, list, bytes, list, bytes, bytes],
    END: [int, int, int, list],
    FOOT: [int, int, int],
}
"""Kind of a record -> the types of its fields."""


class IncrementHead(NamedTuple):
    """The first record."""

    parent: int
    """The checksum of the last block of the previous link."""
    head: Head


class Totals(NamedTuple):
    """The last record, which describes the whole cluster at the increment's cut."""

    cut_date_ms: int
    keys: int
    data_bytes: int


Record = IncrementHead | Changes | ShardEnd | Totals


class IncrementWriter(BlockWriter):
    """Writes one increment. Call `changes` and `end` for the shards that need them, and then `foot`."""

    def __init__(self, sink: Sink, parent: int, head: Head) -> None:
        super().__init__(sink, START.pack(INCREMENT_SIGNATURE, FORMAT))
        self._records: list[bytes] = []
        self._records_bytes = 0
        self._add(HEAD, parent, *head)

    def changes(self, changes: Changes) -> None:
        """Write some changes of a shard. They count only if the shard's end names their attempt."""
        self._add(ENTRIES, *changes.rows, changes.are_new)

    def end(self, end: ShardEnd) -> None:
        """Write the end of a shard. A shard without one is unchanged, and has no ephemeral keys."""
        self._add(END, *end._replace(ephemeral=ephemeral_that_fit(end.ephemeral)))

    def foot(self, totals: Totals) -> None:
        """Write the last record."""
        self._add(FOOT, *totals)
        self._flush()

    def _add(self, *fields: Any) -> None:
        record = wire.pack(fields)
        if self._records and self._records_bytes + len(record) > BLOCK_BYTES:
            self._flush()
        self._records.append(record)
        self._records_bytes += len(record)

    def _flush(self) -> None:
        body = wire.pack_array(self._records, len(self._records))
        self._write_packed(RECORDS, zlib.compress(body, COMPRESSION_LEVEL))
        self._records = []
        self._records_bytes = 0


class IncrementReader(BlockReader):
    """Iterates over the records of one increment. If the iteration finishes, the increment is complete and intact.

    Raises BadDump. The caller has read the first `START.size` bytes, and has found the signature in them.
    """

    noun = "increment"

    def __init__(self, source: ByteSource, start: bytes) -> None:
        super().__init__(source, start)
        self._shards = -1
        """Number of shards; -1 before the head."""
        _, version = START.unpack(start)
        if version != FORMAT:
            raise BadDump(f"the increment has format {version}, and this zkv reads format {FORMAT}: use a newer zkv")

    def __iter__(self) -> Iterator[Record]:
        records: list[Record] = []
        while not (records and isinstance(records[-1], Totals)):
            offset = self.offset
            kind, body = self._read()
            try:
                records = [self._parse(*fields) for fields in _decompress(kind, body)]
            except wire.UNPARSABLE as error:  # the checksum is valid, but no writer produced this block
                raise BadDump(f"the block at byte {offset} is invalid: {error}", offset) from None
            yield from records
        self._check_end()

    def _parse(self, kind: int, *fields: Any) -> Record:
        """Validate a record and convert it. Raises one of `wire.UNPARSABLE`."""
        if list(map(type, fields)) != _FIELD_TYPES.get(kind):
            raise wire.Malformed("a record has an unknown kind or the wrong fields")
        if (kind == HEAD) != (self._shards < 0):
            raise wire.Malformed("the head must be the first record, and only that")
        if kind == HEAD:
            head = Head(*fields[1:])
            self._shards = head.shards
            return IncrementHead(fields[0], head)
        if kind == FOOT:
            return Totals(*fields)
        if not 0 <= fields[0] < self._shards:
            raise wire.Malformed(f"shard {fields[0]} is out of range for {self._shards} shards")
        return ShardEnd(*fields) if kind == END else _checked_changes(fields)


def _decompress(kind: int, body: bytes) -> Any:
    if kind != RECORDS:
        raise wire.Malformed(f"unknown block kind {kind}")
    try:
        return wire.decode_body(zlib.decompressobj().decompress(body, BODY_LIMIT_BYTES), 0)
    except zlib.error as error:
        raise wire.Malformed(f"it cannot be decompressed: {error}") from None


def _checked_changes(fields: Sequence[Any]) -> Changes:
    rows = Entries(*fields[:-1])
    are_new = fields[-1]
    if {len(rows.keys), len(rows.values), len(rows.versions) / 8, len(rows.expiries) / 8} != {len(are_new)}:
        raise wire.Malformed("the columns differ in length")
    if not set(map(type, rows.keys)) <= {str, bytes}:
        raise wire.Malformed("a key is neither str nor bytes")
    return Changes(rows, are_new)
