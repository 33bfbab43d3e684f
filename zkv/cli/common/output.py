"""Terminal-safe output for all commands.

Invariant: text output contains no control character other than the line feed, and no character that the stream cannot
encode. Everything goes through `echo`, except dumps, progress displays, and `--raw` into a pipe or file.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from zkv.core.text import escape_controls
from zkv.text.render import DIGITS_LIMIT, encoding_of

Rewrite = Callable[[str, bool], str | None]
"""Takes the arguments of `echo`, and returns the text to print, or None to print nothing."""
_rewrites: list[Rewrite] = []


def echo(text: str = "", *, err: bool = False) -> None:
    """Print text and a newline to stdout, or to stderr if `err` is set."""
    shown = _rewrites[-1](text, err) if _rewrites else text
    if shown is None:
        return
    encoding = encoding_of(sys.stderr if err else sys.stdout)
    click.echo(escape_controls(shown).encode(encoding, "backslashreplace").decode(encoding), err=err)


def echo_raw(data: bytes) -> None:
    """Write bytes to stdout unchanged. If stdout is a terminal, escape them and add a newline."""
    if sys.stdout.isatty():
        echo(data.decode(errors="backslashreplace"))
    else:
        click.echo(data, nl=False)


@contextmanager
def lenient_output() -> Iterator[None]:
    """Prevent encoding errors and the interpreter's limit on integer digits from failing a command.

    This also covers output that click or rich prints.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    digits = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(DIGITS_LIMIT)
    try:
        yield
    finally:
        sys.set_int_max_str_digits(digits)


@contextmanager
def rewritten_output(rewrite: Rewrite) -> Iterator[None]:
    """Make `echo` print what `rewrite` returns, in all threads."""
    _rewrites.append(rewrite)
    try:
        yield
    finally:
        _rewrites.pop()
