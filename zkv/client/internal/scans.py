"""The pages of a scan, and counting and flushing the keys of all namespaces."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import TYPE_CHECKING, Any, overload

from zkv.client.current_map import with_map
from zkv.client.results import StoredKey
from zkv.client.scans.flush import Announcement, Flush
from zkv.client.scans.key_listing import page_from_place
from zkv.client.scans.scan import Scan
from zkv.client.scans.scan_pages import ShardPage

if TYPE_CHECKING:
    from zkv.client.async_client import AsyncClient
    from zkv.client.sync_client import Client


@overload
def next_pages(kv: Client, scan: Scan) -> list[ShardPage]: ...
@overload
def next_pages(kv: AsyncClient, scan: Scan) -> Awaitable[list[ShardPage]]: ...
def next_pages(kv: Any, scan: Scan) -> Any:
    """Fetch the next pages of a scan."""
    return kv._next_pages(scan)


def all_pages(kv: Client, scan: Scan) -> Iterator[ShardPage]:
    """Yield the pages of a scan until it is done. They are fetched as they are needed."""
    while not scan.done:
        yield from kv._next_pages(scan)


def keys_from(client: AsyncClient, prefix: StoredKey, place: int, limit: int) -> Awaitable[tuple[list[Any], int]]:
    """Do what `keys_page` does, from any place below 2**52."""
    return client._run(with_map(lambda shard_map: page_from_place(client, shard_map, prefix, place, limit, None)))


def count_all(kv: Client) -> int:
    """Count the keys of all types in all namespaces."""
    return kv._count_all()


def flush_all(kv: Client) -> int:
    """Delete the keys of all types in all namespaces, and return their number."""
    return kv._flush_all()
