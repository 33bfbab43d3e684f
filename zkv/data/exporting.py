"""Reads the records of an export from a dump in a temporary file, so that they show one moment (SAFETY 49).

Values stay in their stored form.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import TYPE_CHECKING

from zkv.client.internal.clients import is_user
from zkv.client.internal.items import Item
from zkv.client.internal.keys import Key, checked_prefix, reject_pattern, user_key
from zkv.client.internal.streams import GroupPart
from zkv.core.dates import TimeAndDate
from zkv.core.keys import partitions_starting_with
from zkv.core.namespaces import Key as StoredKey
from zkv.core.namespaces import split
from zkv.core.protocol.collections import STREAM
from zkv.data.dump_source.exact_copy import ExactCopy
from zkv.data.dumping.cluster import dump
from zkv.data.dumping.saving import Prefixes, dump_selected
from zkv.data.importing.records import Record, in_parts
from zkv.data.loading.rebuilding import Copy, pages_of_items
from zkv.values import Wire

if TYPE_CHECKING:
    from zkv.client import Client


def snapshot_records(kv: Client, prefix: Key, now: TimeAndDate, *, one_namespace: bool = False) -> Iterator[Record]:
    """Yield the keys that start with `prefix` in the client's namespace. Raises ZkvError or OSError.

    A str prefix selects str and bytes keys, and the tuple keys whose partition starts with it. If there is neither a
    prefix nor a namespace, yield the keys of all namespaces, unless `one_namespace` is set or the client is a
    user's.

    The cluster is read to its end before the first record is yielded. Delays and expiries count from `now`.
    """
    is_everything = prefix in ("", b"") and kv.namespace is None and not one_namespace and not is_user(kv)
    now_ms = now.cluster_ms or now.date_ms

    def record_of(stored: StoredKey, value: Wire, expires_ms: int) -> Record:
        namespace = split(stored)[0] if is_everything else None
        return Record(user_key(stored), value, namespace, now.to_date(expires_ms) if expires_ms else 0)

    with tempfile.TemporaryFile(prefix="zkv-export-") as spool:
        if is_everything:
            dump(kv, spool)
        else:
            dump_selected(kv, Prefixes(kv.namespace, _prefixes(prefix)), spool, None, now=now)
        with ExactCopy(spool, lambda: now_ms).read() as reading:
            for batch in reading.batches:
                for key, value, expires_ms in zip(batch.keys, batch.values, batch.expiries, strict=True):
                    if not 0 < expires_ms <= now_ms:
                        yield record_of(key, value, expires_ms)
            for copy in reading.collections:
                if not copy.has_expired(now_ms):
                    yield from in_parts(record_of(copy.key, b"", copy.expires_ms), copy.kind, _pages(copy))


def _pages(copy: Copy) -> Iterator[list[Item]]:
    """Yield the items of each line of a collection. The groups of a stream follow its entries."""
    if copy.kind != STREAM:
        yield from pages_of_items(copy.items())
        return
    items = copy.items()
    bounds = next(items)
    pages = pages_of_items(item for item in items if not GroupPart.of(item))
    yield [bounds, *next(pages)]
    yield from pages
    yield from ([item] for item in copy.items() if GroupPart.of(item))


def _prefixes(prefix: Key) -> list[StoredKey]:
    if isinstance(prefix, tuple):
        return [checked_prefix(prefix)]
    reject_pattern(prefix)
    plain: list[StoredKey] = [prefix, prefix.encode()] if isinstance(prefix, str) else [prefix]
    return [*plain, *map(partitions_starting_with, plain)]
