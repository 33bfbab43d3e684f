"""Takes a point-in-time snapshot of each shard: decides which pages to fetch, and passes them to an `Output`.

This module is pure: `cluster` fetches the pages.

The pages of a shard come from a *frozen* scan. The primary retains the entries that it had when the scan began, and
each page carries the shard's position at that time. The first attempt reads the keys in the table's order, which costs
the node less. If the node loses that scan, the snapshot restarts as the shard's next attempt. Later attempts read the
keys in the order of their hashes, in which a node can resume a scan that it has lost. They fetch all entries, even for
an increment.

Several shards are in progress at once, to keep all nodes busy. Their number is small, because each frozen scan makes
its node retain overwritten entries in memory. It is halved after a restart, and grows again as shards complete.

Every page must show its shard as it was in the dump's cut (SAFETY 49). A page can have another position if another node
has taken over, or if the scan expired because its pages were fetched too slowly. All shards then restart from a new
cut. The end blocks, after which a shard cannot restart, are therefore written last.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol import fields, wire
from zkv.data.dumping.barrier import Cut
from zkv.data.dumping.output import Output, ShardEnd
from zkv.data.format import Entries
from zkv.errors import ProtocolError, Unavailable

CONCURRENT_SHARDS: Final = 16
ATTEMPTS: Final = 10
"""Maximum number of snapshot attempts for one shard, and of cuts."""
SCAN_ID_BITS: Final = 40
"""Width of the id that distinguishes the scans of one client."""


class Dumped(NamedTuple):
    """The result of a dump, or its progress."""

    shards: int
    """Number of shards that are complete."""
    total_shards: int
    keys: int
    """Number of keys in the shards that are complete."""
    bytes: int
    """Number of bytes written."""
    restarts: int
    """Number of times that a shard's snapshot was restarted."""


class PageRequest(NamedTuple):
    """A request for the next page of several shards, as the columns of one `operations.SCAN` call."""

    shards: list[int]
    values: list[Any]
    """For each shard, the scan id combined with its mode and flags, and perhaps with a position."""
    operands: list[int]
    """For each shard, the cursor of the page; 0 for the first page."""


def checked_page(page: Any) -> list[Any]:
    """Return the fields of a page of a scan. Raises ProtocolError."""
    if type(page) is not list or len(page) != 6:
        raise ProtocolError("a node replied with a malformed page")
    return page


class _Shard:
    """A shard whose snapshot has begun."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.attempt = 0
        self.scan_id = self.cursor = 0
        self.since = 0
        """The position up to which the first attempt needs only the versions of the entries."""

    @property
    def scan_value(self) -> int | bytes:
        """The value of this attempt's SCAN operations."""
        is_first = self.attempt == 1
        value = fields.scan_value(self.scan_id, wire.SCAN_FROZEN, is_for_dump=True, is_in_any_order=is_first)
        return fields.SCAN_WITH_POSITION.pack(value, self.since) if self.since and is_first else value

    def begin(self, scan_id: int, output: Output) -> None:
        """Start a new attempt. It needs a new scan id, because the node may have restarted the old scan by itself."""
        self.attempt += 1
        self.scan_id = scan_id
        self.since = output.begin(self.number)
        self.cursor = 0


