"""What is in it? Keys by prefix, a page at a time, and one key as it changes.

Nothing is asked before somebody wants it, and no code of a value runs here: objects are shown by their fields.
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
from zkv.client.scan import Walk
from zkv.core.namespaces import MARKER, MARKER_BYTES, split
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of
from zkv.errors import UsageError, ZkvError
from zkv.monitor.observer import Observer
from zkv.monitor.summaries import duration
from zkv.text.opaque_values import SHOWN
from zkv.text.render import byte_count
from zkv.web.widgets import attempt, button, html, line, section

PAGE_KEYS: Final = 18
SHOWN_BYTES: Final = 10_000
"""A longer value is shown in part, and cannot be edited."""
DECODED_BYTES: Final = 2**18
"""A longer one could take a hundred times its size as objects."""
WATCH_S: Final = 0.5
BYTES_PER_S: Final = 1e6
"""A long value is read again more rarely."""
CHANGES: Final = 5


class Found(NamedTuple):
    """An entry, for people."""

    version: int = 0
    text: str = ""
    facts: str = "there is no such key"
    size: int = 0
    is_literal: bool = True
    """Whether `text` gives the value back."""


def undecoding(kv: Client) -> Client:
    """Have a client return values as they are stored."""
    kv._codec = SHOWN._replace(decode=lambda stored, default=None: stored)
    return kv


def _literal(text: str) -> Any:
    try:
        return ast.literal_eval(text.strip())
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        raise UsageError("write it as in Python: 42, 'a text in quotes', [1, 2], {'name': 'Ada'}") from None


def _name(key: Key, most: int = 2000) -> str:
    namespace, key = split(key)
    name = key if isinstance(key, str) and key.isprintable() and key.strip() else repr(key)
    name = name if namespace is None else f"[{namespace}] {name}"
    return name if len(name) <= most else f"{name[: most // 2]}…{name[-most // 2 :]}"


def _shown(stored: Any, size: int) -> tuple[str, str, bool]:
    """Its type, its text, and whether that gives it back. Raises ZkvError, ValueError, RecursionError."""
    if size > DECODED_BYTES and not isinstance(stored, str | bytes):
        raise ValueError("it is too long to be shown here")
    value = SHOWN.decode(stored)
    if size > SHOWN_BYTES:
        brief = reprlib.Repr()
        brief.maxstring = brief.maxother = 500
        return type(value).__name__, brief.repr(value[:500] if isinstance(value, bytes) else value)[:2000] + " …", False
    text = pprint.pformat(value, sort_dicts=False)
    try:
        return type(value).__name__, text, SHOWN.encode(_literal(text)) == stored
    except ZkvError:
        return type(value).__name__, text, False


class Keys:
    """The section, for one visitor. `kv`: of `undecoding`."""

    def __init__(self, kv: Client, observer: Observer, *, allow_changes: bool) -> None:
        self._kv, self._observer = kv, observer
        self._coming: Iterator[Key] = iter(())
        self._keys: list[Key] = []
        self._page = 0
        self._turning = asyncio.Lock()
        self._key: Key = ""
        self._found = Found()
        self._watch: asyncio.Task[None] | None = None
        with section("What is in it?") as heading:
            with heading:
                self._prefix = ui.input("Keys that begin with").props("dense outlined").on("keydown.enter", self._list)
                button("List", self._list)
            self._listed = ui.element().classes("keys")
            with line():
                hint = " To make a key, list its name." * allow_changes
                self._where = html("List keys, and choose one to watch it change." + hint, "small").classes("grow")
                self._back, self._on = (
                    button("Previous", partial(self._turn, -1)),
                    button("Next", partial(self._turn, 1)),
                )
            with line():
                self._facts = ui.label().classes("grow").style("white-space: normal")
                self._edit = button("Edit", self._open_editor) if allow_changes else ui.element()
            self._value = ui.label().classes("value scroll").props("tabindex=0")
            self._earlier = ui.label().classes("value")
            self._editor = ui.dialog()
        self._back.visible = self._on.visible = self._edit.visible = False

    def _walk(self, prefix: str) -> Iterator[Key]:
        """Yield the stored keys that begin with the prefix: first those without a namespace, then those with one."""
        for start, wanted in (
            (prefix, prefix),
            (prefix.encode(), prefix.encode()),
            (MARKER, prefix),
            (MARKER_BYTES, prefix.encode()),
        ):
            walk = Walk(wire.SCAN_KEYS, start, stored=True)
            while not walk.over:
                keys = (key for page in self._kv._walk_on(walk) for key in page.keys)
                yield from sorted(key for key in keys if split(key)[1][: len(wanted)] == wanted)

    @contextmanager
    def _opened(self, stored: Key) -> Iterator[tuple[Client, Key]]:
        """Yield a client in the namespace of a stored key, and the key's name there."""
        namespace, key = split(stored)
        if namespace is None:
            yield self._kv, key
            return
        # It shares the connection of the page's client.
        with Client(self._kv.manager, secret=self._kv._secret, namespace=namespace) as kv:
            yield undecoding(kv), key

    async def _list(self) -> None:
        async with self._turning:
            self._coming, self._keys, self._page = self._walk(self._prefix.value or ""), [], 0
        await self._turn(0)
        if self._prefix.value and (not self._keys or self._prefix.value in self._keys):
            self._choose(self._prefix.value)

    async def _turn(self, by: int) -> None:
        async with self._turning:
            self._page = max(0, min(self._page + by, (len(self._keys) - 1) // PAGE_KEYS))
            first, last = self._page * PAGE_KEYS, (self._page + 1) * PAGE_KEYS
            more = await attempt(lambda: [*islice(self._coming, max(0, last + 1 - len(self._keys)))])
            self._keys += more or ()
        shown = self._keys[first:last]
        with self._listed.clear():
            for key in shown:
                button(_name(key, 60), partial(self._choose, key)).props("flat dense align=left", remove="outline")
        where = f"keys {first + 1} to {first + len(shown)}" if shown else "no keys"
        self._where.content = "the list is not complete: try again" if more is None else where
        self._back.visible = self._on.visible = len(self._keys) > PAGE_KEYS
        self._back.enabled, self._on.enabled = first > 0, len(self._keys) > last

    def _read(self, key: Key) -> Found:
        with self._opened(key) as (kv, name):
            entry, ttl_s, shard_map = kv.entry(name), kv.ttl(name), self._observer.view.map
        if entry is None or not shard_map.shards:
            return Found()
        size, shard = len(wire.pack(entry.value)), shard_of(key, len(shard_map.shards))
        try:
            kind, text, is_literal = _shown(entry.value, size)
        except (ZkvError, ValueError, RecursionError) as error:
            kind, text, is_literal = "not shown", str(error), False
        primary, *backups = map(shard_map.name_of, shard_map.shards[shard].replicas)
        life = "does not expire" if ttl_s in (None, float("inf")) else f"expires in {duration(1000 * (ttl_s or 0))}"
        where = f"shard {shard} on {primary}" + f", copies on {', '.join(backups)}" * bool(backups)
        return Found(
            entry.version,
            text,
            f"{kind} · {byte_count(size)} · version {entry.version} · {life} · {where}",
            size,
            is_literal,
        )

    def _choose(self, key: Key) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._watch = background_tasks.create(self._follow(key))

    async def _follow(self, key: Key) -> None:
        self._key, self._found, self._edit.visible = key, Found(), False
        self._facts.text, self._value.text, self._earlier.text = _name(key), "", ""
        earlier: list[str] = []
        while not self._value.is_deleted:
            try:
                found = await asyncio.to_thread(self._read, key)
            except ZkvError as error:
                found = self._found._replace(facts=str(error))
            if self._found.version not in (0, found.version):
                earlier = [f"before: {' '.join(self._found.text.split())[:70]}", *earlier][:CHANGES]
            self._found, self._edit.visible = found, True
            self._facts.text = f"{_name(key)}: {found.facts}"
            self._value.text, self._earlier.text = found.text, "\n".join(earlier)
            await asyncio.sleep(WATCH_S + found.size / BYTES_PER_S)

    def _open_editor(self) -> None:
        """It changes the version that it shows, and no other."""
        stored, found = self._key, self._found

        def delete(kv: Client, key: Key) -> bool:
            return bool(kv.delete(key, if_version=found.version))

        def save(kv: Client, key: Key) -> bool:
            value, ttl_s = _literal(text.value or ""), kv.ttl(key)
            if not found.version:
                return bool(kv.put(key, value, if_absent=True))
            return bool(kv.cas(key, value, version=found.version, ttl_s=None if ttl_s == float("inf") else ttl_s))

        def perform(how: Callable[[Client, Key], bool]) -> bool:
            with self._opened(stored) as (kv, key):
                return how(kv, key)

        async def change(how: Callable[[Client, Key], bool]) -> None:
            if done := await attempt(partial(perform, how)):
                self._editor.close()
            elif done is not None:
                ui.notify("Somebody has changed it meanwhile. Nothing was done.", type="warning", position="center")

        with self._editor.clear(), ui.card().style("width: 560px; align-items: stretch"):
            ui.label(_name(stored))
            text = ui.textarea("Value, as in Python", value=found.text * found.is_literal).props("outlined autofocus")
            if not found.is_literal:
                html("The present value cannot be written that way. Saving replaces it.", "small")
            with line():
                button("Save", partial(change, save))
                if found.version:
                    button("Delete", partial(change, delete))
                button("Cancel", self._editor.close)
        self._editor.open()
