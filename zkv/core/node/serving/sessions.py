"""Client sessions: they make a retried write take effect once (SAFETY 24).

A write is named by (client id, batch, index). For each batch that a client may still retry, every replica remembers
which versions its operations got, and what else they returned: one table entry for a batch, with the very lists that
were replicated, so that this costs nothing per operation. `Executor` looks up each retry here, and answers one that is
found with its first result. Batches below a client's watermark are forgotten; a silent client's session is forgotten
after `ttl_ms`, which is longer than any request may live.

After RIFL (Lee et al., "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015), per batch instead of
per operation.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final, NamedTuple

from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import NoOpResult, NoOpResultsPart

RECORDS_LIMIT: Final = 4096
"""Batches that one client may have outstanding."""
OPERATIONS_LIMIT: Final = 2**20
"""Operations in these batches: some 40 MB."""
SESSIONS_LIMIT: Final = 100_000
"""Clients remembered. A further one is turned away until an older one has been silent for long enough."""
MAX_REFUSED_ATTEMPTS: Final = 16_384
RESULTS_BYTES: Final = 64 * 1024 * 1024
"""Memory of results besides versions (counters, former values). Beyond it the oldest are dropped: their writes are
known to be done, but not what they returned."""
RESULTS_QUEUE_SLACK: Final = 1024
SILENT_MS: Final = 5000.0
"""After this silence a client's records are packed."""


class SessionPart(NamedTuple):
    """Outcomes of a client's batch, as columns of equal length."""

    indices: Sequence[int] | None
    """Place of each operation in the batch; None: 0…n-1."""
    shards: Sequence[int]
    versions: Sequence[int]
    results: Sequence[Any] | None = None
    """What each returned besides its version; None: nothing."""

    def packed(self) -> SessionPart:
        """The same in a seventh of the memory."""
        indices = None if self.indices is None else array("H", self.indices)
        return SessionPart(indices, array("H", self.shards), array("Q", self.versions), self.results)

    def rows(self) -> Iterator[tuple[int, int, int, Any]]:
        """(index, shard, version, result) of each operation."""
        count = len(self.versions)
        indices = range(count) if self.indices is None else self.indices
        results = (None,) * count if self.results is None else self.results
        return zip(indices, self.shards, self.versions, results, strict=True)

    @classmethod
    def of_rows(cls, rows: Sequence[tuple[int, int, int, Any]]) -> SessionPart:
        """The inverse of `rows`, for at least one row."""
        indices, shards, versions, results = zip(*rows, strict=True)
        return cls(indices, shards, versions, None if set(results) == {None} else results)


class BatchRecord:
    """What became of the operations of one batch, as far as this replica saw them."""

    __slots__ = ("_by_index", "attempt", "count", "noop_results", "parts", "results_dropped")

    def __init__(self) -> None:
        self.parts: list[SessionPart] = []
        """Every replicated part of the batch."""
        self.count = 0
        """Operations that were remembered; some may be forgotten by now."""
        self.noop_results: dict[int, NoOpResult] = {}
        """Index -> answer of an operation that changed nothing: of a failed condition, which only the primary that
        evaluated it knows, or of one that was followed by a write of the same key (`NoOpResultsPart`)."""
        self.results_dropped = False
        """Whether results were dropped to save memory."""
        self.attempt = 0
        """Newest try of the batch that this node answered as a primary. A duplicate of a try must not execute what the
        try was refused (SAFETY 25)."""
        self._by_index: dict[int, tuple[int, Any]] | None = None

    def __len__(self) -> int:
        """Operations that are remembered."""
        return sum(len(part.versions) for part in self.parts)

    def add(self, part: SessionPart) -> None:
        """Remember a part. Repeated parts (re-sent tails) are harmless."""
        self.parts.append(part)
        self.count += len(part.versions)
        self._by_index = None

    def pack(self) -> None:
        """Save memory."""
        self.parts = [part.packed() for part in self.parts]
        self._by_index = None

    def of_shards(self, shards: Container[int]) -> SessionPart | None:
        """What is remembered of operations on these shards, as one part."""
        picked = {row[0]: row for part in self.parts for row in part.rows() if row[1] in shards}
        return SessionPart.of_rows(list(picked.values())) if picked else None

    def forget(self, shards: AbstractSet[int]) -> None:
        """Forget what is remembered of operations on these shards."""
        if self.noop_results:
            self.noop_results = {index: noop for index, noop in self.noop_results.items() if noop.shard not in shards}
        if all(shards.isdisjoint(part.shards) for part in self.parts):
            return
        kept = []
        for part in self.parts:
            if shards.isdisjoint(part.shards):
                kept.append(part)
            elif rows := [row for row in part.rows() if row[1] not in shards]:
                kept.append(SessionPart.of_rows(rows))
        self.parts = kept
        self._by_index = None

    def find(self, index: int) -> tuple[int, Any] | None:
        """The version that operation `index` got and what else it returned, or None if it was not seen."""
        if self._by_index is None:
            self._by_index = {
                place: (version, result) for part in self.parts for place, _, version, result in part.rows()
            }
        return self._by_index.get(index)

    def results_bytes(self) -> int:
        """Memory of the results, versions aside."""
        of_writes = sum(sum(map(size_of, part.results)) for part in self.parts if part.results is not None)
        return of_writes + sum(size_of(noop.result) for noop in self.noop_results.values())

    def drop_results(self) -> None:
        """Drop results, but remember which writes were done."""
        self.parts = [part._replace(results=None) for part in self.parts]
        self.noop_results = {index: noop for index, noop in self.noop_results.items() if noop.result is None}
        self.results_dropped = True
        self._by_index = None


