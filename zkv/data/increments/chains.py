"""Verifies a chain of backups, and finds the rows at its last point.

The links are read once, and their changes are staged on disk by shard. Each shard is then replayed from the newest link
to the oldest, so that no value has to be kept: a row is final unless a later link has replaced or deleted its key. The
replay forgets a key at the link that has created it. It therefore never holds more keys than the shard had at one
point, however many jobs have passed through a queue.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import compress
from operator import not_
from typing import IO, Final, Literal, Protocol

from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.data.dumping.output import ShardEnd
from zkv.data.format import BLOCK_BYTES, BadDump, DumpWriter, Entries, Sink
from zkv.data.increments.links import Link, LinkReader
from zkv.data.increments.rows import Changes, count_keys, joined, page_of, select
from zkv.data.staging import temporary_database

PAGE_ROWS: Final = 512
"""The final rows of several links are joined until they are so many."""


class LinkFile(Protocol):
    """The file of a link, such as a `Path`."""

    @property
    def name(self) -> str: ...

    def open(self, mode: Literal["rb"], /) -> AbstractContextManager[IO[bytes]]: ...


class BrokenChain(BadDump):
    """A link is missing or damaged, or does not follow the one before it. `file` is the first that cannot be used."""

    def __init__(self, file: LinkFile, problem: str, offset: int = 0) -> None:
        super().__init__(f"{file.name}: {problem}", offset)
        self.file = file


def verify_chain(files: Sequence[LinkFile]) -> list[Link]:
    """Verify a full dump and the increments that follow it, and describe them. Raises BrokenChain."""
    return [reader.link for reader in _read_links(files, lambda number, changes: None)]


def flatten(files: Sequence[LinkFile], sink: Sink) -> Link:
    """Write the last point of a chain as an ordinary dump, and describe that point.

    Raises BrokenChain, ZkvError if the temporary file has no room, or any exception of `sink`. The output is then
    unusable.
    """
    if len(files) == 1:  # any dump is a point, even one that cannot have increments
        (link,) = verify_chain(files)
        with files[0].open("rb") as source:
            shutil.copyfileobj(source, sink)
        return link
    with staged(files) as point:
        writer = DumpWriter(sink)
        writer.head(point.link.head)
        for end in point.ends:
            for rows in point.rows(end.shard):
                writer.entries(page_of(rows))
            writer.end(*end._replace(attempt=1))
        writer.foot()
        return point.link


def _read_links(files: Sequence[LinkFile], keep: Callable[[int, Changes], object]) -> Iterator[LinkReader]:
    """Yield the reader of each link after verifying it. `keep` receives its changes, with the index of the link."""
    before: LinkReader | None = None
    for number, file in enumerate(files):
        try:
            with file.open("rb") as source:
                reader = LinkReader(source)
                for changes in reader:
                    keep(number, changes)
        except BadDump as error:
            raise BrokenChain(file, str(error), error.offset) from None
        except FileNotFoundError:
            raise BrokenChain(file, "the file is missing") from None
        except OSError as error:
            raise BrokenChain(file, f"the file cannot be read: {error.strerror or error}") from None
        if before is None and reader.link.parent is not None:
            raise BrokenChain(file, "it is an increment, and the backups before it are missing")
        if before is not None and not _follows(reader.link, before):
            raise BrokenChain(file, f"it does not follow {files[number - 1].name}: a backup is missing or was replaced")
        yield reader
        before = reader


def _follows(link: Link, before: LinkReader) -> bool:
    has_same_shards = link.head.shards == before.link.head.shards
    return link.parent == before.link.id and has_same_shards and before.can_have_increments


@contextmanager
def staged(files: Sequence[LinkFile]) -> Iterator[StagedPoint]:
    """Verify a chain, and yield its last point. Raises BrokenChain, or ZkvError if the temporary file has no room."""
    with temporary_database() as db:
        yield StagedPoint(files, db)


class StagedPoint:
    """The last point of a verified chain."""

    def __init__(self, files: Sequence[LinkFile], db: sqlite3.Connection) -> None:
        self._db = db
        self._last_file = files[-1]
        self._counted_keys = 0
        self._attempts: set[tuple[int, int]] = set()
        """The shards and attempts of the changes in the link that is being read."""
        db.execute("CREATE TABLE changes (shard INT, link INT, attempt INT, body BLOB)")
        db.execute("CREATE INDEX by_shard ON changes (shard, link)")
        positions: dict[int, int] = {}
        for number, reader in enumerate(_read_links(files, self._add)):
            self._drop_abandoned(number, reader.ends)
            positions.update((shard, end.position) for shard, end in reader.ends.items())
        self.link = reader.link
        self.can_have_increments = reader.can_have_increments
        self.ends = [reader.ends.get(shard, ShardEnd(shard, 0, positions[shard], ())) for shard in sorted(positions)]
        """The position and the ephemeral keys of each shard."""

    def _add(self, number: int, changes: Changes) -> None:
        shard, attempt, *columns = changes.rows
        body = wire.pack([changes.are_new, *columns])
        self._db.execute("INSERT INTO changes VALUES (?, ?, ?, ?)", (shard, number, attempt, body))
        self._attempts.add((shard, attempt))

    def _drop_abandoned(self, number: int, ends: dict[int, ShardEnd]) -> None:
        valid = {(shard, end.attempt) for shard, end in ends.items()}
        query = "DELETE FROM changes WHERE shard = ? AND attempt = ? AND link = ?"
        self._db.executemany(query, [(*attempt, number) for attempt in self._attempts - valid])
        self._attempts = set()

    def rows(self, shard: int) -> Iterator[Entries]:
        """Yield the rows of a shard in parts, as its first attempt. Call this once for each shard, in order."""
        parts: list[Entries] = []
        count = size = 0
        for rows, staged_bytes in self._replay(shard):
            parts.append(rows)
            count += len(rows.keys)
            size += staged_bytes
            self._counted_keys += count_keys(rows.keys)
            if count >= PAGE_ROWS or size >= BLOCK_BYTES:
                yield joined(parts)
                parts = []
                count = size = 0
        if parts:
            yield joined(parts)
        if shard == len(self.ends) - 1 and self._counted_keys != self.link.keys:
            raise BrokenChain(self._last_file, f"its chain has {self._counted_keys} keys instead of {self.link.keys}")

    def _replay(self, shard: int) -> Iterator[tuple[Entries, int]]:
        """Yield the final rows among each of a shard's changes, with an upper bound on their size."""
        superseded: set[Key] = set()
        for (body,) in self._db.execute("SELECT body FROM changes WHERE shard = ? ORDER BY link DESC", (shard,)):
            are_new, keys, versions, values, expiries = wire.unpack(body)
            final = [at for at, key in enumerate(keys) if key not in superseded and values[at] is not None]
            if final:
                yield select(Entries(shard, 1, keys, versions, values, expiries), final), len(body)
            superseded.difference_update(compress(keys, are_new))
            superseded.update(compress(keys, map(not_, are_new)))
        if superseded:
            raise BrokenChain(self._last_file, f"its chain changes keys that shard {shard} has never had")
