"""Writes the output of all commands.

Invariant: no control character other than the line feed, and no character that the stream cannot encode, is written as
text. Only `--raw` into a pipe or file, dumps and progress displays do not go through `echo`.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click

from zkv.core.text import escape_controls, one_line
from zkv.text.render import DIGITS_LIMIT, encoding_of


def echo(text: str = "", *, err: bool = False) -> None:
    """Print text and a line end on stdout, or with `err` on stderr."""
    encoding = encoding_of(sys.stderr if err else sys.stdout)
    click.echo(escape_controls(text).encode(encoding, "backslashreplace").decode(encoding), err=err)


def echo_raw(data: bytes) -> None:
    """Write bytes to stdout unchanged. A terminal gets them as escaped text, with a line end."""
    if sys.stdout.isatty():
        echo(data.decode(errors="backslashreplace"))
    else:
        click.echo(data, nl=False)


@contextmanager
def lenient_output() -> Iterator[None]:
    """Keep encodings and the interpreter's limit on digits from ending a command, also if click or rich prints."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    digits = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(DIGITS_LIMIT)
    try:
        yield
    finally:
        sys.set_int_max_str_digits(digits)


def start_logging() -> None:
    """Send a server's log to stderr, one line for each message. Messages contain names that peers have chosen."""
    import logging

    class OneLine(logging.Formatter):
        def formatMessage(self, record: logging.LogRecord) -> str:
            return one_line(super().formatMessage(record))

        def format(self, record: logging.LogRecord) -> str:
            return escape_controls(super().format(record))  # a traceback keeps its lines

    handler = logging.StreamHandler()
    handler.setFormatter(OneLine("%(asctime)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
