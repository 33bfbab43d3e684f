"""Lists each key of a state with a digest of its value, so that two states can be compared in bounded memory.

The rows are spread over buckets in a temporary file, by the hash of their keys. Two inventories are compared bucket by
bucket, whatever the order of their dumps and their numbers of shards.
"""

from __future__ import annotations

import marshal
import os
import tempfile
from array import array
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from operator import itemgetter
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from zkv.core.namespaces import Key
from zkv.core.operations import PLAIN_VALUE
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of
from zkv.data.format import Members, has_headers
from zkv.data.restoring.state import Row, State

BUCKETS: Final = 256
_BUFFERED_ROWS: Final = 2**13
"""So many rows still fit into a processor's cache."""
_MARSHAL_VERSION: Final = 2
"""The last one that does not look for shared objects, which is slow."""
_BUFFERED_BYTES: Final = 16 * 2**20


class Summary(NamedTuple):
    """What an inventory knows of a key."""

    digest: int
    """Of a collection, it covers the stored members. Equal collections may store them differently."""
    expires_ms: int
    version: int
    kind: int = PLAIN_VALUE
    generation: int = 0

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has expired at a time of its dump's origin."""
        return 0 < self.expires_ms <= now_ms


class _Buckets:
    """Rows in a temporary file, grouped by the hash of their first field."""

    def __init__(self, stack: ExitStack) -> None:
        self._file = stack.enter_context(tempfile.TemporaryFile(prefix="zkv-restore-"))  # noqa: SIM115
        self._buffers: list[list[tuple[Any, ...]]] = [[] for _ in range(BUCKETS)]
        self._rows = 0
        self._bytes = 0
        self._offsets = array("Q", [0])
        """Where each chunk of the file begins and ends. Each spill appends one chunk for each bucket."""

    def add(self, rows: list[tuple[Any, ...]], key_bytes: int = 0) -> None:
        buffers = self._buffers
        for row in rows:
            buffers[hash(row[0]) % BUCKETS].append(row)
        self._rows += len(rows)
        self._bytes += key_bytes
        if self._rows >= _BUFFERED_ROWS or self._bytes >= _BUFFERED_BYTES:
            self._spill()

    def _spill(self) -> None:
        for buffer in self._buffers:
            self._offsets.append(self._offsets[-1] + self._file.write(marshal.dumps(buffer, _MARSHAL_VERSION)))
            buffer.clear()
        self._file.flush()
        self._rows = 0
        self._bytes = 0

    def rows(self, bucket: int) -> Iterator[tuple[Any, ...]]:
        for chunk in range(bucket, len(self._offsets) - 1, BUCKETS):
            start, end = self._offsets[chunk : chunk + 2]
            yield from marshal.loads(os.pread(self._file.fileno(), end - start, start))
        yield from self._buffers[bucket]


class Inventory:
    """The keys of a state. It is valid until `stack` closes. Raises BadDump or OSError."""

    def __init__(self, stack: ExitStack, state: State) -> None:
        self.state = state
        self.keys = 0
        self._summaries = _Buckets(stack)
        with ExitStack() as scratch:
            headers = _Buckets(scratch)
            members = _Buckets(scratch)
            for block in state.blocks():
                if isinstance(block, Members):
                    members.add(_sums_of(block))
                else:
                    self._add_entries(*block, headers)
            for bucket in range(BUCKETS):
                self._add_collections(headers.rows(bucket), members.rows(bucket))

    def bucket(self, number: int) -> dict[Key, tuple[int, ...]]:
        """Return the keys of a bucket, each with the fields of its `Summary`."""
        return dict(self._summaries.rows(number))

    def _add_entries(self, shard: int, rows: list[Row], headers: _Buckets) -> None:
        self.keys += len(rows)
        key_bytes = sum(map(len, map(itemgetter(0), rows)))
        if has_headers(list(map(itemgetter(1), rows))):
            parsed = [(row, header_of(row[1])) for row in rows]
            rows = [row for row, header in parsed if not header]
            found = [
                ((shard, header.generation), key, header.kind, expires_ms, version)
                for (key, _, expires_ms, version), header in parsed
                if header
            ]
            headers.add(found, key_bytes)
        pack = wire.reusable_packer()
        plain = [(key, (xxh3_64_intdigest(pack(value)), expiry, version)) for key, value, expiry, version in rows]
        self._summaries.add(plain, key_bytes)

    def _add_collections(self, headers: Iterator[tuple[Any, ...]], members: Iterator[tuple[Any, ...]]) -> None:
        digests: Counter[tuple[int, int]] = Counter()
        for owner, digest in members:
            digests[owner] += digest
        rows = [
            (key, (digests[owner] + kind, expires_ms, version, kind, owner[1]))
            for owner, key, kind, expires_ms, version in headers
        ]
        self._summaries.add(rows, sum(len(key) for key, _ in rows))


def _sums_of(block: Members) -> list[tuple[Any, ...]]:
    """Return ((shard, generation), sum of the members' hashes). A sum does not depend on the order of the members."""
    pack = wire.reusable_packer()
    sums: dict[int, int] = {}
    for generation, suffix, value in zip(block.generations, block.suffixes, block.values, strict=True):
        sums[generation] = sums.get(generation, 0) + xxh3_64_intdigest(pack((suffix, value)))
    return [((block.shard, generation), total) for generation, total in sums.items()]
