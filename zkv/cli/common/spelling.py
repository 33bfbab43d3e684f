"""Spell the commands in help texts and hints in the form that the user typed.

Errors and hints name commands as the manual does: `zkv admin dump`. Help texts name the `zkv-*` programs, and so do the
messages of older managers; under `zkv`, `zkv-admin dump` is shown as `zkv admin dump`, and `zkv-client get` as
`zkv get`. Under `python -m zkv` the scripts may not be on the PATH, so all commands start with those words instead.
"""

from __future__ import annotations

import re
from typing import Final

import click

PROGRAM: Final = "zkv.program"
"""The key in `Context.meta` of the name by which `zkv` was called. The `zkv-*` programs do not set it."""
SHORTCUTS: Final = {"start": "launch", "stop": "launch", "status": "admin"}
"""The commands that `zkv` has at the top level besides those of `zkv-client`, and their programs."""

_COMMAND: Final = r"(?<![\w/.-])zkv-(admin|bench|client|gateway|launch|manager|node|web)(?![\w:@/'-]|\.\w)( [a-z-]+)?"
_HINT: Final = r"(?m)(?:(?<=`)|(?<=^  ))zkv(?= )|(?<![\w/.-])(?<!-m )zkv(?= (?:admin|launch|start|status|stop)\b)"
"""`zkv` as the first word of a command, and not as the name of the product."""


def as_typed(text: str) -> str:
    """Respell all commands in `text`, which must not contain stored keys or values."""
    return _respell_programs(re.sub(_HINT, lambda found: _typed_program() or found[0], text))


def _typed_program() -> str | None:
    ctx = click.get_current_context(silent=True)
    return ctx.meta.get(PROGRAM) if ctx else None


def _respell_programs(text: str) -> str:
    program = _typed_program()
    if not program:
        return text

    def respell(found: re.Match[str]) -> str:
        group = found[1]
        rest = found[2] or ""
        is_top_level = group == "client" or SHORTCUTS.get(rest.strip()) == group
        return f"{program}{rest}" if is_top_level else f"{program} {group}{rest}"

    return re.sub(_COMMAND, respell, text)


def hints_as_typed(message: str) -> str:
    """Respell only the commands in backquotes, because the rest of an error message may quote the user's text."""
    return re.sub(r"`zkv(-[a-z]+)? [^`]*`", lambda found: as_typed(found[0]), message)


def examples_as_typed(text: str) -> str:
    """Respell the commands in a help text, and keep the comments to the right of its examples aligned."""
    lines = text.split("\n")
    matches = [re.fullmatch(r"(.*zkv-.*?\S)( {2,})(\S.*)", line) for line in lines]
    rows = {n: found for n, found in enumerate(matches) if found}
    shift = max([0, *(len(_respell_programs(row[1])) + 2 - row.start(3) for row in rows.values())])
    for n, row in rows.items():
        lines[n] = _respell_programs(row[1]).ljust(row.start(3) + shift) + row[3]
    return _respell_programs("\n".join(lines))
