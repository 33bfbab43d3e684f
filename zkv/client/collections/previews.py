"""The first items of a collection, as the commands and the web page show them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from zkv.client.arguments import checked_key
from zkv.client.collections.elements import unpacked_element
from zkv.client.collections.stored_items import ItemPages
from zkv.client.results import Key
from zkv.client.streams.ids import id_text
from zkv.core.protocol.collections import HASH, SET, SORTED_SET, STREAM

if TYPE_CHECKING:
    from zkv.client.sync_client import Client

SHOWN_ITEMS: Final = 20


def first_items(kv: Client, key: Key, kind: int, decode: Callable[[Any], Any]) -> list[Any]:
    """Return up to `SHOWN_ITEMS` values or members, or pairs such as (field, value) or (id, value). Raises ZkvError."""
    items = ItemPages(kv, checked_key(key), kind).first(SHOWN_ITEMS)
    if kind == SORTED_SET:
        return [(unpacked_element(member), score) for member, score in items]
    if kind == SET:
        return [unpacked_element(member) for member, _ in items]
    if kind == STREAM:
        return [(str(id_text(entry_id)), decode(value)) for entry_id, value in items]
    if kind == HASH:
        return [(unpacked_element(field), decode(value)) for field, value in items]
    return [decode(item[1]) for item in items]
