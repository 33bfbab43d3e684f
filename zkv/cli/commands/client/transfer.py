"""`zkv export` and `zkv import`. Their steps and the formats in `zkv.data` are imported only when one runs."""

from __future__ import annotations

import re
import sys
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import click

from zkv._release import FOR_TRANSFERS, import_now
from zkv.cli.common.client_context import ClientContext, operation, ttl_option, tuple_option
from zkv.cli.common.options import EXIT_CONDITION, UserPath, yes_option
from zkv.cli.common.output import echo
from zkv.cli.common.progress_line import counter
from zkv.errors import UsageError
from zkv.text.render import as_json, counted

STDIO: Final = "-"


@operation("""\
  zkv export keys.jsonl                          write all keys of all namespaces
  zkv export --prefix user: | jq .value          write to standard output
  zkv export --namespace shop | zkv import - --namespace staging
  zkv export redis://localhost:6379/0 --namespace redis --dry-run

The export shows all keys at one moment, and needs up to twice their size in TMPDIR. A large collection takes
several lines. If FILE exists, the command asks for confirmation, or needs --yes if it cannot ask. FILE is
replaced only when the export is complete, and has mode 0600. With the secret of a user, only one namespace is
exported; by default, these are the keys without a namespace.

An export to Redis needs zkv[redis], and writes one namespace. Before the first write, it refuses the keys that
Redis cannot hold, and asks before it overwrites or deletes keys. Each key appears whole, and an export that stops
early can be repeated. A password can be given in the URL or in REDISCLI_AUTH. The exit status is 5 if Redis has
evicted keys, or if keys were kept that other programs created meanwhile.
""")
@click.argument("file", default=STDIO, type=UserPath(allow_dash=True))
@click.option(
    "--prefix", default="", metavar="PREFIX", help="Export only the keys and partitions that start with PREFIX."
)
@tuple_option
@click.option("--dry-run", is_flag=True, help="Redis: check everything and print the summary, but write nothing.")
@click.option("--if-absent", is_flag=True, help="Redis: do not overwrite existing keys.")
@click.option(
    "--other-keys",
    type=click.Choice(["delete", "keep"]),
    help="Redis: what to do with its keys that start with PREFIX and are not in the export.  [default: refuse]",
)
@click.option("--skip-unfit", is_flag=True, help="Redis: leave out the keys that it cannot hold.")
@yes_option
def export(ctx: click.Context, /, file: str, **options: Any) -> None:
    """Write keys, values and TTLs to a JSON Lines file, or to Redis.

    FILE is a file or a redis:// URL. Without it, write to standard output. `zkv import` reads the lines back without
    loss.
    """
    context = ClientContext(ctx, options)
    if re.match(r"\w+://", file):
        from zkv.cli.commands.client.export_steps import RedisExport

        if not RedisExport(context, file, options).run():
            ctx.exit(EXIT_CONDITION)
        return
    for name in ("dry_run", "if_absent", "other_keys", "skip_unfit"):
        if options[name]:
            raise click.UsageError(f"--{name.replace('_', '-')} applies only to a Redis URL: remove it")
    _export_lines(context, file, options["prefix"], yes=options["yes"])


def _export_lines(context: ClientContext, file: str, prefix: str, *, yes: bool) -> None:
    from zkv.cli.common.dump_context import confirm_replacement, manager_link, read_time_for_saving
    from zkv.cli.common.partial_work import Report, print_result, report_on_failure
    from zkv.data.atomic_file import AtomicFile
    from zkv.data.exporting import snapshot_records
    from zkv.data.importing.records import starts_key
    from zkv.data.json.lines import format_line

    keys = 0
    start = context.key(prefix)
    if file.lower().endswith((".csv", ".tsv", ".xlsx")):
        raise UsageError(
            f"an export is JSON Lines, which the name {file} does not suggest: use a name ending in .jsonl"
        )
    target = None if file == STDIO else AtomicFile(file)

    def report() -> Report:
        state = "complete" if target and target.committed else "unchanged"
        return Report(f"{file} is {state}" if target else "the export is incomplete", {"outcome_unknown": False})

    with ExitStack() as stack:
        stack.enter_context(report_on_failure(report, json=context.json and bool(target), about=[{"file": file}]))
        sink = stack.enter_context(target) if target else sys.stdout.buffer
        is_confirmed = bool(target) and confirm_replacement(file, yes=yes, json_=context.json)
        with manager_link(context.location.managers, context.timeout_s) as link:
            now = read_time_for_saving(link, context.timeout_s)
        with context.open() as kv, counter("{:,} keys exported", of_output=not target) as show:
            for record in snapshot_records(kv, start, now):
                sink.write(format_line(record))
                keys = keys + starts_key(record)
                show(keys)
        if target:
            if not is_confirmed:  # the file may have appeared meanwhile
                confirm_replacement(file, yes=yes, json_=context.json)
            target.commit()
        sys.stdout.flush()
    text = f"{counted(keys, 'key')} exported"
    if target:
        text += f" to {file}"
    summary = as_json({"file": file, "ok": True, "keys": keys}) if context.json else text
    (print_result if target else partial(echo, err=True))(summary)