class Session:
    """One client: its batches at or above its watermark."""

    __slots__ = ("count", "is_packed", "records", "seen_ms", "watermark")

    def __init__(self) -> None:
        self.watermark = 0
        """The client's lowest outstanding batch: below it nothing is executed."""
        self.records: dict[int, BatchRecord] = {}
        self.count = 0
        """Operations in `records`."""
        self.seen_ms = 0.0
        self.is_packed = False
        """Whether its records were packed since it was last used."""

    def pack(self) -> None:
        """Pack the records: the client is silent, perhaps for good, and its last batch may be a large one."""
        self.is_packed = True
        for record in self.records.values():
            record.pack()

    def record(self, batch: int) -> BatchRecord:
        """The record of `batch`, made if need be."""
        record = self.records.get(batch)
        if record is None:
            record = self.records[batch] = BatchRecord()
        return record

    def advance(self, watermark: int) -> None:
        """Raise the watermark, and forget batches below it."""
        if watermark > self.watermark:
            self.watermark = watermark
            records = self.records
            # Batches enter nearly in order, so the loop ends after what it removes.
            for batch in list(records):
                if batch >= watermark:
                    break
                self.count -= records.pop(batch).count


class Sessions:
    """All sessions of one node. Ordered by last use, so that expiry looks only at what expires."""

    __slots__ = ("_prune_at", "_results_bytes", "_table", "_with_results", "refused_attempts", "ttl_ms")

    def __init__(self, ttl_ms: float) -> None:
        self.ttl_ms = ttl_ms
        self._table: dict[int, Session] = {}
        self.refused_attempts: dict[tuple[int, int], tuple[int, float]] = {}
        """(client, batch) -> (its newest try, until when) of writes that were refused without a record: a duplicate of
        such a try must not find room (SAFETY 25)."""
        self._with_results: deque[tuple[int, int]] = deque()
        """(client, batch) of records with results, oldest first; some may be forgotten by now."""
        self._results_bytes = 0
        """Upper bound of the memory of their results."""
        self._prune_at = RESULTS_QUEUE_SLACK
        """Length of `_bulky` beyond which forgotten records are removed from it."""

    def __len__(self) -> int:
        return len(self._table)

    def open(self, client: int, watermark: int, now_ms: float) -> Session:
        """The session of `client`, made if need be, marked as used, and advanced to `watermark`."""
        session = self._table.pop(client, None)
        if session is None:
            session = Session()
        self._table[client] = session
        session.seen_ms, session.is_packed = now_ms, False
        if watermark > session.watermark:
            session.advance(watermark)
        return session

    def has_room(self, client: int) -> bool:
        """Whether `client` has a session or may get one. If one were dropped early, a retry could be executed twice."""
        return len(self._table) < SESSIONS_LIMIT or client in self._table

    def record_refusal(self, client: int, batch: int, attempt: int, deadline_ms: float) -> int:
        """Note a try for which there is no room. Return its status: if it cannot be noted a duplicate may be done."""
        known = self.refused_attempts.get((client, batch))
        if known is None and len(self.refused_attempts) >= MAX_REFUSED_ATTEMPTS:
            return wire.MAYBE
        self.refused_attempts[client, batch] = attempt, max(deadline_ms, known[1] if known else 0)
        return wire.BUSY

    def find(self, client: int) -> Session | None:
        """The session of `client` if there is one."""
        return self._table.get(client)

    def remember(
        self,
        client: int,
        batch: int,
        watermark: int,
        indices: Sequence[int] | None,
        shards: Sequence[int],
        versions: Sequence[int],
        now_ms: float,
        results: Sequence[Any] | None = None,
    ) -> None:
        """Record a replicated part, on any replica."""
        session = self.open(client, watermark, now_ms)
        if batch < session.watermark:
            return
        session.record(batch).add(SessionPart(indices, shards, versions, results))
        session.count += len(versions)
        if results is not None:
            self._count_results(client, batch, results)

    def record_results(self, part: NoOpResultsPart, now_ms: float) -> None:
        """Remember the answers of operations that changed nothing, on any replica."""
        session = self.open(part.client, part.watermark, now_ms)
        if part.batch >= session.watermark:
            rows = map(NoOpResult, part.indices, part.statuses, part.versions, part.shards, part.results)
            session.record(part.batch).noop_results.update((noop.index, noop) for noop in rows)
            self._count_results(part.client, part.batch, part.results)

    def noop_results_of(self, client: int, batch: int, shard: int) -> list[NoOpResult]:
        """The remembered answers of a batch's operations on one shard that changed nothing."""
        session = self._table.get(client)
        record = None if session is None else session.records.get(batch)
        return [] if record is None else [noop for noop in record.noop_results.values() if noop.shard == shard]

    def _count_results(self, client: int, batch: int, results: Iterable[Any]) -> None:
        """Count newly remembered results, and drop older ones if all take too much."""
        self._with_results.append((client, batch))
        self._results_bytes += sum(map(size_of, results))
        if self._results_bytes > RESULTS_BYTES or len(self._with_results) > self._prune_at:
            self._make_room()

    def _make_room(self) -> None:
        """Measure all results again. Beyond the limit, drop the oldest down to half of it."""
        kept = [
            (name, record)
            for name in dict.fromkeys(self._with_results)
            if (session := self._table.get(name[0])) is not None
            and (record := session.records.get(name[1])) is not None
        ]
        sizes = [record.results_bytes() for _, record in kept]
        self._results_bytes = sum(sizes)
        self._with_results = deque(name for name, _ in kept)
        self._prune_at = 2 * len(kept) + RESULTS_QUEUE_SLACK
        if self._results_bytes <= RESULTS_BYTES:
            return
        for (_, record), size in zip(kept, sizes, strict=True):
            if self._results_bytes <= RESULTS_BYTES // 2:
                break
            record.drop_results()
            self._results_bytes -= size
            self._with_results.popleft()

    def clients(self) -> list[int]:
        """All clients with a session."""
        return list(self._table)

    def clear(self) -> None:
        """Forget everything."""
        self._table.clear()
        self._with_results.clear()
        self._results_bytes = 0

    def forget(self, shards: AbstractSet[int]) -> None:
        """Forget the results of operations on these shards, whose copy here is cleared (SAFETY 20).

        Otherwise a retry could find a write that the other members never had. Watermarks stay: they only cause
        refusals.
        """
        for session in self._table.values():
            for record in session.records.values():
                record.forget(shards)

    def expire(self, now_ms: float) -> None:
        """Forget clients that have been silent for `ttl_ms`, and pack the records of those that are silent."""
        self.refused_attempts = {name: one for name, one in self.refused_attempts.items() if one[1] >= now_ms}
        for client, session in list(self._table.items()):
            silent_ms = now_ms - session.seen_ms
            if silent_ms < min(SILENT_MS, self.ttl_ms):
                break
            if silent_ms >= self.ttl_ms:
                del self._table[client]
            elif not session.is_packed:
                session.pack()


def admission_status(session: Session, batch: int) -> int:
    """Why an operation of `batch` that was not found is refused, or OK if it may be executed."""
    if batch < session.watermark:
        return wire.EXPIRED
    if batch not in session.records and (len(session.records) >= RECORDS_LIMIT or session.count >= OPERATIONS_LIMIT):
        return wire.BUSY
    return wire.OK
