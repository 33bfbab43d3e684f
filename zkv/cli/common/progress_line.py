"""A one-line progress counter on stderr. It is shown only on a terminal, and erased when the operation finishes."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click

DELAY_S: Final = 1.0
"""The counter appears after this time, so short operations show none."""
INTERVAL_S: Final = 0.2


@contextmanager
def counter(text: str, *, of_output: bool = False) -> Iterator[Callable[[int], None]]:
    """Yield a function that displays a count, formatted by `text` ("{:,} keys"). Updates are rate-limited.

    Set `of_output` if the counted items are printed to stdout. The counter is then omitted if stdout is also a
    terminal.
    """
    if not sys.stderr.isatty() or (of_output and sys.stdout.isatty()):
        yield lambda number: None
        return
    due_s = time.monotonic() + DELAY_S
    shown = False

    def show(number: int) -> None:
        nonlocal due_s, shown
        now_s = time.monotonic()
        if now_s >= due_s:
            due_s = now_s + INTERVAL_S
            shown = True
            click.echo(f"\r{text.format(number)}\x1b[K", nl=False, err=True)

    try:
        yield show
    finally:
        if shown:
            click.echo("\r\x1b[K", nl=False, err=True)
