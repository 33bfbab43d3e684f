"""Compares the dumps of a cluster and of its successor, in bounded memory (SAFETY 73).

The dumps differ in their order and their versions, and time has passed between them. Plain keys without a TTL are
compared by the sum of their hashes. Each other key gets a row in a temporary database, because it may have expired.
What time alone can change is not compared: the due times and causes of jobs, old entries of streams with a maximum age,
and the published messages of gateways.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from xxhash import xxh3_64, xxh3_64_digest, xxh3_64_intdigest

from zkv.client.internal.items import Item
from zkv.client.internal.streams import Bounds, GroupPart
from zkv.core.gateway_keys import is_pubsub
from zkv.core.key_names import name_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import QUEUE, STREAM
from zkv.core.protocol.streams import MAX_ID, id_at
from zkv.data.dump_source.exact_copy import ExactCopy
from zkv.data.loading.rebuilding import Copy
from zkv.data.staging import temporary_database

_CLOCK_ERROR_MS: Final = 2000
"""By how much two processes may disagree about cluster time."""
_ADDED: Final = "SELECT key FROM new EXCEPT SELECT key FROM old"
_LOST_OR_CHANGED: Final = """
SELECT key FROM old LEFT JOIN new USING (key) WHERE CASE
    WHEN new.digest IS NULL THEN old.expires_ms NOT BETWEEN 1 AND :now_ms
    ELSE new.digest != old.digest OR new.expires_ms - old.expires_ms NOT BETWEEN -:error_ms AND :error_ms + :delay_ms
END
"""


def find_difference(old: Path, new: Path, now_ms: int, delay_ms: int, show: Callable[[int], object]) -> str | None:
    """Say what differs between two dumps, or return None. Raises ZkvError or OSError.

    `now_ms` is a cluster time after both dumps. A write may have taken `delay_ms`, which postpones its expiry.
    """
    now_ms += _CLOCK_ERROR_MS
    with temporary_database() as db:
        if _summarize(old, db, "old", now_ms, show) != _summarize(new, db, "new", now_ms, show):
            return "the keys without a TTL"
        db.execute("CREATE INDEX new_keys ON new (key)")
        times = {"now_ms": now_ms, "error_ms": _CLOCK_ERROR_MS, "delay_ms": delay_ms}
        row = db.execute(_LOST_OR_CHANGED, times).fetchone() or db.execute(_ADDED).fetchone()
        return name_of(wire.unpack(row[0])).describe() if row else None


def _summarize(path: Path, db: sqlite3.Connection, table: str, now_ms: int, show: Callable[[int], object]) -> int:
    """Create a table of the collections and expiring keys of a dump. Return the sum of the hashes of its other keys."""
    db.execute(f"CREATE TABLE {table} (key, digest, expires_ms)")
    insert = f"INSERT INTO {table} VALUES (?, ?, ?)"
    total = 0
    keys = 0
    with path.open("rb") as file, ExactCopy(file, lambda: now_ms).read() as reading:
        for batch in reading.batches:
            rows = list(zip(batch.keys, batch.values, batch.expiries, strict=True))
            total += sum(xxh3_64_intdigest(wire.pack(row)) for row in rows if not row[2])
            expiring = ((wire.pack(key), xxh3_64_digest(wire.pack(value)), at) for key, value, at in rows if at)
            db.executemany(insert, expiring)
            keys = keys + len(rows)
            show(keys)
        for copy in reading.collections:
            if not is_pubsub(copy.key):
                digest = _digest(copy, now_ms)
                if digest:
                    db.execute(insert, (wire.pack(copy.key), digest, copy.expires_ms))
            keys = keys + 1
            show(keys)
    return total


def _digest(copy: Copy, now_ms: int) -> bytes | None:
    """Return a hash of what must remain of a collection at `now_ms`, or None if nothing must."""
    items = copy.items()
    if copy.kind == QUEUE:
        items = ((name, value, priority, tries, is_last) for name, value, priority, _, tries, is_last, *_ in items)
    elif copy.kind == STREAM:
        items = lasting_parts(items, now_ms)
    digest = xxh3_64(seed=copy.kind)
    is_empty = True
    for item in items:
        digest.update(wire.pack(item))
        is_empty = False
    return None if is_empty else digest.digest()


def lasting_parts(items: Iterator[Item], now_ms: int, kept_from: bytes = MAX_ID) -> Iterator[tuple[Any, ...]]:
    """Yield the parts of a stream that its maximum age cannot have changed. No entry from `kept_from` on is too old."""
    bounds = Bounds.of(next(items))
    assert bounds is not None
    oldest = min(kept_from, id_at(max(0, now_ms - bounds.max_age_ms) if bounds.max_age_ms else 0))
    if bounds.last >= oldest:
        yield bounds.last, bounds.max_age_ms, bounds.keeps_unhandled
    for item in items:
        group = GroupPart.of(item)
        if group is None:
            if item[0] >= oldest:
                yield item
            continue
        if group.position is not None:
            yield group.name, max(group.position, oldest)
        yield from ((group.name, consumer) for consumer in group.consumers)
        for run in group.pending:
            if run.last >= oldest:
                yield group.name, max(run.first, oldest), run.last, run.consumer, run.tries, run.is_last
