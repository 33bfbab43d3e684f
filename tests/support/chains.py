"""Keep the links of a chain of backups in memory, and read the contents of dumps."""

import io
from typing import Any, NamedTuple

from zkv.core.protocol import wire
from zkv.data.format import End, Entries, Members, Reader
from zkv.data.format.summary import verify
from zkv.data.increments.chains import flatten


class MemoryFile(NamedTuple):
    """A `LinkFile`."""

    name: str
    data: bytes

    def open(self, mode: str) -> io.BytesIO:
        return io.BytesIO(self.data)


def flattened(files: list[MemoryFile]) -> bytes:
    """Return the dump of a chain's last point."""
    sink = io.BytesIO()
    flatten(files, sink)
    return sink.getvalue()


def contents_of(dump: bytes) -> dict[Any, Any]:
    """Return what a dump says, whatever its order and its abandoned attempts.

    A key maps to (version, value, expiry), (shard, generation, suffix) to a member, and a shard to its position and its
    ephemeral keys.
    """
    attempts = verify(io.BytesIO(dump)).attempts
    rows: list[tuple[Any, Any]] = []
    for _, block in Reader(io.BytesIO(dump)):
        if isinstance(block, End):
            rows.append((block.shard, (block.position, set(block.ephemeral))))
        elif isinstance(block, Entries) and block.attempt == attempts[block.shard]:
            columns = wire.unpack_u64(block.versions), block.values, wire.unpack_u64(block.expiries)
            rows += zip(block.keys, zip(*columns, strict=True), strict=True)
        elif isinstance(block, Members) and block.attempt == attempts[block.shard]:
            members = zip(block.generations, block.suffixes, block.values, strict=True)
            rows += [((block.shard, generation, suffix), value) for generation, suffix, value in members]
    assert len(dict(rows)) == len(rows), "a dump has a key or a member twice"
    return dict(rows)
