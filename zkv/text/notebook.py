"""Render clusters, clients and entries as HTML for Jupyter notebooks, and show progress bars there."""

from __future__ import annotations

import reprlib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from html import escape
from typing import Any, Final

from zkv.runtime.clock import now_ms

MAX_ROWS: Final = 20
REDRAW_S: Final = 0.3
"""The shortest interval between two redraws. A task that finishes sooner shows no bar."""


def table(caption: str, head: Sequence[str], rows: Iterable[Sequence[object]], link: str | None = None) -> str:
    cells = ["".join(f"<td>{escape(str(cell))}</td>" for cell in row) for row in rows]
    more = f"… and {len(cells) - MAX_ROWS:,} more" if len(cells) > MAX_ROWS else ""
    lines = ["".join(f"<th>{name}</th>" for name in head), *cells[:MAX_ROWS]] if cells else []
    page = f' · <a href="{escape(link)}" target="_blank">Web page</a>' if link else ""
    return (
        f"<div><b>{escape(caption)}</b>{page}<table>{''.join(f'<tr>{line}</tr>' for line in lines)}</table>{more}</div>"
    )


def brief(value: Any) -> str:
    short = reprlib.Repr()
    short.maxstring = short.maxother = 120
    return short.repr(value)


def status_table(status: Mapping[str, Any], link: str | None) -> str:
    from zkv.text.cluster import headline, node_table

    return table(headline(status), *node_table(status), link)


@contextmanager
def progress_bar(label: str) -> Iterator[Callable[[int], None]]:
    """Yield a function that takes the amount of work left and updates a progress bar.

    Show nothing outside a notebook.
    """
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    handle: Any = None
    total = 1
    drawn_s = now_ms() / 1000

    def show(left: int) -> None:
        nonlocal handle, total, drawn_s
        total = max(total, left)
        if hasattr(shell, "kernel") and now_ms() / 1000 - drawn_s >= REDRAW_S:
            drawn_s = now_ms() / 1000
            display = sys.modules["IPython.display"]
            drawn = display.HTML(f'<progress max="{total}" value="{total - left}"></progress> {escape(label)}')
            handle = handle or display.display(drawn, display_id=True)
            handle.update(drawn)

    yield show
    if handle is not None:
        drawn_s = 0.0
        show(0)
