"""Reads a dump from a byte stream, and verifies each of its blocks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

import xxhash
from msgpack import ExtType, Timestamp

from zkv.core.keys import PREFIX, any_special, is_tuple, pack_tuple, unpack_tuple
from zkv.core.protocol import wire
from zkv.core.protocol.collections import KIND_NAMES, header_of, is_header
from zkv.core.protocol.inline import is_inline
from zkv.data.format.blocks import (
    BLOCK,
    BODY_LIMIT_BYTES,
    END,
    ENTRIES,
    FOOT,
    FORMAT,
    HEAD,
    INCREMENT_SIGNATURE,
    LOWEST_FORMAT,
    LOWEST_WITH_TUPLES,
    MEMBERS,
    SIGNATURE,
    START,
    UPGRADE,
    BadDump,
    BlockTracker,
    Content,
    End,
    Entries,
    Foot,
    Head,
    Members,
    checksum_of,
    has_headers,
)
from zkv.values import check_keys

COMPRESSED_SIGNATURES: Final = b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"PK\x03\x04"
"""The first bytes of the files of gzip, bzip2, xz, zstd and zip."""
_WIRE_TYPES: Final = frozenset({bytes, str, int, float, bool, ExtType, Timestamp})
_BLOCK_TYPES: Final[dict[int, type[Content]]] = {HEAD: Head, ENTRIES: Entries, MEMBERS: Members, END: End, FOOT: Foot}


class Block(NamedTuple):
    """A parsed block and its byte offset."""

    offset: int
    content: Content


class ByteSource(Protocol):
    """A source of bytes. `read` returns fewer bytes than requested only at the end of the input."""

    def read(self, size: int, /) -> bytes: ...


class BlockReader:
    """Reads the blocks that follow the `start` of a file, and verifies their checksums. Raises BadDump."""

    noun = "dump"
    """What errors call the file."""

    def __init__(self, source: ByteSource, start: bytes) -> None:
        self._source = source
        self.offset = len(start)
        """The number of bytes that have been read and verified."""
        self.checksum = xxhash.xxh3_64_intdigest(start)
        """That of the last block."""

    def _read(self) -> tuple[int, bytes]:
        """Read the next block, verify its checksum, and return its kind and body."""
        offset = self.offset
        head = self._source.read(BLOCK.size)
        if not head:
            raise BadDump(f"the {self.noun} is truncated: it ends at byte {offset}, without its footer", offset)
        if len(head) < BLOCK.size:
            raise _truncated(offset, self.noun)
        kind, length, checksum = BLOCK.unpack(head)
        if length > BODY_LIMIT_BYTES:
            raise _damaged("the block", offset, self.noun)
        body = self._source.read(length)
        if len(body) < length:
            raise _truncated(offset, self.noun)
        self.checksum = checksum_of(self.checksum, kind, body)
        if checksum != self.checksum:
            if offset == START.size:  # the first checksum also covers the format version
                raise _damaged("the head", len(SIGNATURE), self.noun)
            raise _damaged("the block", offset, self.noun)
        self.offset += BLOCK.size + length
        return kind, body

    def _check_end(self) -> None:
        if self._source.read(1):
            raise BadDump(f"unexpected data after the end of the {self.noun} at byte {self.offset}", self.offset)


class Reader(BlockReader):
    """Iterates over the blocks of one dump. If the iteration finishes, the dump is complete and intact.

    Raises BadDump. `start` is given if the caller has already read the first `START.size` bytes.
    """

    def __init__(self, source: ByteSource, start: bytes | None = None) -> None:
        if start is None:
            start = source.read(START.size)
        super().__init__(source, start)
        if start.startswith(INCREMENT_SIGNATURE):
            raise BadDump("not a zkv dump but an increment, which needs its chain: use `zkv admin restore DIR`")
        if len(start) < START.size and SIGNATURE.startswith(start[: len(SIGNATURE)]):
            raise BadDump(f"not a zkv dump: the input has only {len(start)} bytes", len(start))
        if start.startswith(COMPRESSED_SIGNATURES):
            raise BadDump("not a zkv dump: the input is compressed, so decompress it first")
        if start[: len(SIGNATURE)] != SIGNATURE:
            raise BadDump("not a zkv dump: the signature is missing")
        self._format = _checked_format(START.unpack(start)[1], len(SIGNATURE))

    def __iter__(self) -> Iterator[Block]:
        tracker = BlockTracker()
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
        self._check_end()


def _checked_format(version: Any, offset: int) -> int:
    if type(version) is not int or version < LOWEST_FORMAT:
        raise _damaged("the format version", offset)
    if version > FORMAT:
        raise BadDump(
            f"the dump has format {version}, and this zkv reads format {FORMAT}: load it with a newer zkv", offset
        )
    return version


def _damaged(what: str, offset: int, noun: str = "dump") -> BadDump:
    return BadDump(f"the {noun} is damaged: {what} at byte {offset} is corrupt", offset)


def _truncated(offset: int, noun: str) -> BadDump:
    return BadDump(f"the {noun} is truncated or damaged: it ends within the block at byte {offset}", offset)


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
    elif isinstance(content, Head):
        _check_numbers((content.cluster, content.shards, content.cluster_ms, content.date_ms))
    else:
        _check_numbers(content)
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
    if any(type(column) is not list or len(column) != len(members.values) for column in members[2:-1]):
        raise wire.Malformed("the columns differ in length")
    if type(members.versions) is not bytes or len(members.versions) not in (0, 8 * len(members.values)):
        raise wire.Malformed("the columns differ in length")
    _check_numbers([*members[:2], *members.generations])
    if not set(map(type, members.suffixes)) <= {bytes} or not set(map(type, members.values)) <= _WIRE_TYPES:
        raise wire.Malformed("a member has a type that clients do not store")


def _check_collections(block: Entries | Members, version: int) -> None:
    if version < LOWEST_WITH_TUPLES:
        raise wire.Malformed(f"it has a collection, which is not valid in format {version}")
    for value in filter(is_header, block.values):
        header = None if is_inline(value) else header_of(value)
        if header is None or header.kind not in KIND_NAMES or isinstance(block, Members):
            raise wire.Malformed("it has an invalid header of a collection")


def _check_reserved_keys(keys: Sequence[str | bytes], version: int) -> None:
    """Raise one of `wire.UNPARSABLE` if a key under the reserved prefix is not a tuple key that a client can store."""
    for key in keys:
        if isinstance(key, bytes) and key.startswith(PREFIX):
            if not is_tuple(key):
                raise wire.Malformed("it has an internal key")
            if version < LOWEST_WITH_TUPLES or pack_tuple(unpack_tuple(key)) != key:
                raise wire.Malformed(f"it has a tuple key that is not valid in format {version}")
