"""Reads and verifies one link of a chain, which is a full dump or an increment."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from zkv.core.keys import member_prefix
from zkv.core.namespaces import Key
from zkv.data.dumping.output import ShardEnd
from zkv.data.format import INCREMENT_SIGNATURE, START, ByteSource, End, Entries, Foot, Head, Members, Reader
from zkv.data.increments.format import IncrementHead, IncrementReader
from zkv.data.increments.rows import Changes, InlineMembers, rows_of


class Link(NamedTuple):
    """The description of a verified link, and of the restore point that it ends."""

    id: int
    """The checksum of the file's last block, which depends on all its bytes."""
    parent: int | None
    """The id of the previous link, or None for a full dump."""
    head: Head
    """Its times are those of the start of the backup."""
    date_ms: int
    """The date of the point. No write that began after it is included. A dump that cannot begin a chain records only
    the date of its start, which is then given here."""
    keys: int
    """The number of keys at the point."""
    data_bytes: int
    """The size of a full dump without abandoned attempts. For an increment, an estimate of that size at the point."""
    bytes: int
    """The size of the file."""


class LinkReader:
    """Iterates over the changes in one link, including those of abandoned attempts. Raises BadDump.

    All rows of a full dump are new. The attributes are valid when the iteration has finished.
    """

    link: Link

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self.ends: dict[int, ShardEnd] = {}
        """The shards that have changed or have ephemeral keys."""
        self.can_have_increments = True
        """False for a dump that lacks the versions of members, such as a manual one. Its changes are incomplete."""

    def __iter__(self) -> Iterator[Changes]:
        start = self._source.read(START.size)
        if len(start) == START.size and start.startswith(INCREMENT_SIGNATURE):
            return self._read_increment(IncrementReader(self._source, start))
        return self._read_dump(Reader(self._source, start))

    def _read_increment(self, reader: IncrementReader) -> Iterator[Changes]:
        for record in reader:
            if isinstance(record, Changes):
                yield record
            elif isinstance(record, ShardEnd):
                self.ends[record.shard] = record
            elif isinstance(record, IncrementHead):
                parent, head = record
            else:
                self.link = Link(reader.checksum, parent, head, *record, reader.offset)

    def _read_dump(self, reader: Reader) -> Iterator[Changes]:
        attempt_bytes: Counter[tuple[int, int]] = Counter()
        waiting: InlineMembers = defaultdict(dict)  # the members of a page are written just before its other entries
        for offset, block in reader:
            if isinstance(block, Entries | Members):
                attempt_bytes[block.shard, block.attempt] += reader.offset - offset
                if block.versions:
                    rows = rows_of(_as_page(block) if isinstance(block, Members) else block, waiting)
                    yield Changes(rows, b"\1" * len(rows.keys))
            elif isinstance(block, End):
                self.ends[block.shard] = ShardEnd(block.shard, block.attempt, block.position, block.ephemeral)
                del attempt_bytes[block.shard, block.attempt]  # only abandoned attempts remain
            elif isinstance(block, Head):
                head = block
            elif isinstance(block, Foot):
                self.can_have_increments = bool(block.cut_date_ms)
                date_ms = block.cut_date_ms or head.date_ms or head.cluster_ms
                data_bytes = reader.offset - attempt_bytes.total()
                self.link = Link(reader.checksum, None, head, date_ms, block.records, data_bytes, reader.offset)


def _as_page(members: Members) -> Entries:
    shard, attempt, generations, suffixes, values, versions = members
    keys: list[Key] = [member_prefix(shard, each) + suffix for each, suffix in zip(generations, suffixes, strict=True)]
    return Entries(shard, attempt, keys, versions, values, bytes(len(versions)))


def verify_link(source: ByteSource) -> Link:
    """Read a full dump or an increment to its end, and describe it. Raises BadDump."""
    reader = LinkReader(source)
    for _ in reader:
        pass
    return reader.link
