"""The key browser: list keys by prefix in a table, and follow one key as it changes.

A listing is made once, and says when. The total, the rows on its current page and the selected key are read again and
again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Final, NamedTuple

from nicegui import ui

from zkv.client.internal.keys import StoredKey, user_key
from zkv.client.internal.scans import count_all
from zkv.core.key_names import name_of, shortened
from zkv.core.namespaces import split
from zkv.core.protocol.collections import DEQUE, SORTED_SET, STREAM
from zkv.core.shardmap import shard_of
from zkv.errors import UsageError
from zkv.monitor.observer import Observer
from zkv.monitor.web.charts import clock_text
from zkv.monitor.web.dialogs import Dialogs
from zkv.monitor.web.follower import BYTES_PER_S, Follower
from zkv.monitor.web.key_editing import KeyEditor
from zkv.monitor.web.key_listing import KeyListing, display_name
from zkv.monitor.web.key_reading import ItemCursor, ItemsPage, KeyState, read_items, read_key, ttl_parts
from zkv.monitor.web.namespaces import NamespaceChoice, without_decoding
from zkv.monitor.web.widgets import Pager, Table, button, line, section

PAGE_KEYS: Final = 10
KEY_END_CHARS: Final = 4
"""The table shortens a long key before this many final characters, because keys often differ only at the end."""
POLL_S: Final = 2.0
VALUE_POLL_S: Final = 0.5
COUNTED_PER_S: Final = 50_000
"""A count can examine every key, so the pause after it grows with the total."""
HISTORY_LENGTH: Final = 5
HISTORY_CHARS: Final = 70


class KeysPage(NamedTuple):
    """A page of a listing. The state of a key that no longer exists is None."""

    states: Mapping[StoredKey, KeyState | None]
    has_more: bool = False
    is_searching: bool = False


def _cells(key: StoredKey, state: KeyState | None) -> tuple[str, ...]:
    end = display_name(key)[-KEY_END_CHARS:]
    if state is None:
        return end, "gone", "–", "–"
    ttl = "none" if state.ttl_s == inf else " ".join(ttl_parts(state.ttl_s)[:2])
    return end, state.type_name, state.amount, ttl


class KeysSection:
    """The key browser of one visitor's page."""

    def __init__(
        self, namespaces: NamespaceChoice, observer: Observer, dialogs: Dialogs, *, allow_changes: bool
    ) -> None:
        self._namespaces = namespaces
        self._listing: KeyListing | None = None
        self._listed_s = 0.0
        self._page = KeysPage({})
        self._may_select = False
        """Whether the listing is so new that the key with exactly its prefix is still to be selected."""
        editor = KeyEditor(namespaces, dialogs) if allow_changes else None
        with section("Keys") as heading:
            with heading:
                self._total = ui.label().classes("total")
                self._prefix = ui.input("Key prefix").props("dense outlined").on("keydown.enter", self._list)
                button("List", self._list)
                if editor is not None:
                    button("New key", partial(editor.create, self._list))
            self._table = Table("keys", ("Key", "Type", "Size", "TTL"), self._add_cell)
            with line():
                self._position = ui.label("List keys, then select one to follow its value.").classes("total details")
                self._pager: Pager[int] = Pager("keys", self._follow_page)
            self._selection = SelectedKey(namespaces, observer, editor)
        self._rows = Follower(self._show_page, self._show_problem)
        self._counter = Follower(self._show_total, self._hide_total)
        self._counter.follow(partial(self._count, namespaces.chosen))
        namespaces.on_change(self._change_namespace)

    def _change_namespace(self) -> None:
        self._total.text = ""
        self._counter.follow(partial(self._count, self._namespaces.chosen))
        self._list()

    def _count(self, namespace: str | None) -> int:
        if namespace is None:
            return count_all(self._namespaces.kv)
        with self._namespaces.client(namespace) as kv:
            return kv.count("") + kv.count(b"") + kv.count(())

    def _show_total(self, total: int) -> float:
        pause_s = total / COUNTED_PER_S
        when = f" at {clock_text(time.time())}" if pause_s > POLL_S else ""
        self._total.text = f"{total:,} in total{when}"
        return max(POLL_S, pause_s)

    def _hide_total(self, _: str) -> None:
        self._total.text = "total unknown"

    def _add_cell(self, key: StoredKey, column: int) -> ui.label:
        if column > 0:
            return ui.label()
        name = display_name(key)
        with ui.element("button").on("click", partial(self._select, key)) as link:
            # Passing the name in a string of props would let a key with quotes add other props.
            link.props.update({"title": name, "aria-label": name})
            ui.label(name[:-KEY_END_CHARS])
            return ui.label()

    def _list(self) -> None:
        self._rows.stop()
        self._selection.select(None)
        self._pager.reset()
        self._show_problem("searching")
        try:
            self._listing = KeyListing(self._namespaces.kv, self._namespaces.chosen, self._prefix.value or "")
        except UsageError as error:
            self._show_problem(str(error))
            return
        self._listed_s = time.time()
        self._may_select = True
        self._follow_page()

    def _follow_page(self) -> None:
        assert self._listing is not None
        self._rows.follow(partial(self._read_page, self._listing, self._pager.cursor or 0))

    def _read_page(self, listing: KeyListing, skipped: int) -> KeysPage:
        keys, is_searching = listing.first(skipped + PAGE_KEYS + 1)
        known = self._page.states
        states = {}
        for key in keys[skipped : skipped + PAGE_KEYS]:  # one at a time, so that only one large value is in memory
            try:
                with without_decoding(self._namespaces.client(split(key)[0])) as kv:
                    states[key] = read_key(kv, user_key(key), known.get(key))
            except UsageError:  # only a client of the raw protocol can have written this key
                states[key] = KeyState(0, "invalid", "–")
        return KeysPage(states, len(keys) > skipped + PAGE_KEYS, is_searching)

    def _show_page(self, page: KeysPage) -> float:
        self._page = page
        skipped = self._pager.cursor or 0
        end = skipped + len(page.states)
        self._pager.offer(end if page.has_more else None)
        self._show_rows()
        where = f"keys {skipped + 1:,} to {end:,}" if page.states else "no keys"
        if page.is_searching:
            self._position.text = f"{where} so far, searching"
            return 0.0
        self._position.text = f"{where}, listed at {clock_text(self._listed_s)}"
        if self._may_select:
            self._select_named_key()
        return POLL_S + sum(state.read_bytes for state in page.states.values() if state) / BYTES_PER_S

    def _select_named_key(self) -> None:
        assert self._listing is not None
        self._may_select = False
        named = [key for key in self._page.states if name_of(key).key == self._listing.prefix]
        if len(named) == 1:
            self._select(named[0])

    def _show_problem(self, problem: str) -> None:
        self._table.show({})
        self._position.text = problem

    def _show_rows(self) -> None:
        self._table.show({key: _cells(key, state) for key, state in self._page.states.items()}, self._selection.key)

    def _select(self, key: StoredKey) -> None:
        self._may_select = False
        self._selection.select(key)
        self._show_rows()


