"""Turns copies of collections into the calls that create them. `zkv.data.loading.replacing` sends the calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from zkv.client.internal.items import JOB_LENGTH, Item, adding_call
from zkv.client.internal.stored_keys import read_collections
from zkv.client.internal.streams import writing_calls
from zkv.core.durations import Duration
from zkv.core.key_names import name_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_ITEMS, NAME_BYTES, PAGE_BYTES, STREAM
from zkv.core.protocol.groups import StreamInfo
from zkv.core.protocol.streams import ZERO_ID
from zkv.data.loading.batches import stored_size
from zkv.errors import TooLarge

if TYPE_CHECKING:
    from zkv.client import Client

CALL_ITEMS: Final = MAX_ITEMS // 4
"""Maximum number of items in one call, which other clients of the node may have to wait for."""


class Copy(NamedTuple):
    """A collection to write."""

    key: str | bytes
    """In stored form."""
    kind: int
    expires_ms: int
    items: Callable[[], Iterator[Item]]
    """Each call starts at the first item."""
    claims: Callable[[], Iterable[tuple[bytes, int]]] = tuple
    """Returns the calls that let workers keep their jobs, as `calls_of` does. They follow those for the items."""
    replaces: int | bytes = 0
    """See `Instalment.replaces`."""

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the collection has expired at the origin time `now_ms`."""
        return 0 < self.expires_ms <= now_ms


def unused_streams(kv: Client, keys: Sequence[str | bytes], timeout_s: Duration | None = None) -> set[str | bytes]:
    """Return those of some stored keys that hold a stream which has never had an entry."""
    infos = zip(keys, read_collections(kv, "stream.info", keys, timeout_s), strict=True)
    return {key for key, info in infos if info and StreamInfo(*info).last == ZERO_ID}


def check_item_name(key: str | bytes, kind: int, item: Item) -> None:
    """Raise TooLarge if a cluster would refuse an item for the size of its name."""
    if kind == STREAM:  # its ids have a fixed size
        return
    name_bytes = len(item[0])
    if name_bytes > NAME_BYTES:
        raise TooLarge(
            f"the name of an item of the entry {name_of(key).describe()} has {name_bytes:,} bytes, and the limit is "
            f"{NAME_BYTES:,}: shorten it"
        )


def pages_of_items(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield the items in lists that each fit into one call."""
    part: list[Item] = []
    size = 0
    for item in items:
        length = len(item[0]) + stored_size(item[1]) + sum(map(len, item[JOB_LENGTH:]))
        if part and (len(part) == CALL_ITEMS or size + length > PAGE_BYTES):
            yield part
            part = []
            size = 0
        part.append(item)
        size += length
    yield part


def calls_of(copy: Copy) -> Iterator[tuple[bytes, int]]:
    """Yield each packed call with its number of items."""
    items = copy.items()
    if copy.kind == STREAM:
        return ((wire.pack(call), count) for call, count in writing_calls(items, pages_of_items))
    return ((adding_call(copy.kind, part), len(part)) for part in pages_of_items(items))
