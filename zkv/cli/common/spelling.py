"""Spell the commands in help texts and hints in the form that the user typed.

The source names the `zkv-*` programs. Under `zkv`, `zkv-admin dump` is shown as `zkv admin dump`, and `zkv-client get`
as `zkv get`. Under `python -m zkv` the scripts may not be on the PATH, so the hints start with those words instead.
"""

from __future__ import annotations

import re
from typing import Final

import click

PROGRAM: Final = "zkv.program"
"""The key in `Context.meta` of the name by which `zkv` was called. The `zkv-*` programs do not set it."""
SHORTCUTS: Final = {"start": "launch", "stop": "launch", "status": "admin"}
"""The commands that `zkv` has at the top level besides those of `zkv-client`, and their programs."""

_COMMAND: Final = r"(?<![\w/.-])zkv-(admin|bench|client|launch|manager|node|web)(?![\w:@/'-]|\.\w)( [a-z-]+)?"


def as_typed(text: str) -> str:
    """Respell all commands in `text`, which must not contain stored keys or values."""
    ctx = click.get_current_context(silent=True)
    program = ctx and ctx.meta.get(PROGRAM)
    if not program:
        return text

    def respell(found: re.Match[str]) -> str:
        group, rest = found[1], found[2] or ""
        is_top_level = group == "client" or SHORTCUTS.get(rest.strip()) == group
        return f"{program}{rest}" if is_top_level else f"{program} {group}{rest}"

    return re.sub(_COMMAND, respell, text)


def hints_as_typed(message: str) -> str:
    """Respell only the commands in backquotes, because the rest of an error message may quote the user's text."""
    return re.sub(r"`zkv-[a-z]+ [^`]*`", lambda found: as_typed(found[0]), message)


def examples_as_typed(text: str) -> str:
    """Respell the commands in a help text, and keep the comments to the right of its examples aligned."""
    lines = text.split("\n")
    rows = {n: found for n, line in enumerate(lines) if (found := re.fullmatch(r"(.*zkv-.*?\S)( {2,})(\S.*)", line))}
    shift = max([0, *(len(as_typed(row[1])) + 2 - row.start(3) for row in rows.values())])
    for n, row in rows.items():
        lines[n] = as_typed(row[1]).ljust(row.start(3) + shift) + row[3]
    return as_typed("\n".join(lines))
