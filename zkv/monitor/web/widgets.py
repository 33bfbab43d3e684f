"""UI elements and helpers that the sections of the page share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from nicegui import ui

from zkv.errors import ZkvError

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)


def html(content: str = "", tag: str = "div") -> ui.html:
    """Create an HTML element without sanitizing it. The caller must escape untrusted text, as `charts` does."""
    return ui.html(content, sanitize=False, tag=tag)


def line() -> ui.element:
    return ui.element().classes("line")


@contextmanager
def section(title: str, tag: str = "section") -> Iterator[ui.element]:
    """Create a titled section. Yield its heading row, to which the caller can add controls."""
    with ui.element(tag).props(f'aria-label="{title}"').classes("faults" if tag == "footer" else ""):
        with line() as heading:
            html(title, "h2")
        yield heading


def button(text: str, action: Callable[[], Any] | None) -> ui.button:
    return ui.button(text, on_click=action, color=None).props("outline no-caps")


def choice(label: str, options: list[str], **settings: Any) -> ui.select:
    select = ui.select(options, label=label, value=next(iter(options), None), **settings)
    return select.props("dense outlined options-dense")


def set_choices(select: ui.select, options: list[str], default: str | None) -> None:
    """Replace the options of a select, unless it is open. If the selected one is gone, select `default`."""
    if options != select.options and not select.is_showing_popup:
        select.set_options(options, value=select.value if select.value in options else default)


async def run_blocking(work: Callable[..., T], *arguments: Any) -> T | None:
    """Run a blocking function in a thread. If it raises ZkvError, show the error and return None."""
    try:
        return await asyncio.to_thread(work, *arguments)
    except ZkvError as error:
        ui.notify(str(error), type="negative", position="top", multi_line=True)
        return None


class Pager(Generic[T]):
    """Two buttons that turn pages. It keeps the cursor of each page so far; that of the first is None."""

    def __init__(self, things: str, on_turn: Callable[[], None]) -> None:
        self._on_turn = on_turn
        self._cursors: list[T] = []
        self._following: T | None = None
        self._previous = button(f"Previous {things}", self._turn_back)
        self._next = button(f"Next {things}", self._turn_forward)
        self.reset()

    @property
    def cursor(self) -> T | None:
        return self._cursors[-1] if self._cursors else None

    @property
    def number(self) -> int:
        """The number of the current page, from 1."""
        return len(self._cursors) + 1

    def reset(self) -> None:
        """Return to the first page, without calling `on_turn`."""
        self._cursors.clear()
        self.offer(None)

    def offer(self, following: T | None) -> None:
        """Set the cursor of the page after the current one, or None if there is none."""
        self._following = following
        self._previous.visible = self._next.visible = bool(self._cursors) or following is not None
        self._previous.enabled = bool(self._cursors)
        self._next.enabled = following is not None

    def _turn_back(self) -> None:
        if self._cursors:
            self._cursors.pop()
            self._following = None
            self._on_turn()

    def _turn_forward(self) -> None:
        if self._following is not None:
            self._cursors.append(self._following)
            self._following = None
            self._on_turn()


class Table(Generic[K]):
    """A table of texts. A row keeps its elements while it stays, so that a refresh takes away no focus or click."""

    def __init__(self, kind: str, head: Sequence[str], add_cell: Callable[[K, int], ui.label]) -> None:
        """`add_cell(key, column)` creates the contents of a cell, and returns the label for its text."""
        self._add_cell = add_cell
        self._rows: dict[K, tuple[ui.element, list[ui.label]]] = {}
        with ui.element().classes(f"rows {kind}"), ui.element("table"):
            html("<tr>" + "".join(f"<th>{title}</th>" for title in head) + "</tr>", "thead")
            self._body = ui.element("tbody")

    def show(self, rows: Mapping[K, Sequence[str]], selected: K | None = None) -> None:
        """Show these rows in their order, and highlight one."""
        for key in self._rows.keys() - rows.keys():
            self._rows.pop(key)[0].delete()
        for at, (key, texts) in enumerate(rows.items()):
            if key not in self._rows:
                self._rows[key] = self._add_row(key, len(texts))
            row, labels = self._rows[key]
            if self._body.default_slot.children[at] is not row:
                row.move(target_index=at)
            row.classes(replace="selected" if key == selected else "")
            for label, text in zip(labels, texts, strict=True):
                label.text = text

    def _add_row(self, key: K, columns: int) -> tuple[ui.element, list[ui.label]]:
        labels = []
        with self._body, ui.element("tr") as row:
            for column in range(columns):
                with ui.element("td"):
                    labels.append(self._add_cell(key, column))
        return row, labels
