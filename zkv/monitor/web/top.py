"""The section of the page with the hottest keys, the largest keys and collections, and the namespaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any, Final

from zkv.monitor.observer import View
from zkv.monitor.web.widgets import html, section
from zkv.text.top import TopTable, top_footnote, top_tables, top_warnings

_NAMES: Final = ("key", "namespace", "user")


class TopSection:
    """The lists of one visitor's page."""

    def __init__(self) -> None:
        self._shown: Mapping[str, Any] = {}
        with section("Top keys and namespaces"):
            self._tables = html().classes("lists")
            self._notes = html(tag="small")

    def show(self, view: View) -> None:
        """Show the observer's latest lists, or nothing while they cannot be kept current."""
        top = view.top if view.is_fresh else {}
        if top is not self._shown:
            self._shown = top
            self._tables.content = "".join(map(_table, top_tables(top))) if top else ""
            warnings = (
                [f'<span class="felt">Warning: {escape(line)}</span>' for line in top_warnings(top)] if top else []
            )
            self._notes.content = "<br>".join([*warnings, escape(top_footnote(top))]) if top else ""


def _table(table: TopTable) -> str:
    def row(tag: str, cells: Sequence[str]) -> str:
        kinds = ["figure"] * table.figures + ["name" if name in _NAMES else "" for name in table.head[table.figures :]]
        return "".join(
            f'<{tag} class="{kind}" title="{escape(cell)}">{escape(cell)}</{tag}>'
            for kind, cell in zip(kinds, cells, strict=True)
        )

    rows = "".join(f"<tr>{row('td', cells)}</tr>" for cells in table.rows)
    body = f'<table aria-label="{table.title}"><tr>{row("th", table.head)}</tr>{rows}</table>'
    return f'<div tabindex="0" class="scroll"><h3>{table.title}</h3>{body if rows else "<small>none</small>"}</div>'
