"""The options for automatic backups, which `zkv start` and `zkv admin backup` share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from zkv.cli.common.times import Time


def backup_options(*, default_every: str, default_keep: str) -> Callable[[Any], Any]:
    """Return a decorator that adds the options. The arguments describe the defaults; an omitted option is None."""
    options = (
        click.option(
            "--backup-dir",
            metavar="DIR",
            envvar="ZKV_BACKUP_DIR",
            show_envvar=True,
            help="Write verified dumps of all keys into this directory.",
        ),
        click.option(
            "--backup-every",
            type=Time(min=0, finite=True),
            envvar="ZKV_BACKUP_EVERY",
            show_envvar=True,
            help=f"Time between two backups, such as 90s, 15m, 1h or 1d.  [default: {default_every}]",
        ),
        click.option(
            "--backup-keep",
            type=click.IntRange(min=1),
            metavar="N",
            envvar="ZKV_BACKUP_KEEP",
            show_envvar=True,
            help=f"Number of backups to keep. Older ones are removed after a good backup.  [default: {default_keep}]",
        ),
    )

    def decorate(command: Any) -> Any:
        for option in reversed(options):  # decorators apply from the inside out
            command = option(command)
        return command

    return decorate