class SelectedKey:
    """The details of one key, and its value or a page of its items."""

    def __init__(self, namespaces: NamespaceChoice, observer: Observer, editor: KeyEditor | None) -> None:
        self._namespaces = namespaces
        self._observer = observer
        self.key: StoredKey | None = None
        self._state: KeyState | None = None
        self._earlier: list[str] = []
        with line():
            self._metadata = ui.label().classes("grow details")
            self._edit = button("Edit", partial(self._change, editor.edit)) if editor else ui.element()
            self._delete = button("Delete", partial(self._change, editor.delete)) if editor else ui.element()
        with line():
            self._position = ui.label().classes("total details")
            self._reverse = ui.checkbox("From the end", on_change=self._restart).props("dense")
            self._pager: Pager[ItemCursor] = Pager("items", self._follow)
        self._value = ui.label().classes("value scroll").props("tabindex=0")
        self._history = ui.label().classes("value")
        self._follower = Follower(self._show, self._show_problem)
        self.select(None)

    def select(self, key: StoredKey | None) -> None:
        """Follow a key, or none."""
        self.key = key
        self._earlier = []
        self._history.text = ""
        self._show_problem("reading")
        self._restart()

    def _restart(self) -> None:
        self._pager.reset()
        self._follow()

    def _follow(self) -> None:
        if self.key is None:
            self._follower.stop()
        else:
            self._follower.follow(partial(self._read, self.key, self._pager.cursor, bool(self._reverse.value)))

    def _read(self, key: StoredKey, cursor: ItemCursor | None, reverse: bool) -> tuple[KeyState | None, ItemsPage]:
        with without_decoding(self._namespaces.client(split(key)[0])) as kv:
            state = read_key(kv, user_key(key), self._state if key == self.key else None)
            if state is None or not state.kind:
                return state, ItemsPage([])
            return state, read_items(kv, user_key(key), state.kind, cursor, reverse=reverse)

    def _show(self, found: tuple[KeyState | None, ItemsPage]) -> float:
        state, items = found
        self._remember_change(state)
        if state is None:
            self._show_problem("no such key")
            self._pager.reset()
            return VALUE_POLL_S
        assert self.key is not None
        self._state = state
        expiry = "does not expire" if state.ttl_s == inf else f"expires in {' '.join(ttl_parts(state.ttl_s))}"
        facts = [state.type_name, state.amount, f"version {state.version}", expiry, *self._placement(self.key)]
        self._metadata.text = f"{display_name(self.key)}: {' · '.join(facts)}"
        self._value.text = "\n".join(items.lines) if state.kind else state.text
        self._position.text = items.note
        self._pager.offer(items.following)
        self._reverse.visible = state.kind in (DEQUE, SORTED_SET, STREAM)
        self._edit.visible = state.is_literal
        self._delete.visible = not state.kind
        return POLL_S if state.kind else VALUE_POLL_S + state.read_bytes / BYTES_PER_S

    def _remember_change(self, state: KeyState | None) -> None:
        before = self._state
        if before is None or before.kind:
            return
        if state is None or state.text != before.text:
            self._earlier.insert(0, f"before: {shortened(' '.join(before.text.split()), HISTORY_CHARS)}")
            del self._earlier[HISTORY_LENGTH:]
            self._history.text = "\n".join(self._earlier)

    def _placement(self, key: StoredKey) -> list[str]:
        view = self._observer.view
        if not (view.is_fresh and view.map.shards):
            return []
        shard = shard_of(key, len(view.map.shards))
        primary, *others = map(view.map.name_of, view.map.shards[shard].replicas)
        copies = f", other replicas on {', '.join(others)}" if others else ""
        return [f"shard {shard} on {primary}{copies}"]

    def _show_problem(self, problem: str) -> None:
        self._state = None
        self._metadata.text = "" if self.key is None else f"{display_name(self.key)}: {problem}"
        self._value.text = ""
        self._position.text = ""
        self._edit.visible = self._delete.visible = self._reverse.visible = False

    def _change(self, ask: Callable[[StoredKey, KeyState], None]) -> None:
        if self.key is not None and self._state is not None:
            ask(self.key, self._state)
