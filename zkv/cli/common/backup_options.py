"""The options for automatic backups, which `zkv start` and `zkv admin backup` share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from zkv.cli.common.times import Time
from zkv.core.backups import DEFAULT_KEEP


def backup_options(*, default_every: str) -> Callable[[Any], Any]:
    """Return a decorator that adds the options. `default_every` describes that default; an omitted option is None."""
    options = (
        click.option(
            "--backup-dir",
            metavar="DIR",
            envvar="ZKV_BACKUP_DIR",
            show_envvar=True,
            help="Write verified backups of all keys into this directory.",
        ),
        click.option(
            "--backup-every",
            type=Time(min=0, finite=True),
            envvar="ZKV_BACKUP_EVERY",
            show_envvar=True,
            help=f"Time between two backups, such as 5s, 1m, 1h or 1d.  [default: {default_every}]",
        ),
        click.option(
            "--backup-keep",
            type=click.IntRange(min=1),
            metavar="N",
            envvar="ZKV_BACKUP_KEEP",
            show_envvar=True,
            help=(
                "Number of restore points to keep.  [default: all of the last day and a few older ones, or "
                f"{DEFAULT_KEEP} at an interval of an hour or more]"
            ),
        ),
    )

    def decorate(command: Any) -> Any:
        for option in reversed(options):  # decorators apply from the inside out
            command = option(command)
        return command

    return decorate
