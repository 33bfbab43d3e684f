"""Writes a dump to a byte stream."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import xxhash

from zkv.core.keys import any_special, is_member, split_member
from zkv.core.protocol import wire
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.data.format.blocks import (
    BLOCK,
    BLOCK_BYTES,
    END,
    ENTRIES,
    FOOT,
    FORMAT,
    HEAD,
    MEMBERS,
    SIGNATURE,
    START,
    BlockTracker,
    End,
    Entries,
    Foot,
    Head,
    Members,
    checksum_of,
)


class Sink(Protocol):
    """A destination for bytes. `write` must accept all of them."""

    def write(self, data: bytes, /) -> Any: ...


class BlockWriter:
    """Writes the start of a file, and then blocks, each with a checksum that depends on all earlier bytes."""

    def __init__(self, sink: Sink, start: bytes) -> None:
        self._sink = sink
        self.bytes = 0
        """Number of bytes written so far."""
        self.checksum = xxhash.xxh3_64_intdigest(start)
        """That of the last block."""
        self._write(start)

    def _write_packed(self, kind: int, body: bytes) -> None:
        self.checksum = checksum_of(self.checksum, kind, body)
        self._write(BLOCK.pack(kind, len(body), self.checksum))
        self._write(body)

    def _write(self, data: bytes) -> None:
        self._sink.write(data)
        self.bytes += len(data)


class DumpWriter(BlockWriter):
    """Writes one dump. Call `head`, then `entries` and `end` for each shard, which may be interleaved, then `foot`."""

    def __init__(self, sink: Sink, *, with_member_versions: bool = False) -> None:
        super().__init__(sink, START.pack(SIGNATURE, FORMAT))
        self._with_member_versions = with_member_versions
        self._tracker = BlockTracker()

    def records_of(self, shard: int, attempt: int) -> int:
        """Return the number of entries so far in an attempt of a shard that has not ended."""
        return self._tracker.records_of(shard, attempt)

    def head(self, head: Head) -> None:
        """Write the first block."""
        self._tracker.head(head)
        self._write_block(HEAD, list(head if head.date_ms else head[:-1]))

    def entries(self, entries: Entries) -> None:
        """Write entries of a shard, which may include members of collections. This voids its earlier attempts."""
        is_special = any_special(entries.keys)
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
        ephemeral = ephemeral_that_fit(ephemeral)
        self._write_block(END, [*end[:-1], ephemeral] if ephemeral else [*end[:-1]])

    def foot(self, cut_date_ms: int = 0) -> Foot:
        """Write the last block and return it. All shards must be complete."""
        foot = self._tracker.foot()._replace(cut_date_ms=cut_date_ms)
        self._write_block(FOOT, list(foot if cut_date_ms else foot[:-1]))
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
        body = wire.pack(list(members if self._with_member_versions else members[:-1]))
        count = len(members.values)
        if len(body) <= BLOCK_BYTES or count == 1:
            self._write_packed(MEMBERS, body)
            return
        shard, attempt, generations, suffixes, values, versions = members
        for part in (slice(0, count // 2), slice(count // 2, count)):
            packed = versions[8 * part.start : 8 * part.stop]
            self._write_members(Members(shard, attempt, generations[part], suffixes[part], values[part], packed))

    def _write_block(self, kind: int, fields: list[Any]) -> None:
        self._write_packed(kind, wire.pack(fields))


def ephemeral_that_fit(keys: Sequence[str | bytes]) -> Sequence[str | bytes]:
    """Return as many of a shard's ephemeral keys as one block can list."""
    while len(wire.pack(keys)) > MAX_VALUE_BYTES:
        keys = keys[: len(keys) // 2]
    return keys


def _split_members(page: Entries) -> tuple[Entries, Members]:
    """Separate the members of collections from the other entries of a page."""
    members = Members(page.shard, page.attempt, [], [], [])
    member_versions = []
    others = []
    for at, key in enumerate(page.keys):
        if isinstance(key, bytes) and is_member(key):
            generation, suffix = split_member(key)
            members.generations.append(generation)
            members.suffixes.append(suffix)
            members.values.append(page.values[at])
            member_versions.append(page.versions[8 * at : 8 * at + 8])
        else:
            others.append(at)
    entries = page._replace(
        keys=[page.keys[at] for at in others],
        versions=b"".join(page.versions[8 * at : 8 * at + 8] for at in others),
        values=[page.values[at] for at in others],
        expiries=b"".join(page.expiries[8 * at : 8 * at + 8] for at in others),
    )
    return entries, members._replace(versions=b"".join(member_versions))
