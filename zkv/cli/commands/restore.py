"""`zkv admin restore`: its options and its help. `restore_steps` does the work, and is imported only when it runs."""

from __future__ import annotations

from typing import Any

import click

from zkv._release import FOR_TRANSFERS, import_now
from zkv.cli.common.admin_context import slow_admin_options
from zkv.cli.common.dump_context import namespace_option
from zkv.cli.common.options import CONTEXT, Command, UserPath, yes_option


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
The keys become what they were at the last restore point before TIME, and newer keys are deleted. TIME is a duration
such as 10m, a time of today such as 14:02, or a date such as '2027-01-09 14:02:30.250'. It is in this machine's time
zone, like the output of `zkv admin events` and `zkv admin points`, unless it ends with UTC or an offset such as +01:00.

The command shows the point and what it would create, change and delete, and asks for confirmation. It then saves the
present keys in an undo file, and prints the commands that undo and repeat the restore. To undo it, give that file in
place of DIR. Only the keys that differ are written, and TMPDIR needs room for about three dumps.

Stop the programs that write the selected keys first, because the restore is not atomic. It refuses to begin if it sees
them write or wait for jobs, and does not overwrite a value that a program has written after the undo file was made.
Locks and ephemeral keys stay as they are. A key that has expired since the point does not come back.

The exit status is 0 only if a final comparison has found no difference, and 5 if programs have written the keys. With
--json, "create", "change" and "delete" count the keys, "examples" lists some of each, and "undo" and "repeat" are the
commands. If programs have written keys, "differing" lists some of them.

Examples:

  zkv admin restore backups --to 14:02                   go back to the last point before 14:02
  zkv admin restore backups --to 10m --dry-run           show what going back ten minutes would change
  zkv admin restore backups --to 10m --namespace shop    leave the other namespaces alone
  zkv admin restore backups --to 1h --namespace shop --into old     restore beside the live data
  zkv admin restore backups --point 17                   restore a point that `zkv admin points` lists
""",
)
@click.argument("source", metavar="DIR", type=UserPath())
@click.option("--to", metavar="TIME", help="Restore the last point before this time, or before so long ago.")
@click.option("--point", type=click.IntRange(min=0), metavar="NUMBER", help="Restore the point with this number.")
@namespace_option("--namespace", "Restore only this namespace; '' means the keys outside namespaces.")
@namespace_option("--into", "Restore into this empty namespace. Needs --namespace if the point has several.")
@click.option("--undo-dir", type=UserPath(), metavar="DIR", help="Save the undo file here, and not with the backups.")
@click.option("--dry-run", is_flag=True, help="Only show the point and what would change.")
@yes_option
@slow_admin_options
def restore(**options: Any) -> None:
    """Return the keys to an earlier moment, from the backups in DIR."""
    from zkv.cli.commands.restore_source import RestoreOptions
    from zkv.cli.commands.restore_steps import run_restore

    import_now(FOR_TRANSFERS)
    run_restore(RestoreOptions(**options))
