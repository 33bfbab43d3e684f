"""The key browser: list keys by prefix in pages, follow one key as it changes, and optionally edit it.

Keys are read only when a visitor requests them. Decoding a value never runs user code: objects are shown by their
fields.
"""

from __future__ import annotations

import ast
import asyncio
import pprint
import reprlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from nicegui import background_tasks, ui

from zkv.client import Client
from zkv.client.results import Key
from zkv.client.scan import Scan
from zkv.core.namespaces import MARKER, MARKER_BYTES, split
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of
from zkv.errors import UsageError, ZkvError
from zkv.monitor.observer import Observer
from zkv.monitor.summaries import format_duration
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.text.render import byte_count
from zkv.web.widgets import button, html, line, run_blocking, section

PAGE_KEYS: Final = 18
SHOWN_BYTES: Final = 10_000
"""A larger value is shown truncated, and the editor starts empty."""
DECODED_BYTES: Final = 2**18
"""A larger value is not decoded, because its objects could take a hundred times its size."""
WATCH_S: Final = 0.5
BYTES_PER_S: Final = 1e6
"""Read rate for the selected key: a large value is polled less often."""
HISTORY_LENGTH: Final = 5


class KeyDetails(NamedTuple):
    """An entry, formatted for display."""

    version: int = 0
    text: str = ""
    metadata: str = "no such key"
    size: int = 0
    is_literal: bool = True
    """Whether `text` is a Python literal that evaluates to the stored value."""


def without_decoding(kv: Client) -> Client:
    """Make the client return values in their stored form, and return it."""
    kv._codec = DISPLAY_ENCODING._replace(decode=lambda stored, default=None: stored)
    return kv


def _parse_literal(text: str) -> Any:
    try:
        return ast.literal_eval(text.strip())
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        raise UsageError(
            "invalid value: use a Python literal, such as 42, 'quoted text', [1, 2] or {'name': 'Ada'}"
        ) from None


def _display_name(key: Key, most: int = 2000) -> str:
    namespace, key = split(key)
    name = key if isinstance(key, str) and key.isprintable() and key.strip() else repr(key)
    name = name if namespace is None else f"[{namespace}] {name}"
    return name if len(name) <= most else f"{name[: most // 2]}…{name[-most // 2 :]}"


def _format_value(stored: Any, size: int) -> tuple[str, str, bool]:
    """Return a value's type name, its text, and whether that text is a literal for it.

    Raises ZkvError, ValueError, RecursionError.
    """
    if size > DECODED_BYTES and not isinstance(stored, str | bytes):
        raise ValueError("the value is too large to display")
    value = DISPLAY_ENCODING.decode(stored)
    if size > SHOWN_BYTES:
        brief = reprlib.Repr()
        brief.maxstring = brief.maxother = 500
        return type(value).__name__, brief.repr(value[:500] if isinstance(value, bytes) else value)[:2000] + " …", False
    text = pprint.pformat(value, sort_dicts=False)
    try:
        return type(value).__name__, text, DISPLAY_ENCODING.encode(_parse_literal(text)) == stored
    except ZkvError:
        return type(value).__name__, text, False


