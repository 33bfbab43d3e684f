"""Defines what receives the pages of a cut, and the simplest such receiver, which writes them as a dump."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from zkv.data.dumping.barrier import Cut
from zkv.data.format import DumpWriter, Entries, Head


class ShardEnd(NamedTuple):
    """How the snapshot of a shard has ended."""

    shard: int
    attempt: int
    """The shard's last attempt, or 0 if it was never begun."""
    position: int
    ephemeral: Sequence[str | bytes]


class Output(Protocol):
    """Receives the snapshots of some shards. The pages of different shards are interleaved."""

    @property
    def written_bytes(self) -> int:
        """The number of bytes written so far."""

    def start(self, cut: Cut) -> Iterable[int]:
        """Void all snapshots, because a cut has just been found. Return the shards that are needed of it, in order."""

    def begin(self, shard: int) -> int:
        """Void the earlier attempts of a shard. Return the position up to which `keep` suffices, or 0."""

    def keep(self, shard: int, versions: bytes) -> bool:
        """Accept the packed versions of unchanged entries. Return False if the shard must begin again."""

    def write(self, page: Entries) -> None:
        """Accept some entries."""

    def complete(self, shard: int, attempt: int) -> int:
        """Record that a shard has no further pages, and return its number of keys."""

    def finish(self, ends: Sequence[ShardEnd]) -> None:
        """End the output. All needed shards are complete, and `ends` lists every shard."""


class DumpOutput:
    """The `Output` that writes all pages as a dump. `narrow` returns the part of a page that is written."""

    def __init__(self, writer: DumpWriter, head: Head, narrow: Callable[[Entries], Entries] | None = None) -> None:
        self._writer = writer
        self._narrow = narrow
        writer.head(head)

    @property
    def written_bytes(self) -> int:
        return self._writer.bytes

    def start(self, cut: Cut) -> Iterable[int]:
        return range(len(cut.positions))

    def begin(self, shard: int) -> int:
        return 0

    def keep(self, shard: int, versions: bytes) -> bool:
        return False  # a dump needs every entry

    def write(self, page: Entries) -> None:
        self._writer.entries(self._narrow(page) if self._narrow else page)

    def complete(self, shard: int, attempt: int) -> int:
        return self._writer.records_of(shard, attempt)

    def finish(self, ends: Sequence[ShardEnd]) -> None:
        for end in ends:
            self._writer.end(*end)
        self._writer.foot()