class SnapshotWriter:
    """Writes a dump. Until it is `done`, call `next_request`, fetch the pages, and pass them to `write_pages`.

    Then call `finish`. If any of these steps fails, the dump has failed. `new_scan_id(bits)` must return an id that the
    client has not used before.
    """

    def __init__(
        self,
        output: Output,
        new_scan_id: Callable[[int], int],
        cut: Cut,
        *,
        attempts: int = ATTEMPTS,
        concurrency: int = CONCURRENT_SHARDS,
    ) -> None:
        self._output = output
        self._new_scan_id = new_scan_id
        self._attempts = attempts
        self._max_concurrency = self._concurrency = concurrency
        self._shards = list(map(_Shard, range(len(cut.positions))))
        self._requested: list[_Shard] = []
        self._restarts = self._cuts = 0
        self._start_from(cut)

    def _start_from(self, cut: Cut) -> None:
        self._waiting = deque(self._shards[number] for number in self._output.start(cut))
        self._needed = self._remaining = len(self._waiting)
        self._in_progress: list[_Shard] = []
        self._keys = 0
        self._cut = cut
        self._cuts += 1
        self.has_lost_cut = False
        """Whether a snapshot has not fitted the cut. `restart_all` must then precede the next request."""

    @property
    def done(self) -> bool:
        """Whether all shards are complete."""
        return not self._remaining

    @property
    def state(self) -> Dumped:
        """The progress so far."""
        count = len(self._shards)
        return Dumped(count - self._remaining, count, self._keys, self._output.written_bytes, self._restarts)

    @property
    def first_needed(self) -> int:
        """The lowest shard that is not complete, unless the dump is `done`."""
        return (self._in_progress or self._waiting)[0].number

    def restart_all(self, cut: Cut) -> None:
        """Void all snapshots, and continue from a new cut."""
        self._restarts += self._needed - len(self._waiting)
        self._start_from(cut)

    def next_request(self) -> PageRequest:
        """Return the next pages to fetch."""
        while self._waiting and len(self._in_progress) < self._concurrency:
            shard = self._waiting.popleft()
            shard.begin(self._new_scan_id(SCAN_ID_BITS), self._output)
            self._in_progress.append(shard)
        requested = self._requested = self._in_progress[: self._concurrency]
        return PageRequest(
            [shard.number for shard in requested],
            [shard.scan_value for shard in requested],
            [shard.cursor for shard in requested],
        )

    def write_pages(self, versions: Sequence[int], pages: Sequence[Any]) -> None:
        """Write the pages of the last request. `versions` holds the position of each page.

        Raises Unavailable after too many attempts for one shard, ProtocolError for a malformed page, and any exception
        of the sink. The dump is then unusable.
        """
        received = list(zip(self._requested, versions, map(checked_page, pages), strict=True))
        inconsistent = [shard for shard, version, page in received if not self._write_page(shard, version, page)]
        for shard in inconsistent:
            self._restart(shard)
        complete = [shard for shard, _, page in received if shard not in inconsistent and page[4] is None]
        self._keys += sum(self._output.complete(shard.number, shard.attempt) for shard in complete)
        self._in_progress = [shard for shard in self._in_progress if shard not in complete]
        self._remaining -= len(complete)
        more = self._concurrency + len(complete)
        self._concurrency = max(1, self._concurrency // 2) if inconsistent else min(self._max_concurrency, more)

    def finish(self, ephemeral: Sequence[Sequence[str | bytes]]) -> None:
        """Write the end blocks, with the ephemeral keys of each shard, and the footer."""
        rows = zip(self._shards, self._cut.positions, ephemeral, strict=True)
        self._output.finish([ShardEnd(shard.number, shard.attempt, position, keys) for shard, position, keys in rows])

    def _write_page(self, shard: _Shard, version: int, page: list[Any]) -> bool:
        """Write a page. Return False if the shard's snapshot must restart."""
        keys, versions, values, expiries, cursor, _ = page
        if not keys and cursor == shard.cursor:
            return True  # the node had no time or space for this page, so its version is meaningless
        if cursor == 0:
            return False  # the node has lost a scan in the table's order
        if not self._continues_snapshot(shard, version):
            self.has_lost_cut = True
            return False
        own_bytes = 8 * len(keys or ())
        if versions and len(versions) > own_bytes and not self._output.keep(shard.number, versions[own_bytes:]):
            return False
        if keys:
            self._output.write(Entries(shard.number, shard.attempt, keys, versions[:own_bytes], values, expiries))
        if cursor is not None:
            shard.cursor = cursor
        return True

    def _continues_snapshot(self, shard: _Shard, version: int) -> bool:
        """Return whether a page has the position of the cut, which a takeover or an expired scan can change."""
        return self._cut.fits(shard.number, version)

    def _restart(self, shard: _Shard) -> None:
        if max(shard.attempt, self._cuts if self.has_lost_cut else 0) >= self._attempts:
            raise Unavailable(
                f"no consistent snapshot of shard {shard.number} after {self._attempts} attempts: its primary keeps "
                "changing, or its pages are fetched too slowly; nothing was saved, retry when the cluster is stable"
            )
        if not self.has_lost_cut:
            shard.begin(self._new_scan_id(SCAN_ID_BITS), self._output)
            self._restarts += 1
