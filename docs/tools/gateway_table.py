"""Rewrite the table of commands in docs/reference/gateway.md from the gateway's own table.

`make reference` runs this script, and a test fails if the page is out of date.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import zkv.gateway.server  # noqa: F401 - fills the table
from zkv.gateway.table import COMMANDS

PAGE: Final = Path(__file__).parents[1] / "reference" / "gateway.md"
TABLE: Final = re.compile(r"(?<=<!-- from code: commands -->\n)(?:\|.*\n)*")


def updated(page: str) -> str:
    """Return the page with a current table. Raises ValueError if it has no place for one."""
    groups: dict[str, dict[str, list[str]]] = {}
    for command in COMMANDS.values():
        name, _, subcommand = command.name.upper().partition("|")
        group = command.function.__module__.split(".")[3]  # a group may be a package
        groups.setdefault(group, {}).setdefault(name, []).extend(filter(None, [subcommand]))
    rows = "".join(f"|{group.replace('_', ' ')}|{_listed(names)}|\n" for group, names in sorted(groups.items()))
    page, count = TABLE.subn(lambda _: f"|group|commands|\n|-|-|\n{rows}", page)
    if count != 1:
        raise ValueError(f"{PAGE.name} must have one line <!-- from code: commands -->")
    return page


def _listed(names: dict[str, list[str]]) -> str:
    return " ".join(f"{name} ({' '.join(sorted(more))})" if more else name for name, more in sorted(names.items()))


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
