"""Live terminal displays: the screen of `zkv status --watch`, and progress bars.

If stdout is not a terminal, progress is printed as plain lines. rich is imported inside the functions, because most
commands do not need it and take less time to run than it takes to import.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from zkv.cli.common.output import echo
from zkv.cli.common.progress_bars import Bar
from zkv.core.text import one_line
from zkv.text.cluster import event_line, headline, node_table, remarks

if TYPE_CHECKING:
    from rich.console import RenderableType

COLOURS: Final = {
    "healthy": "green",
    "healing": "yellow",
    "degraded": "yellow",
    "forming": "yellow",
    "starting": "yellow",
}
"""Colour of each health state; any other state is red."""
STATE_COLOURS: Final = {
    "up": "green",
    **dict.fromkeys(("draining", "stopped", "restarting"), "yellow"),
    **dict.fromkeys(("down", "dead"), "red"),
}
_PLAIN_LINE_S: Final = 1.0
"""Minimum interval between progress lines if stdout is not a terminal."""


def is_terminal() -> bool:
    """Return whether stdout is a terminal."""
    return sys.stdout.isatty()


@contextmanager
def progress(label: str, unit: str) -> Iterator[Callable[[int, int], None]]:
    """Yield `show(done, total)`, which updates a progress bar on a terminal and otherwise prints occasional lines."""
    if not is_terminal():
        yield _plain_progress(label, unit)
        return
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    columns = TextColumn(label), BarColumn(), MofNCompleteColumn(), TextColumn(unit), TimeElapsedColumn()
    with Progress(*columns) as bar:
        task = bar.add_task(label, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def _plain_progress(label: str, unit: str) -> Callable[[int, int], None]:
    last: tuple[int, int] | None = None
    last_s = float("-inf")

    def show(done: int, total: int) -> None:
        nonlocal last, last_s
        now_s = time.monotonic()
        if (done, total) != last and (done == total or now_s - last_s >= _PLAIN_LINE_S):
            last = (done, total)
            last_s = now_s
            echo(f"{label}: {done} of {total} {unit}")

    return show


class Screen:
    """A context manager that displays a cluster's status on the terminal and updates it in place."""

    def __init__(self) -> None:
        from rich.live import Live

        self._live = Live(auto_refresh=False, vertical_overflow="crop")

    def show(self, status: dict[str, Any], bars: Sequence[Bar], events: Sequence[dict[str, Any]]) -> None:
        """Redraw the screen."""
        self._live.update(dashboard(status, bars, events), refresh=True)

    def show_text(self, text: str) -> None:
        """Replace the status with plain text."""
        from rich.text import Text

        self._live.update(Text(text), refresh=True)

    def __enter__(self) -> Screen:
        self._live.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        self._live.__exit__(*error)


def dashboard(status: dict[str, Any], bars: Sequence[Bar], events: Sequence[dict[str, Any]]) -> RenderableType:
    """Render the contents of a `Screen`: health, remarks, nodes, progress bars and recent events."""
    from rich.console import Group
    from rich.text import Text

    health, _, rest = headline(status).partition(":")
    parts: list[RenderableType] = [
        Text.assemble((health, f"bold {COLOURS.get(health, 'red')}"), ":", rest),
        *(Text(f"  {line}") for line in remarks(status)),
        Text(),
        _nodes(status),
    ]
    if bars:
        parts += [Text(), _bars(bars)]
    if events:
        lines = (Text(event_line(event), style="dim", no_wrap=True, overflow="ellipsis") for event in events)
        parts += [Text(), *lines]
    return Group(*parts)


def _nodes(status: dict[str, Any]) -> RenderableType:
    from rich.box import SIMPLE_HEAD
    from rich.table import Table
    from rich.text import Text

    head, rows = node_table(status)
    words = {"node", "state", "endpoint", "host", "zone"}
    table = Table(box=SIMPLE_HEAD, pad_edge=False)
    for name in head:
        table.add_column(name, justify="left" if name in words else "right", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(one_line(str(cell)), style=STATE_COLOURS.get(str(cell), "")) for cell in row))
    return table


def _bars(bars: Sequence[Bar]) -> RenderableType:
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid(padding=(0, 2))
    for meter in bars:
        bar = ProgressBar(total=max(1, meter.total), completed=meter.done, width=40)
        grid.add_row(Text(one_line(meter.label)), bar, Text(f"{meter.done} of {meter.total}"))
    return grid
