"""Read a key or a page of a collection, and format it for the key browser.

Decoding a value never runs user code: objects are shown by their fields. A text that is cut ends with "…", and never
with the closing quote or bracket of the whole value.
"""

from __future__ import annotations

import pprint
from math import ceil, inf
from typing import Any, Final, NamedTuple

from zkv.client import Client
from zkv.client.internal.inspection import QueueInspector
from zkv.client.internal.items import Item, ItemPages, unpacked_element
from zkv.client.internal.keys import Key, checked_key
from zkv.client.internal.queues import queue_name
from zkv.client.internal.streams import id_text
from zkv.core.key_names import shortened
from zkv.core.protocol import wire
from zkv.core.protocol.collections import DEQUE, HASH, KIND_NAMES, QUEUE, SET, STATES, STREAM, header_of
from zkv.errors import ZkvError
from zkv.monitor.job_text import DECODED_BYTES, value_preview
from zkv.monitor.web.key_listing import parse_literal
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.text.render import byte_count, counted

SHOWN_CHARS: Final = 10_000
"""A longer value is cut, and cannot be edited."""
PAGE_ITEMS: Final = 20
ITEM_CHARS: Final = 200
PREVIEW_JOBS: Final = 5
_TTL_UNITS: Final = {"d": 86_400, "h": 3600, "min": 60, "s": 1}


class KeyState(NamedTuple):
    """A key as it was read."""

    version: int
    type_name: str
    amount: str
    text: str = ""
    is_literal: bool = False
    """Whether `text` is a Python literal that evaluates to exactly the stored value."""
    kind: int = 0
    """The kind of a collection, or 0."""
    ttl_s: float = inf
    read_bytes: int = 0
    """The size of the value if it had to be read again. The first read does not count, so it delays no refresh."""


class ItemCursor(NamedTuple):
    """The start of a page of a collection."""

    kind: int
    skipped: int
    position: Any


class ItemsPage(NamedTuple):
    """A page of a collection, with one line for each item."""

    lines: list[str]
    note: str = ""
    following: ItemCursor | None = None


def ttl_parts(ttl_s: float) -> list[str]:
    """Return a finite TTL to the second, such as ["2 h", "29 min", "0 s"]."""
    parts: list[str] = []
    rest_s = max(1, ceil(ttl_s))
    for unit, size_s in _TTL_UNITS.items():
        count, rest_s = divmod(rest_s, size_s)
        if count or parts:
            parts.append(f"{count} {unit}")
    return parts


def read_key(kv: Client, key: Key, known: KeyState | None) -> KeyState | None:
    """Return the state of a key, or None if it does not exist. The value is not read again if `known` has it.

    `kv` must come from `without_decoding`. Raises ZkvError.
    """
    if known is not None and not known.kind and kv.version(key) == known.version:
        state = known._replace(read_bytes=0)
    elif entry := kv.entry(key):
        state = _state_of(entry.version, entry.value)
        if known is None:
            state = state._replace(read_bytes=0)
    else:
        return None
    ttl_s = kv.ttl(key)
    return None if ttl_s is None else state._replace(ttl_s=ttl_s)


def _state_of(version: int, stored: Any) -> KeyState:
    header = header_of(stored)
    if header:
        return KeyState(version, KIND_NAMES[header.kind], counted(header.length, "item"), kind=header.kind)
    size = len(wire.pack(stored))
    state = KeyState(version, "not shown", byte_count(size), read_bytes=size)
    try:
        value = _decoded(stored, SHOWN_CHARS)
        text = repr(value)
        state = state._replace(type_name=type(value).__name__)
        if len(text) > SHOWN_CHARS:
            return state._replace(text=f"{text[:SHOWN_CHARS]}…\n(cut after {SHOWN_CHARS:,} characters)")
        text = pprint.pformat(value, sort_dicts=False)
    except (ZkvError, ValueError, RecursionError) as error:
        return state._replace(text=str(error))
    return state._replace(text=text, is_literal=_is_literal_of(text, stored))


def _is_literal_of(text: str, stored: Any) -> bool:
    try:
        return bool(DISPLAY_ENCODING.encode(parse_literal(text)) == stored)
    except ZkvError:
        return False


def _decoded(stored: Any, chars: int) -> Any:
    """Return a value, or so much of a text that its repr exceeds `chars`. Raises as `decode`, and ValueError."""
    if isinstance(stored, str | bytes):
        return stored[:chars]
    if len(wire.pack(stored)) > DECODED_BYTES:
        raise ValueError("the value is too large to display")
    return DISPLAY_ENCODING.decode(stored)


def _brief(stored: Any) -> str:
    try:
        return shortened(repr(_decoded(stored, ITEM_CHARS)), ITEM_CHARS)
    except (ZkvError, ValueError, RecursionError) as error:
        return f"({error})"


def read_items(kv: Client, key: Key, kind: int, cursor: ItemCursor | None, *, reverse: bool) -> ItemsPage:
    """Return the page of a collection at a cursor, or its first page. Raises ZkvError."""
    if kind == QUEUE:
        return ItemsPage(_job_lines(kv, key), "the first jobs of each state; the section Queues has all")
    if cursor is None or cursor.kind != kind:  # the key may have been replaced
        cursor = ItemCursor(kind, 0, None)
    items, position = ItemPages(kv, checked_key(key), kind).after(cursor.position, PAGE_ITEMS, reverse=reverse)
    end = cursor.skipped + len(items)
    return ItemsPage(
        [_item_line(kind, item) for item in items],
        f"items {cursor.skipped + 1:,} to {end:,}" if items else "no items on this page",
        None if position is None else ItemCursor(kind, end, position),
    )


def _item_line(kind: int, item: Item) -> str:
    name, value = item
    if kind == DEQUE:
        return _brief(value)
    if kind == STREAM:
        return f"{id_text(name)}: {_brief(value)}"
    member = shortened(repr(unpacked_element(name)), ITEM_CHARS)
    if kind == SET:
        return member
    return f"{member}: {_brief(value) if kind == HASH else value}"


def _job_lines(kv: Client, key: Key) -> list[str]:
    if not isinstance(key, str) or kv.queue(queue_name(key)).key != key:
        return []
    inspector = QueueInspector(kv, queue_name(key))
    jobs = (job for state in STATES for job in inspector.page(state, b"", PREVIEW_JOBS)[0])
    return [f"{job.state:8}{value_preview(job, ITEM_CHARS)}" for job in jobs]
