"""`zkv admin load`: its options and its help. `load_steps` does the work, and is imported only when it runs."""

from __future__ import annotations

from typing import Any, Final

import click

from zkv._release import FOR_TRANSFERS, import_now
from zkv.cli.common.admin_context import slow_admin_options
from zkv.cli.common.client_context import tuple_option
from zkv.cli.common.dump_context import namespace_option
from zkv.cli.common.options import CONTEXT, Command, UserPath, yes_option


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
FILE is a dump, or an increment in its directory of backups. An increment stands for all keys at its restore point,
which are first written to a temporary file.

The whole file is verified first, and nothing is loaded from a damaged or truncated one. Input from a pipe is
spooled to a temporary file for this. Keys and values are also checked against the cluster's size limits, quotas and
memory limit before the first write. Each key is replaced whole or stays as it was, even if the load fails. A node
therefore needs room for both the old and the new version of a collection.

Keys in the dump overwrite existing keys; other keys are kept. A queue or stream is one key, so loading it deletes its
newer jobs or entries. The consumer groups of a stream return to their state in the dump, and deliver again the entries
that they have handled since. The command counts the keys that it creates and overwrites, and names such queues and
streams. Before it overwrites a key, it asks for confirmation, or needs --yes if it cannot ask. The load is recorded
in the cluster's event log.

Expiry times are preserved, so keys that have expired since the dump are skipped.

Locks and ephemeral keys belong to running programs, so they are not loaded and not overwritten. Fencing tokens are
higher after the load than they were in the dumped cluster.

Loading is idempotent and can be repeated after an error or an interruption. A load that stops early reports how
many keys were loaded, were not loaded, or have an unknown outcome.

The exit status is 5 if loaded keys have been evicted, or if a key named with --key or --queue is skipped because it
has expired, is a lock or is ephemeral. Keys that --if-absent skips do not change the exit status. A load that
has found nothing to overwrite asks no question. Without --yes, it then spares a key that a program creates meanwhile,
and exits with status 5. With --json, "incomplete" is the reason for that status, and "evicted" and "missing" are null
if they are unknown.

With --json, "created" and "overwritten" count the keys. "queues_and_streams" lists up to 20 that the load sets back,
and "kept_collections" the 20 largest collections that --if-absent has skipped. "queues_and_streams_total" and
"kept_collections_total" give their whole numbers, and "items_not_loaded" counts the items of the skipped collections.

Examples:

  zkv admin load backup.zkv                          load all keys
  zkv admin load backup.zkv --key order:7            load one key, and leave all others alone
  zkv admin load backup.zkv --dry-run                verify the file, and show what a load would change
  zkv admin load backup.zkv --if-absent              load only keys that do not exist
  zkv admin load backup.zkv --prefix user:           load only keys that start with user:
  zkv admin load backup.zkv --tuple --prefix cart:7  load only the tuple keys of the partition cart:7
  zkv admin load backup.zkv --namespace shop         load only one namespace
  zkv admin load backup.zkv --namespace shop --into shop-copy     load it under another name
  zstd -dc backup.zkv.zst | zkv admin load -
""",
)
@click.argument("file", type=UserPath(allow_dash=True))
@click.option("--if-absent", is_flag=True, help="Do not overwrite existing keys.")
@click.option(
    "--prefix",
    default="",
    metavar="PREFIX",
    help="Load only the keys and partitions with this prefix, in --namespace or else outside namespaces.",
)
@click.option(
    "--key",
    "keys",
    multiple=True,
    metavar="KEY",
    help="Load only this key or collection, in --namespace or else outside namespaces. May be repeated.",
)
@click.option(
    "--queue", "queues", multiple=True, metavar="NAME", help="Load only this work queue. Otherwise like --key."
)
@click.option("--bytes", "of_bytes", is_flag=True, help="Use bytes keys instead of string keys.")
@tuple_option
@namespace_option("--namespace", "Load only this namespace of the dump; '' means the keys outside namespaces.")
@namespace_option("--into", "Write the keys into this namespace. Needs --namespace if the dump has several.")
@click.option("--with-locks", is_flag=True, help="Also load the locks and ephemeral keys that do not exist.")
@click.option("--dry-run", is_flag=True, help="Only verify the file, and compare it with the cluster if one runs.")
@yes_option
@slow_admin_options
def load(
    prefix: str,
    keys: tuple[str, ...],
    queues: tuple[str, ...],
    of_bytes: bool,
    of_tuples: bool,
    namespace: str | None,
    into: str | None,
    with_locks: bool,
    **options: Any,
) -> None:
    """Load the keys from FILE, or from standard input (-)."""
    from zkv.cli.commands.load_selection import parse_selection
    from zkv.cli.commands.load_steps import LoadOptions, run_load

    import_now(FOR_TRANSFERS)  # verifying a large file may take long
    selection = parse_selection(prefix, keys, queues, of_tuples=of_tuples, of_bytes=of_bytes)
    run_load(LoadOptions(**options), selection._replace(namespace=namespace, into=into, with_locks=with_locks))


COMMANDS: Final[tuple[click.Command, ...]] = (load,)
