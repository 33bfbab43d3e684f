"""The `zkv client` commands that read or write the value of one key. There is one command for each operation."""

from __future__ import annotations

from typing import Any, Final

import click

from zkv.cli.commands.client.entries import show_entries, verbose_option
from zkv.cli.common.client_context import (
    ClientContext,
    Number,
    ack_option,
    exit_missing,
    key_argument,
    operation,
    put_ttl_option,
    raw_option,
    read_option,
    read_value,
    ttl_option,
    type_option,
    version_option,
)
from zkv.cli.common.output import echo
from zkv.errors import WrongType
from zkv.text.key_lines import key_text
from zkv.text.render import as_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv import AckLevel, ReadMode
    from zkv.client import DeleteResult

_MISSING: Final = object()


@operation("""\
  zkv put key1 value1
  zkv put visits 5 --type int                    store a number, which incr can change
  zkv put user:42 '{"name": "Ada"}' --type json
  zkv put leader host1 --if-absent               exit status 5 if the key exists
  zkv put key1 new --if-version 567453553048682497
  zkv put session:7 ada --ttl 60                 expire the key after a minute
  zkv put session:7 bob --keep-ttl               replace the value, but not the expiry
  zkv put --tuple "('events:ada', 17)" login
  zkv put photo - < photo.png                    store standard input, byte for byte
  make report | zkv put report -
  zkv put key1 -- --value                        store a value that starts with a dash
  zkv --put key1 --val value1                    another spelling of this command
""")
@key_argument
@click.argument("value")
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@click.option("--if-present", is_flag=True, help="Write only if the key exists.")
@version_option("--if-version", help="Write only if the key has this version; 0 means that it must not exist.")
@put_ttl_option
@click.option("--keep-ttl", is_flag=True, help="Keep the expiry time of an existing key.")
@type_option()
@ack_option
def put(
    ctx: click.Context,
    /,
    key: str,
    value: str,
    if_absent: bool,
    if_present: bool,
    if_version: int | None,
    ttl_s: float | None,
    keep_ttl: bool,
    kind: str,
    ack: AckLevel | None,
    **options: Any,
) -> None:
    """Store VALUE under KEY.

    If VALUE is -, it is read from standard input. The command prints OK and the server.
    """
    conditions = [if_absent, if_present, if_version is not None]
    if conditions.count(True) > 1:
        raise click.UsageError("only one of --if-absent, --if-present and --if-version can be used")
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.put(
            name,
            read_value(value, kind),
            if_absent=if_absent,
            if_present=if_present,
            if_version=if_version,
            ttl_s=ttl_s,
            keep_ttl=keep_ttl,
            ack=ack,
        )
    if result is None:
        if if_absent:
            context.exit_condition_failed(name, "if_absent", "the key already exists")
        if if_present:
            context.exit_condition_failed(name, "if_present", "no such key")
        context.exit_condition_failed(name, "if_version", _version_mismatch(if_version))
    context.show_written(name, result)


@operation("""\
  zkv get key1 --verbose                         key1, value1, server1, str, version 567453553048682497
  zkv cas key1 new --version 567453553048682497
  zkv cas key1 first --version 0                 if the key does not exist
  zkv cas key1 - --version "$v" < file           the value is standard input
  v=$(zkv get key1 --json | jq -r .version_str)

Versions exceed 2^53, so jq and JavaScript round the number `version`. Use the string `version_str`.
""")
@key_argument
@click.argument("value")
@version_option("--version", required=True, help="The version that the key must have.")
@put_ttl_option
@type_option()
@ack_option
def cas(
    ctx: click.Context,
    /,
    key: str,
    value: str,
    if_version: int,
    ttl_s: float | None,
    kind: str,
    ack: AckLevel | None,
    **options: Any,
) -> None:
    """Compare-and-swap: store VALUE if KEY has the given version."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.cas(name, read_value(value, kind), version=if_version, ttl_s=ttl_s, ack=ack)
    if result is None:
        context.exit_condition_failed(name, "if_version", _version_mismatch(if_version))
    context.show_written(name, result)


def _version_mismatch(version: int | None) -> str:
    return f"its version is not {version}" if version else "the key already exists"


@operation("""\
  zkv get key1                                   key1, value1, server1
  zkv get key1 --verbose                         key1, value1, server1, str, version 567453553048682497
  zkv get key1 --read any                        read from any in-sync replica
  zkv get photo --raw > photo.png                print only the value, byte for byte
  zkv --get key1                                 another spelling of this command
  if color=$(zkv get color --raw); then          exit status 1 if the key does not exist
""")
@key_argument
@verbose_option
@raw_option
@read_option
def get(ctx: click.Context, /, key: str, verbose: bool, read: ReadMode | None, **options: Any) -> None:
    """Print KEY, its value, and the server.

    For a collection, print its kind, its length and its first items.
    """
    context = ClientContext(ctx, options)
    if context.raw and verbose:
        raise click.UsageError("--raw and --verbose cannot be used together")
    show_entries(context, [context.key(key)], verbose, read)


@operation("""\
  zkv getset shift night                         shift, day
  zkv getset round 2 --type int
  old=$(zkv getset shift day --raw)              print only the previous value, if there was one