class KeysSection:
    """The key browser of one visitor's page. `kv` must come from `without_decoding`."""

    def __init__(self, kv: Client, observer: Observer, *, allow_changes: bool) -> None:
        self._kv, self._observer = kv, observer
        self._remaining: Iterator[Key] = iter(())
        self._keys: list[Key] = []
        self._page = 0
        self._paging_lock = asyncio.Lock()
        self._key: Key = ""
        self._details = KeyDetails()
        self._watch: asyncio.Task[None] | None = None
        with section("Keys") as heading:
            with heading:
                self._prefix = ui.input("Key prefix").props("dense outlined").on("keydown.enter", self._list)
                button("List", self._list)
            self._listed = ui.element().classes("keys")
            with line():
                hint = " To create a key, list its full name." * allow_changes
                self._position = html("List keys, then select one to follow its value." + hint, "small").classes("grow")
                self._previous, self._next = (
                    button("Previous", partial(self._change_page, -1)),
                    button("Next", partial(self._change_page, 1)),
                )
            with line():
                self._metadata = ui.label().classes("grow").style("white-space: normal")
                self._edit = button("Edit", self._open_editor) if allow_changes else ui.element()
            self._value = ui.label().classes("value scroll").props("tabindex=0")
            self._history = ui.label().classes("value")
            self._editor = ui.dialog()
        self._previous.visible = self._next.visible = self._edit.visible = False

    def _scan(self, prefix: str) -> Iterator[Key]:
        """Yield the stored keys that start with the prefix: first those without a namespace, then those with one."""
        for start, wanted in (
            (prefix, prefix),
            (prefix.encode(), prefix.encode()),
            (MARKER, prefix),
            (MARKER_BYTES, prefix.encode()),
        ):
            cursor = Scan(wire.SCAN_KEYS, start, stored=True)
            while not cursor.done:
                keys = (key for page in self._kv._next_pages(cursor) for key in page.keys)
                yield from sorted(key for key in keys if split(key)[1][: len(wanted)] == wanted)

    @contextmanager
    def _client_for(self, stored: Key) -> Iterator[tuple[Client, Key]]:
        """Yield a client in the namespace of a stored key, and the key's name there."""
        namespace, key = split(stored)
        if namespace is None:
            yield self._kv, key
            return
        # The new client shares the connection of the page's client.
        with Client(self._kv.manager, secret=self._kv._secret, namespace=namespace) as kv:
            yield without_decoding(kv), key

    async def _list(self) -> None:
        async with self._paging_lock:
            self._remaining, self._keys, self._page = self._scan(self._prefix.value or ""), [], 0
        await self._change_page(0)
        if self._prefix.value and (not self._keys or self._prefix.value in self._keys):
            self._choose(self._prefix.value)

    async def _change_page(self, by: int) -> None:
        async with self._paging_lock:
            self._page = max(0, min(self._page + by, (len(self._keys) - 1) // PAGE_KEYS))
            first, last = self._page * PAGE_KEYS, (self._page + 1) * PAGE_KEYS
            more = await run_blocking(lambda: [*islice(self._remaining, max(0, last + 1 - len(self._keys)))])
            self._keys += more or ()
        shown = self._keys[first:last]
        with self._listed.clear():
            for key in shown:
                button(_display_name(key, 60), partial(self._choose, key)).props(
                    "flat dense align=left", remove="outline"
                )
        where = f"keys {first + 1} to {first + len(shown)}" if shown else "no keys"
        self._position.content = "the list is incomplete: try again" if more is None else where
        self._previous.visible = self._next.visible = len(self._keys) > PAGE_KEYS
        self._previous.enabled, self._next.enabled = first > 0, len(self._keys) > last

    def _read(self, key: Key) -> KeyDetails:
        with self._client_for(key) as (kv, name):
            entry, ttl_s, shard_map = kv.entry(name), kv.ttl(name), self._observer.view.map
        if entry is None or not shard_map.shards:
            return KeyDetails()
        size, shard = len(wire.pack(entry.value)), shard_of(key, len(shard_map.shards))
        try:
            kind, text, is_literal = _format_value(entry.value, size)
        except (ZkvError, ValueError, RecursionError) as error:
            kind, text, is_literal = "not shown", str(error), False
        primary, *backups = map(shard_map.name_of, shard_map.shards[shard].replicas)
        expiry = (
            "does not expire" if ttl_s in (None, float("inf")) else f"expires in {format_duration(1000 * (ttl_s or 0))}"
        )
        where = f"shard {shard} on {primary}" + f", backups on {', '.join(backups)}" * bool(backups)
        return KeyDetails(
            entry.version,
            text,
            f"{kind} · {byte_count(size)} · version {entry.version} · {expiry} · {where}",
            size,
            is_literal,
        )

    def _choose(self, key: Key) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._watch = background_tasks.create(self._follow(key))

    async def _follow(self, key: Key) -> None:
        self._key, self._details, self._edit.visible = key, KeyDetails(), False
        self._metadata.text, self._value.text, self._history.text = _display_name(key), "", ""
        earlier: list[str] = []
        while not self._value.is_deleted:
            try:
                found = await asyncio.to_thread(self._read, key)
            except ZkvError as error:
                found = self._details._replace(metadata=str(error))
            if self._details.version not in (0, found.version):
                earlier = [f"before: {' '.join(self._details.text.split())[:70]}", *earlier][:HISTORY_LENGTH]
            self._details, self._edit.visible = found, True
            self._metadata.text = f"{_display_name(key)}: {found.metadata}"
            self._value.text, self._history.text = found.text, "\n".join(earlier)
            await asyncio.sleep(WATCH_S + found.size / BYTES_PER_S)

    def _open_editor(self) -> None:
        """Open the edit dialog. Its writes are conditional on the version that it shows."""
        stored, found = self._key, self._details

        def delete(kv: Client, key: Key) -> bool:
            return bool(kv.delete(key, if_version=found.version))

        def save(kv: Client, key: Key) -> bool:
            value, ttl_s = _parse_literal(text.value or ""), kv.ttl(key)
            if not found.version:
                return bool(kv.put(key, value, if_absent=True))
            return bool(kv.cas(key, value, version=found.version, ttl_s=None if ttl_s == float("inf") else ttl_s))

        def perform(how: Callable[[Client, Key], bool]) -> bool:
            with self._client_for(stored) as (kv, key):
                return how(kv, key)

        async def change(how: Callable[[Client, Key], bool]) -> None:
            if done := await run_blocking(partial(perform, how)):
                self._editor.close()
            elif done is not None:
                ui.notify(
                    "The key has changed since the editor was opened. Nothing was written.",
                    type="warning",
                    position="center",
                )

        with self._editor.clear(), ui.card().style("width: 560px; align-items: stretch"):
            ui.label(_display_name(stored))
            text = ui.textarea("Value (Python literal)", value=found.text * found.is_literal).props(
                "outlined autofocus"
            )
            if not found.is_literal:
                html("The current value cannot be written as a Python literal. Saving replaces it.", "small")
            with line():
                button("Save", partial(change, save))
                if found.version:
                    button("Delete", partial(change, delete))
                button("Cancel", self._editor.close)
        self._editor.open()
