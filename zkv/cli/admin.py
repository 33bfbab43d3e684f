"""`zkv admin`: inspect and administer a cluster. The subcommands are defined in `zkv.cli.commands`."""

from __future__ import annotations

import click

from zkv import __version__
from zkv.cli.commands import datadir, dump, load, nodes, shards, status
from zkv.cli.commands.backup import backup
from zkv.cli.commands.namespaces import namespace
from zkv.cli.commands.points import points
from zkv.cli.commands.reshard import reshard
from zkv.cli.commands.restore import restore
from zkv.cli.commands.secret import secret
from zkv.cli.commands.settings import set_settings
from zkv.cli.commands.top import top
from zkv.cli.commands.users import user
from zkv.cli.common.options import CONTEXT, CommandGroup

EPILOG = """\
Examples:

  zkv status                           show the cluster's health and its nodes
  zkv status --watch                   show them live, with progress bars and events
  zkv admin top                        show the hottest and largest keys, and the namespaces
  zkv admin map                        show which nodes hold which shards
  zkv admin events --follow            print joins, failures, takeovers and backfills as they happen
  zkv admin drain server3              move all data off a node and remove it
  zkv admin rebalance --dry-run        show what a rebalance would move
  zkv admin advise                     recommend whether to add or remove nodes
  zkv admin set --memory-limit 2GiB    change the memory limit of the running cluster
  zkv admin declare-dead server3       declare an unresponsive node permanently dead
  zkv admin dump backup.zkv            write all keys to a file that any cluster can load
  zkv admin backup --backup-dir DIR    write a verified backup; --backup-every 1m repeats that
  zkv admin points DIR                 list the restore points in a directory of backups
  zkv admin restore DIR --to 10m       return the keys to what they were ten minutes ago
  zkv admin secret new cluster.secret  create a secret for authentication and encryption
  zkv admin user list                  show the users and their namespaces
  zkv admin namespace list             show the size and the quota of each namespace
  zkv status --json                    print the full status as JSON
  zkv status --manager tcp://10.0.0.1:5550

Run `zkv admin COMMAND --help` for the options and examples of a command.

Exit status: 0 the manager replied, whatever the cluster's health; 2 usage error, or the manager refused the
request; 3 no manager replied; 77 the secret is missing, wrong, or a client secret; 130 interrupted.
"""


@click.group(cls=CommandGroup, epilog=EPILOG, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="zkv-admin")
def main() -> None:
    """Inspect and administer a zkv cluster."""


for _command in (
    *status.COMMANDS,
    top,
    *nodes.COMMANDS,
    *shards.COMMANDS,
    *dump.COMMANDS,
    *load.COMMANDS,
    backup,
    points,
    restore,
    reshard,
    secret,
    user,
    namespace,
    set_settings,
    *datadir.COMMANDS,
):
    main.add_command(_command)

if __name__ == "__main__":
    main()
