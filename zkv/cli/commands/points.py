"""`zkv admin points`: list the restore points in a directory of backups."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from zkv.cli.common.options import CONTEXT, Command, UserPath
from zkv.cli.common.output import echo
from zkv.errors import UsageError
from zkv.runtime.system import wall_us
from zkv.text.render import as_json

EPILOG: Final = """\
Each backup is a restore point. Its time is that of the state which it holds, in the local time zone. A long list shows
the newest points, the first of each hour, and those that are manual or protected. With --json, all points are listed.

The command reads only the names of the files, and contacts no cluster. `zkv admin verify DIR` checks their contents.

Examples:

  zkv admin points /srv/backups
  zkv admin points /srv/backups --to 10m            the last points that are at least ten minutes old
  zkv admin points /srv/backups --json | jq -r '.points[-1].file'
"""


@click.command(cls=Command, context_settings=CONTEXT, epilog=EPILOG)
@click.argument("directory", metavar="DIR", type=UserPath(exists=True, file_okay=False, path_type=Path))
@click.option("--to", metavar="TIME", help="List only the points before this date, or this long ago.")
@click.option("--all", "shows_all", is_flag=True, help="Print every point of a long list.")
@click.option("--json", "json_", is_flag=True, help="Print the result as one JSON object.")
def points(directory: Path, to: str | None, shows_all: bool, json_: bool) -> None:
    """List the restore points in a directory of backups."""
    from zkv.data.backups.listing import describe_points, point_fields
    from zkv.data.backups.points import restore_points
    from zkv.data.restoring.moments import parse_moment

    try:
        found = sorted(restore_points(directory), key=lambda point: point.date_ms)
    except OSError as error:
        raise UsageError(f"{directory} cannot be read: {error.strerror}") from None
    if to is not None:
        end_ms = parse_moment(to, wall_us() // 1000)
        found = [point for point in found if point.date_ms <= end_ms]
    if json_:
        echo(as_json({"directory": str(directory), "points": list(map(point_fields, found))}))
    elif found:
        echo(describe_points(found, shows_all=shows_all))
    else:
        echo(f"{directory} has no restore points{'' if to is None else ' before that time'}.")
