"""Makes pictures of all shards of a cluster, each as it was at one moment: says which pages to fetch, and writes them.
Pure: the caller fetches the pages (`dumping`, or the simulator).

The pages of a shard come from a *frozen* walk: its primary keeps what it held when the walk began, and each page names
the position at that moment. If a later page names another position (another node took over, or the walk was forgotten
because the dump was read slowly) the picture would show several moments: it is begun anew, as the format's next
attempt.

A few shards are under way at once: enough to keep all nodes busy, but few, as each costs its node the memory of what is
overwritten meanwhile. After a picture was begun anew there are fewer at once for a while.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.dump.format import Entries, Head, Sink, Writer
from zkv.errors import ProtocolError, Unavailable

CONCURRENT_SHARDS: Final = 16
ATTEMPTS: Final = 10
"""Most attempts at the picture of one shard."""
SCAN_ID_BITS: Final = 40
"""Size of the number that identifies a walk of a client."""


class Dumped(NamedTuple):
    """The result of a dump, or its progress."""

    shards: int
    """Shards that are done."""
    total_shards: int
    keys: int
    """Keys in shards that are done."""
    bytes: int
    """Written."""
    restarts: int
    """Pictures of shards that were begun anew."""


class PageRequest(NamedTuple):
    """The next page of each of some shards, as columns of one call of `operations.SCAN`."""

    shards: list[int]
    attempts: list[int]
    """The attempt at the shard's picture that each page is for."""
    prefixes: list[str]
    """Empty, which in a frozen walk selects all keys, str and bytes."""
    values: list[int]
    operands: list[int]


class _Shard:
    """A shard under way."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.attempt = 0
        self.scan_id = self.cursor = 0
        self.position: int | None = None
        """The shard's version at the moment that the picture shows; None before the first page."""

    def begin(self, scan_id: int) -> None:
        """Begin a new attempt, with a new walk: a node that forgot the former one may have begun it again by itself."""
        self.attempt += 1
        self.scan_id = scan_id
        self.cursor = 0
        self.position = None


class SnapshotWriter:
    """Makes a dump. While it is not `over`, call `ask`, fetch these pages, and `take` them. If that fails, so does the
    dump.

    `number(bits)` returns the number of a walk: a client must not use one twice.
    """

    def __init__(
        self,
        sink: Sink,
        head: Head,
        new_scan_id: Callable[[int], int],
        *,
        attempts: int = ATTEMPTS,
        concurrency: int = CONCURRENT_SHARDS,
    ) -> None:
        self._new_scan_id = new_scan_id
        self._attempts = attempts
        self._max_concurrency = self._concurrency = concurrency
        self._count = self._remaining = head.shards
        self._waiting = deque(range(head.shards))
        self._in_progress: list[_Shard] = []
        self._requested: list[_Shard] = []
        self._restarts = 0
        self._writer = Writer(sink)
        self._writer.head(head)

    @property
    def done(self) -> bool:
        """Whether all shards are done, and the footer is written."""
        return not self._remaining

    @property
    def state(self) -> Dumped:
        """Progress so far."""
        writer = self._writer
        return Dumped(self._count - self._remaining, self._count, writer.records, writer.bytes, self._restarts)

    def next_request(self) -> PageRequest:
        """Return the next pages to fetch."""
        while self._waiting and len(self._in_progress) < self._concurrency:
            shard = _Shard(self._waiting.popleft())
            shard.begin(self._new_scan_id(SCAN_ID_BITS))
            self._in_progress.append(shard)
        requested = self._requested = self._in_progress[: self._concurrency]
        return PageRequest(
            [shard.number for shard in requested],
            [shard.attempt for shard in requested],
            [""] * len(requested),
            [shard.scan_id << wire.SCAN_MODE_BITS | wire.SCAN_FROZEN for shard in requested],
            [shard.cursor for shard in requested],
        )

    def write_pages(self, versions: Sequence[int], pages: Sequence[Any]) -> None:
        """Write the pages that were asked for. `versions`: the position that each shows. Raises Unavailable after too
        many attempts at one shard, ProtocolError for a malformed page, and what the sink raises. Then the dump is
        useless."""
        for page in pages:
            if type(page) is not list or len(page) != 6:
                raise ProtocolError("a node answered with a page that cannot be read")
        received = list(zip(self._requested, versions, pages, strict=True))
        inconsistent = [shard for shard, version, page in received if not self._write_page(shard, version, page)]
        for shard in inconsistent:
            self._restart(shard)
        ended = {shard for shard, _, page in received if shard not in inconsistent and page[4] is None}
        for shard in ended:
            self._writer.end(shard.number, shard.attempt, shard.position or 0)
        self._in_progress = [shard for shard in self._in_progress if shard not in ended]
        self._remaining -= len(ended)
        more = self._concurrency + len(ended)
        self._concurrency = max(1, self._concurrency // 2) if inconsistent else min(self._max_concurrency, more)
        if self.done:
            self._writer.foot()

    def _write_page(self, shard: _Shard, version: int, page: list[Any]) -> bool:
        """Write a page. Return False if it shows another moment than those before."""
        keys, versions, values, expiries, cursor, _ = page
        if not keys and cursor == shard.cursor:
            return True  # the node had no time or no room for it: its version says nothing
        if shard.position is None:
            shard.position = version
        elif shard.position != version:
            return False
        if keys:
            self._writer.entries(Entries(shard.number, shard.attempt, keys, versions, values, expiries))
        if cursor is not None:
            shard.cursor = cursor
        return True

    def _restart(self, shard: _Shard) -> None:
        if shard.attempt >= self._attempts:
            raise Unavailable(
                f"shard {shard.number} had no picture of one moment in {self._attempts} tries: it changes hands, or "
                "its pages are fetched too slowly; nothing was kept, repeat the dump when the cluster is steady"
            )
        shard.begin(self._new_scan_id(SCAN_ID_BITS))
        self._restarts += 1
