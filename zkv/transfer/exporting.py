"""Scans a cluster for the records of an export. Values stay in their stored form."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from zkv.client.arguments import checked_prefix
from zkv.client.collections.stored_items import ItemPages
from zkv.client.namespaces import user_key
from zkv.client.results import Key, StoredKey
from zkv.client.scan import ALL_PREFIXES, Scan
from zkv.core.keys import partitions_starting_with
from zkv.core.namespaces import split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of
from zkv.transfer.records import Record, in_parts

if TYPE_CHECKING:
    from zkv.client import Client


def scan_records(
    kv: Client,
    prefix: Key,
    on_change: Callable[[str], object] = lambda _: None,
    to_date: Callable[[int], int] = lambda cluster_ms: cluster_ms,
) -> Iterator[Record]:
    """Yield the keys that start with `prefix` in the client's namespace.

    A str prefix selects str and bytes keys, and the tuple keys whose partition starts with it. If there is neither a
    prefix nor a namespace, yield the keys of all namespaces, unless the client is a user's.

    `on_change` is called with the name of each collection that was written while it was being read. `to_date`
    converts an expiry from cluster time.
    """
    everything = not prefix and kv.namespace is None and not kv._is_user()
    for start in ALL_PREFIXES if everything and prefix != () else _prefixes(prefix):
        scan = Scan(wire.SCAN_ENTRIES, start, stored=everything)
        while not scan.done:
            for page in kv._next_pages(scan):
                expiries = page.expiries or [0] * len(page.keys)
                for stored, value, expires_ms in zip(page.keys, page.values, expiries, strict=True):
                    expires_date_ms = to_date(expires_ms) if expires_ms else 0
                    record = Record(user_key(stored), value, split(stored)[0], expires_date_ms)
                    header = header_of(value)
                    if header:
                        pages = ItemPages(kv, stored, header.kind, stored=everything)
                        yield from in_parts(record, header.kind, pages)
                        if pages.has_changed:
                            on_change(record.name)
                    else:
                        yield record


def _prefixes(prefix: Key) -> list[StoredKey]:
    if isinstance(prefix, tuple):
        return [checked_prefix(prefix)]
    plain: list[StoredKey] = [prefix, prefix.encode()] if isinstance(prefix, str) else [prefix]
    return [*plain, *map(partitions_starting_with, plain)]