def _delimiter(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    if value in ("tab", "\\t"):
        return "\t"
    if value is not None and (len(value) != 1 or value in '"\r\n'):
        raise click.BadParameter(f"{value!r} cannot separate cells: give one character, or `tab`")
    return value


@operation("""\
  zkv import keys.jsonl                          lines of `zkv export`, or such as {"key": "a", "value": 1}
  zkv import products.csv --header               the first column is the key, and the second is the value
  zkv import products.csv --header --dry-run     print what would be stored
  zkv import products.csv --key-column sku --as-dict --key-prefix product:
  zkv import redis://localhost:6379/0            copy a Redis database; needs zkv[redis]
  zkv import redis://localhost:6379/0 --follow   keep the copy up to date; Ctrl-C catches up and verifies

The whole source is checked before the first write, which needs temporary disk space in TMPDIR. Before it
overwrites keys, the command asks for confirmation, or needs --yes if it cannot ask. Entries that have expired are
skipped. An import that stops early reports how many keys it wrote, and can be repeated. From Redis, the command
copies strings, hashes, lists, sets, sorted sets, and streams with their consumer groups. A Redis password can be
given in the URL or in REDISCLI_AUTH.

The exit status is 5 if keys of Redis cannot be copied, even in a dry run, or if imported keys have been evicted.

With --follow, the command also deletes the keys that Redis does not have, and asks first if there are any at the
start. Stop the programs that write to Redis, and then press Ctrl-C or send SIGTERM. The command prints "caught up"
when programs may use the copy, and then verifies it. The exit status is 0 only if both sides agree, and 5 if they
differ or keep changing. A second Ctrl-C gives up.
""")
@click.argument("source", type=UserPath(allow_dash=True, readable=False))
@click.option("--dry-run", is_flag=True, help="Print the entries as JSON Lines and write nothing; needs no cluster.")
@click.option("--if-absent", is_flag=True, help="Do not overwrite existing keys.")
@click.option("--with-locks", is_flag=True, help="Also import the locks that do not exist.")
@click.option(
    "--duplicates",
    type=click.Choice(["refuse", "first", "last"]),
    default="refuse",
    show_default=True,
    help="What to do if a file has different values for one key.",
)
@click.option("--key-prefix", default="", metavar="TEXT", help="Put TEXT before each key or partition.")
@ttl_option(help="The TTL of entries that have none.")
@click.option(
    "--format",
    type=click.Choice(["jsonl", "csv", "json-map"]),
    help="The file's format. json-map is one JSON object of keys and values.  [default: by its name or content]",
)
@click.option("--encoding", metavar="NAME", help="The encoding of a file without a byte order mark.  [default: UTF-8]")
@click.option(
    "--delimiter", metavar="CHAR", callback=_delimiter, help="CSV: a character or `tab`.  [default: detected]"
)
@click.option(
    "--quoting",
    type=click.Choice(["csv", "none", "backslash", "mysql", "mysql-enclosed"]),
    help="CSV: cells may be in quotes, are plain text, or have the escapes of PostgreSQL, of MySQL, or of MySQL "
    "with ENCLOSED BY.  [default: the one that can have written the file]",
)
@click.option(
    "--header/--no-header",
    default=None,
    help="CSV: whether there is a header. Needed unless options select its names, or these are key and value.",
)
@click.option("--skip-lines", type=click.IntRange(min=0), default=0, metavar="N", help="Ignore the first N lines.")
@click.option("--key-column", metavar="COLUMN", help="The key's column (name, or number from 1) or JSON field.")
@click.option("--value-column", metavar="COLUMN", help="The value's column or JSON field.")
@click.option("--ttl-column", metavar="COLUMN", help="The column or JSON field with the TTL or the date of expiry.")
@click.option(
    "--ttl-format",
    type=click.Choice(["seconds", "milliseconds", "minutes", "hours", "days", "date", "ignore"]),
    help="What a number in that column means: a duration, or a date as a Unix time. ignore imports no expiries.  "
    "[default: by the column's name, or seconds]",
)
@click.option("--time-zone", metavar="ZONE", help="The zone of expiry dates that have none, such as UTC or Asia/Tokyo.")
@click.option("--as-dict", is_flag=True, help="Store each whole row or JSON object as a dict.")
@click.option("--tuple-keys", is_flag=True, help="""Parse each key as a tuple: ('events', 5) or ["events", 5].""")
@click.option("--match", metavar="PATTERN", help="Redis: copy only the keys that match, such as 'user:*'.")
@click.option("--binary", is_flag=True, help="Redis: store all keys and values as bytes, even if they are UTF-8.")
@click.option("--follow", is_flag=True, help="Redis: keep copying changes, deletions and expiries until Ctrl-C.")
@click.option("--keep-sets", is_flag=True, hidden=True, expose_value=False)  # implied
@yes_option
def import_(ctx: click.Context, /, **options: Any) -> None:
    """Store the keys of a JSON or CSV file, or of Redis.

    SOURCE is a file, - for standard input, or a redis:// URL. A file may be compressed with gzip, bzip2 or xz.
    """
    from zkv.cli.commands.client.import_steps import Import

    import_now(FOR_TRANSFERS)  # reading a large source may take long
    context = ClientContext(ctx, options)
    if options["follow"]:
        from zkv.cli.commands.client.follow_steps import Following

        is_complete = Following(context, options).run()
    else:
        is_complete = Import(context, options).run()
    if not is_complete:
        ctx.exit(EXIT_CONDITION)


import_.name = "import"

COMMANDS: Final[tuple[click.Command, ...]] = (export, import_)
