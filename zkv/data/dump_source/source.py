"""A dump file as the source of a load.

The whole dump is verified first, so nothing is loaded from a damaged or truncated one. Each reading then goes through
the file again. A pipe can be read only once, so it is copied to a temporary file.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import IO, TYPE_CHECKING, Any

from zkv.client.internal.plans import FetchMap, Step, run_plan
from zkv.core.dates import TimeAndDate
from zkv.core.shardmap import ShardMap
from zkv.data.dump_source.batches import Batches
from zkv.data.dump_source.selection import EVERYTHING, Selection
from zkv.data.dump_source.sorting import SortedCollections
from zkv.data.dumping.ephemeral import list_ephemeral
from zkv.data.format import Head
from zkv.data.format.summary import NO_NAMESPACE, DumpSummary, OnProgress, verify
from zkv.data.loading.batches import BATCH_KEYS
from zkv.data.loading.source import Reading
from zkv.data.loading.times import origin_time
from zkv.data.loading.writing import CONCURRENT_BYTES, CONCURRENT_CALLS
from zkv.data.staging import Staging, temporary_database
from zkv.data.tally import Loaded
from zkv.migrations.loaded_jobs import LoadedJobs
from zkv.runtime.randomness import SYSTEM_RANDOM
from zkv.runtime.system import wall_us

if TYPE_CHECKING:
    from zkv.client import Client


@dataclass(frozen=True)
class DumpSource:
    """The selected keys of a verified dump, which starts at the offset `begin` of `file`."""

    file: IO[bytes]
    contents: DumpSummary
    clock: Callable[[], int]
    """Returns the origin time."""
    selection: Selection = EVERYTHING
    begin: int = 0

    @property
    def namespaces(self) -> list[str]:
        """The namespaces into which the keys are written."""
        if self.selection.is_partial:
            return [self.selection.target_namespace or NO_NAMESPACE]
        return list(self.contents.namespaces)

    def now_ms(self) -> int:
        """Return the origin time."""
        return self.clock()

    def rewind(self) -> IO[bytes]:
        """Return the file, positioned at the start of the dump."""
        self.file.seek(self.begin)
        return self.file

    def entries(self) -> Batches:
        """Return the batches of a quick reading, in which a collection is an entry whose value is its header."""
        return Batches(self.rewind(), self.contents, self.selection)

    @contextmanager
    def read(self) -> Iterator[Reading]:
        """Begin a reading, which stages the collections that it meets."""
        max_bytes = CONCURRENT_BYTES // (CONCURRENT_CALLS + 1)  # a batch ends with the block that exceeds this
        with temporary_database() as db:
            collections = SortedCollections(Staging(db), self.clock)
            batches = Batches(
                self.rewind(),
                self.contents,
                self.selection,
                max_keys=BATCH_KEYS,
                max_bytes=max_bytes,
                collections=collections,
            )
            yield Reading(
                batches,
                collections,
                skipped=lambda: Loaded(left_out=batches.left_out, coordination=batches.coordination),
                old_jobs=LoadedJobs(db, self.clock),
            )

    def sparing_ephemeral_keys(self, kv: Client) -> DumpSource:
        """Return this source without the keys that are now ephemeral in the cluster. Raises ZkvError."""
        return replace(self, selection=self.selection._replace(in_use=ephemeral_keys(kv)))


def open_verified(stack: ExitStack, stream: IO[bytes], show: OnProgress) -> DumpSource:
    """Verify the dump in a file or a pipe, and return it as a source that is valid until `stack` closes.

    Its clock is this machine's date, because no cluster has been asked yet. Raises BadDump or OSError.
    """
    if stream.seekable():
        file = stream
        begin = stream.tell()
        contents = verify(stream, size=max(0, os.fstat(stream.fileno()).st_size - begin), show=show)
    else:
        file = stack.enter_context(tempfile.TemporaryFile(prefix="zkv-load-"))  # noqa: SIM115 - the stack closes it
        begin = 0
        contents = verify(_Spool(stream, file), show=show)
        file.flush()
    return DumpSource(file, contents, partial(_origin_time_by_date, contents.head), begin=begin)


def ephemeral_keys(kv: Client) -> frozenset[str | bytes]:
    """Return the ephemeral keys that exist in the cluster, for `Selection.in_use`. Raises ZkvError."""

    def steps() -> Generator[Step, Any, list[dict[str | bytes, bool]]]:
        shard_map: ShardMap = yield FetchMap(None)
        return (yield from list_ephemeral(kv.manager, len(shard_map.shards), None, SYSTEM_RANDOM.getrandbits))

    return frozenset(key for keys in run_plan(kv, steps()) for key, exists in keys.items() if exists)


def _origin_time_by_date(head: Head) -> int:
    date_ms = wall_us() // 1000
    return origin_time(head, TimeAndDate(date_ms, date_ms), None)


class _Spool:
    """Copies what is read from a pipe to a file."""

    def __init__(self, pipe: IO[bytes], file: IO[bytes]) -> None:
        self._pipe = pipe
        self._file = file

    def read(self, size: int, /) -> bytes:
        data = self._pipe.read(size)
        self._file.write(data)
        return data