""")
@key_argument
@click.argument("value")
@put_ttl_option
@type_option()
@raw_option
@ack_option
def getset(
    ctx: click.Context, /, key: str, value: str, ttl_s: float | None, kind: str, ack: AckLevel | None, **options: Any
) -> None:
    """Store VALUE under KEY and print the previous value."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        previous = kv.getset(name, read_value(value, kind), _MISSING, ttl_s=ttl_s, ack=ack)
    if previous is not _MISSING:
        context.show(f"{key_text(name)}, {as_text(previous)}", key=name, ok=True, found=True, value=previous)
        return
    if context.json:
        context.show("", key=name, ok=True, found=False)
    echo(f"{key_text(name)}: no previous value", err=True)


@operation("""\
  zkv incr visits                                visits, 1
  zkv incr visits 10                             visits, 11
  zkv incr visits -1                             visits, 10
  zkv incr balance 0.5
  zkv incr logins:ada --ttl 60                   the counter expires a minute after its first increment
  zkv incr stock -1 --if-present                 exit status 5 if the key does not exist
  number=$(zkv incr visits --raw)                print only the new value
""")
@key_argument
@click.argument("by", type=Number(), default=1)
@ttl_option(help="If this creates the key, expire it after this time.  [default: never]")
@click.option("--if-present", is_flag=True, help="Increment only if the key exists.")
@raw_option
@ack_option
def incr(
    ctx: click.Context,
    /,
    key: str,
    by: int | float,
    ttl_s: float | None,
    if_present: bool,
    ack: AckLevel | None,
    **options: Any,
) -> None:
    """Add BY to the number under KEY and print the result.

    BY defaults to 1. A missing key is treated as 0. An existing key keeps its expiry time.
    """
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        try:
            total = kv.incr(name, by, ttl_s=ttl_s, if_present=if_present, ack=ack)
        except WrongType as error:
            error.args = (f"{error} (store numbers with put --type int or --type float)",)
            raise
    if total is None:
        context.exit_condition_failed(name, "if_present", "no such key")
    context.show(f"{key_text(name)}, {as_text(total)}", key=name, ok=True, value=total)


@operation("""\
  zkv append log "one "                          log, 4
  zkv append log two                             log, 7
  date | zkv append log -                        log, 39
""")
@key_argument
@click.argument("piece")
@type_option("str", "bytes")
@ack_option
def append(ctx: click.Context, /, key: str, piece: str, kind: str, ack: AckLevel | None, **options: Any) -> None:
    """Append PIECE to the value of KEY and print the new length.

    If PIECE is -, it is read from standard input. A missing key is created. The type of PIECE, str or bytes, must match
    that of the stored value.
    """
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        end = read_value(piece, kind)
        try:
            length = kv.append(name, end, ack=ack)
        except WrongType as error:
            error.args = (f"cannot append {type(end).__name__} to {name!r}: its value has a different type",)
            raise
    context.show(f"{key_text(name)}, {length}", key=name, ok=True, length=length)


@operation("""\
  zkv delete key1                                exit status 1 if the key does not exist
  zkv delete key1 --if-version 567453553048682497
""")
@key_argument
@version_option("--if-version", help="Delete only if the key has this version.")
@ack_option
def delete(ctx: click.Context, /, key: str, if_version: int | None, ack: AckLevel | None, **options: Any) -> None:
    """Delete KEY, and print OK and the server."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result: DeleteResult | None
        if if_version is None:
            result = kv.delete(name, ack=ack)
        else:
            result = kv.delete(name, if_version=if_version, ack=ack)
    if result is None:
        context.exit_condition_failed(name, "if_version", f"its version is not {if_version}")
    if not result.existed:
        context.show_missing(name)
        exit_missing()
    context.show(f"OK, {result.server}", key=name, ok=True, server=result.server, version=result.version)


@operation("""\
  zkv exists key1                                yes
  zkv exists key1 > /dev/null 2>&1 || zkv put key1 value1
""")
@key_argument
def exists(ctx: click.Context, /, key: str, **options: Any) -> None:
    """Print yes if KEY exists; otherwise exit with status 1."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        found = kv.exists(name)
    if not found:
        context.show_missing(name)
        exit_missing()
    context.show("yes", key=name, found=True)


@operation("""\
  zkv kind key1                                  key1, value
  zkv kind tags --raw                            value, hash, deque, set, sorted set, stream or queue
""")
@key_argument
@raw_option
def kind(ctx: click.Context, /, key: str, **options: Any) -> None:
    """Print whether KEY holds a value, or which kind of collection."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        found = kv.kind(name)
    if found is None:
        context.show_missing(name)
        exit_missing()
    context.show(f"{key_text(name)}, {found}", key=name, found=True, **{"value" if context.raw else "kind": found})


COMMANDS: Final[tuple[click.Command, ...]] = (put, get, delete, exists, kind, cas, getset, incr, append)
