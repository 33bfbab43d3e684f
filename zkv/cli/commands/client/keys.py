"""The `zkv-client` commands that operate on named keys. There is one command for each operation."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import click

from zkv.cli.common.client_context import (
    ClientContext,
    Number,
    ack_option,
    exit_missing,
    key_argument,
    operation,
    parse_value,
    raw_option,
    read_option,
    read_stdin,
    read_value,
    ttl_option,
    tuple_option,
    type_option,
    version_option,
)
from zkv.cli.common.output import echo
from zkv.core.protocol.collections import KIND_NAMES, Header, header_of
from zkv.errors import WrongType, ZkvError
from zkv.text.key_lines import Key, is_quoted, key_text, keys_in
from zkv.text.render import as_text, collection_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client import Client, DeleteResult, Entry, PutResult

_MISSING: Final = object()
_ITEM_CHARS: Final = 200
"""The text of an item of a collection is shortened to this length."""
_PAIR: Final = re.compile(r"([^=]*)=(.*)", re.DOTALL)
_TUPLE_PAIR: Final = re.compile(r"""(\s*[(\[](?:[^='"]|'(?:[^\\']|\\.)*'|"(?:[^\\"]|\\.)*")*)=(.*)""", re.DOTALL)
"""A tuple ends at the first = that is not in quotes."""

_verbose_option = click.option("-v", "--verbose", is_flag=True, help="Also print the value's type and version.")


_put_ttl_option = ttl_option(help="Expire the key after this time.  [default: never]")


# --- one key ------------------------------------------------------------------------------------------------------


@operation("""\
  zkv-client put key1 value1
  zkv-client put visits 5 --type int             store a number, which incr can change
  zkv-client put user:42 '{"name": "Ada"}' --type json
  zkv-client put leader host1 --if-absent        exit status 5 if the key exists
  zkv-client put key1 new --if-version 567453553048682497
  zkv-client put session:7 ada --ttl 60          expire the key after a minute
  zkv-client put session:7 bob --keep-ttl        replace the value, but not the expiry
  zkv-client put --tuple "('events:ada', 17)" login
  zkv-client put photo - < photo.png             store standard input, byte for byte
  make report | zkv-client put report -
  zkv-client put key1 -- --value                 store a value that starts with a dash
""")
@key_argument
@click.argument("value")
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@click.option("--if-present", is_flag=True, help="Write only if the key exists.")
@version_option("--if-version", help="Write only if the key has this version; 0 means that it must not exist.")
@_put_ttl_option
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
    ack: str | None,
    **options: Any,
) -> None:
    """Store VALUE under KEY.

    If VALUE is -, it is read from standard input. The command prints OK and the server.
    """
    if if_absent + if_present + (if_version is not None) > 1:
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
    _show_written(context, name, result)


@operation("""\
  zkv-client get key1 --verbose                  key1, value1, server1, str, version 567453553048682497
  zkv-client cas key1 new --version 567453553048682497
  zkv-client cas key1 first --version 0          if the key does not exist
  zkv-client cas key1 - --version "$v" < file    the value is standard input
  v=$(zkv-client get key1 --json | jq -r .version_str)

Versions exceed 2^53, so jq and JavaScript round the number `version`. Use the string `version_str`.
""")
@key_argument
@click.argument("value")
@version_option("--version", required=True, help="The version that the key must have.")
@_put_ttl_option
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
    ack: str | None,
    **options: Any,
) -> None:
    """Compare-and-swap: store VALUE if KEY has the given version."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.cas(name, read_value(value, kind), version=if_version, ttl_s=ttl_s, ack=ack)
    if result is None:
        context.exit_condition_failed(name, "if_version", _version_mismatch(if_version))
    _show_written(context, name, result)


def _show_written(context: ClientContext, key: Key, result: PutResult) -> None:
    context.show(f"OK, {result.server}", key=key, ok=True, server=result.server, version=result.version)


def _version_mismatch(version: int | None) -> str:
    return f"its version is not {version}" if version else "the key already exists"


@operation("""\
  zkv-client get key1                            key1, value1, server1
  zkv-client get key1 --verbose                  key1, value1, server1, str, version 567453553048682497
  zkv-client get key1 --read any                 read from any in-sync replica
  zkv-client get photo --raw > photo.png         print only the value, byte for byte
  if color=$(zkv-client get color --raw); then   exit status 1 if the key does not exist
""")
@key_argument
@_verbose_option
@raw_option
@read_option
def get(ctx: click.Context, /, key: str, verbose: bool, read: str | None, **options: Any) -> None:
    """Print KEY, its value, and the server.

    For a collection, print its kind, its length and its first items.
    """
    context = ClientContext(ctx, options)
    if context.raw and verbose:
        raise click.UsageError("--raw and --verbose cannot be used together")
    _get(context, [context.key(key)], verbose, read)


@operation("""\
  zkv-client getset shift night                  shift, day
  zkv-client getset round 2 --type int
  old=$(zkv-client getset shift day --raw)       print only the previous value, if there was one
""")
@key_argument
@click.argument("value")
@_put_ttl_option
@type_option()
@raw_option
@ack_option
def getset(
    ctx: click.Context, /, key: str, value: str, ttl_s: float | None, kind: str, ack: str | None, **options: Any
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
  zkv-client incr visits                         visits, 1
  zkv-client incr visits 10                      visits, 11
  zkv-client incr visits -1                      visits, 10
  zkv-client incr balance 0.5
  zkv-client incr logins:ada --ttl 60            the counter expires a minute after its first increment
  zkv-client incr stock -1 --if-present          exit status 5 if the key does not exist
  number=$(zkv-client incr visits --raw)         print only the new value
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
    ack: str | None,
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
  zkv-client append log "one "                   log, 4
  zkv-client append log two                      log, 7
  date | zkv-client append log -                 log, 39
""")
@key_argument
@click.argument("piece")
@type_option("str", "bytes")
@ack_option
def append(ctx: click.Context, /, key: str, piece: str, kind: str, ack: str | None, **options: Any) -> None:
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
  zkv-client delete key1                         exit status 1 if the key does not exist
  zkv-client delete key1 --if-version 567453553048682497
""")
@key_argument
@version_option("--if-version", help="Delete only if the key has this version.")
@ack_option
def delete(ctx: click.Context, /, key: str, if_version: int | None, ack: str | None, **options: Any) -> None:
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
  zkv-client exists key1                         yes
  zkv-client exists key1 > /dev/null 2>&1 || zkv-client put key1 value1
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
  zkv-client kind key1                           key1, value
  zkv-client kind tags --raw                     value, hash, deque, set, sorted set, stream or queue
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


# --- expiry -----------------------------------------------------------------------------------------------------------


@operation("""\
  zkv-client touch session:7 --ttl 60            expire the key one minute from now
""")
@key_argument
@ttl_option(required=True, help="Expire the key this long from now.")
@ack_option
def touch(ctx: click.Context, /, key: str, ttl_s: float, ack: str | None, **options: Any) -> None:
    """Set the time to live of KEY without changing its value."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.touch(name, ttl_s, ack=ack)
    if result is None:
        context.show_missing(name)
        exit_missing()
    _show_written(context, name, result)


@operation("""\
  zkv-client persist session:7                   keep the key until it is deleted
""")
@key_argument
@ack_option
def persist(ctx: click.Context, /, key: str, ack: str | None, **options: Any) -> None:
    """Remove the time to live of KEY without changing its value."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.persist(name, ack=ack)
    if result is None:
        context.show_missing(name)
        exit_missing()
    _show_written(context, name, result)


@operation("""\
  zkv-client ttl session:7                       session:7, 59.998 s
  zkv-client ttl key1                            key1, never expires
  zkv-client ttl session:7 --json | jq .ttl_s    seconds, or null
""")
@key_argument
def ttl(ctx: click.Context, /, key: str, **options: Any) -> None:
    """Print the remaining time to live of KEY."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        left_s = kv.ttl(name)
    if left_s is None:
        context.show_missing(name)
        exit_missing()
    expires = left_s != float("inf")
    what = f"{left_s:.3f} s" if expires else "never expires"
    context.show(f"{key_text(name)}, {what}", key=name, found=True, ttl_s=left_s if expires else None)


# --- several keys -------------------------------------------------------------------------------------------------


def _key_arguments(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the parameters that `_collect_keys` reads."""
    for parameter in (
        tuple_option,
        click.option("--bytes", "of_bytes", is_flag=True, help="Treat the keys as bytes, as listed by `keys --bytes`."),
        click.option("--stdin-json", is_flag=True, help="Read the output of `keys --json` or `scan --json`."),
        click.option("--stdin", is_flag=True, help="Read the keys from standard input, as `keys` prints them."),
        click.argument("keys", nargs=-1, metavar="KEY..."),
    ):
        command = parameter(command)
    return command


def _collect_keys(context: ClientContext, options: dict[str, Any]) -> list[Key]:
    """Return the keys that are given as arguments or on standard input."""
    if bool(options["keys"]) + options["stdin"] + options["stdin_json"] != 1:
        raise click.UsageError("pass exactly one of KEY..., --stdin and --stdin-json")
    keys = list(map(context.key, options["keys"]))
    if not keys:
        try:
            keys = keys_in(
                read_stdin("pass fewer keys at a time"), is_json=options["stdin_json"], of_tuples=context.of_tuples
            )
        except ZkvError as error:
            context.show_error(error)
            raise
    return [key.encode() if options["of_bytes"] and isinstance(key, str) else key for key in keys]


@operation("""\
  zkv-client mput a=1 b=2 c=3                    strings
  zkv-client mput a=1 b=2 c=3 --type int         numbers
""")
@click.argument("pairs", nargs=-1, required=True, metavar="KEY=VALUE...")
@tuple_option
@_put_ttl_option
@type_option()
@ack_option
def mput(
    ctx: click.Context, /, pairs: tuple[str, ...], ttl_s: float | None, kind: str, ack: str | None, **options: Any
) -> None:
    """Store several values, and print a line for each key."""
    context = ClientContext(ctx, options)
    values: dict[Key, Any] = {}
    for pair in pairs:
        found = (_TUPLE_PAIR.fullmatch(pair) if context.of_tuples else None) or _PAIR.fullmatch(pair)
        if found is None:
            raise click.UsageError(f"invalid pair {pair!r}: use KEY=VALUE")
        values[context.key(found[1])] = parse_value(found[2], kind)

    def show(key: Key, result: PutResult) -> None:
        context.show(
            f"{key_text(key)}, OK, {result.server}", key=key, ok=True, server=result.server, version=result.version
        )

    context.write_all(
        list(values), "stored", lambda kv: kv.mput(values, ttl_s=ttl_s, ack=ack, return_exceptions=True), show
    )


@operation("""\
  zkv-client mget a b c                          one line per key: a, 1, server2
  zkv-client mget a b c --json | jq .value
  zkv-client keys user: | zkv-client mget --stdin
""")
@_key_arguments
@_verbose_option
@read_option
def mget(ctx: click.Context, /, verbose: bool, read: str | None, **options: Any) -> None:
    """Print several keys, their values and servers."""
    context = ClientContext(ctx, options)
    _get(context, _collect_keys(context, options), verbose, read)


class _Collection(NamedTuple):
    """What `get` shows of a collection."""

    kind: str
    length: int
    items: list[Any]

    def __repr__(self) -> str:
        more = ["…"] * (len(self.items) < self.length)
        return f"<{collection_text(self.kind, self.length)}: {', '.join([*map(_item_text, self.items), *more])}>"


def _item_text(item: Any) -> str:
    text = as_text([item])[1:-1]  # with quotes, so that the items can be told apart
    return text if len(text) <= _ITEM_CHARS else text[:_ITEM_CHARS] + "…"


def _with_items(kv: Client, key: Key, result: Any, decode: Callable[[Any], Any]) -> Any:
    """If a result is an entry with a `Header`, return it with a `_Collection` instead, or the error of reading that."""
    from zkv.client.collections.previews import first_items

    if not isinstance(header := getattr(result, "value", None), Header):
        return result
    try:
        items = first_items(kv, key, header.kind, decode)
    except ZkvError as error:
        return error
    return result._replace(value=_Collection(KIND_NAMES[header.kind], header.length, items))


def _get(context: ClientContext, keys: list[Key], verbose: bool, read: str | None) -> None:
    results: list[Any]
    found_all = True
    with context.client(each=keys) as kv:
        decode = kv._codec.decode
        if not context.raw:  # a collection has no raw value
            kv._codec = kv._codec._replace(
                decode=lambda stored, *default: header_of(stored) or decode(stored, *default)
            )
        if read in (None, "primary"):
            # mget() does not return the server that replied, which is part of the output.
            with kv.pipeline(return_exceptions=True) as pipeline:
                for key in keys:
                    pipeline.entry(key)
            results = pipeline.results
        else:  # pipelines can only read from primaries
            results = [kv.entry(key, read=read) for key in keys]
        results = [_with_items(kv, key, result, decode) for key, result in zip(keys, results, strict=True)]

    def show(key: Key, entry: Entry | None) -> None:
        nonlocal found_all
        if entry is None:
            found_all = False
            context.show_missing(key)
            return
        kind, fields = type(entry.value).__name__, {"value": entry.value}
        if isinstance(entry.value, _Collection):
            kind = entry.value.kind
            fields = {"collection": kind, "length": entry.value.length, "items": entry.value.items}
        more = f", {kind}, version {entry.version}" if verbose else ""
        context.show(
            f"{key_text(key)}, {as_text(entry.value)}, {entry.server}{more}",
            key=key,
            found=True,
            **fields,
            server=entry.server,
            version=entry.version,
        )

    context.show_all(keys, results, show)
    if not found_all:
        exit_missing()


@operation("""\
  zkv-client mdelete a b c                       one line per key: a, OK, server2
  zkv-client keys tmp: | grep 2026 | zkv-client mdelete --stdin
  zkv-client keys tmp: --bytes | zkv-client mdelete --stdin --bytes
  zkv-client keys events:ada --tuple | zkv-client mdelete --stdin --tuple
  zkv-client scan job: --json | jq -c 'select(.value == "done")' | zkv-client mdelete --stdin-json

Do not pass keys through xargs: it splits them at spaces and removes quotes and backslashes.
""")
@_key_arguments
@ack_option
def mdelete(ctx: click.Context, /, ack: str | None, **options: Any) -> None:
    """Delete several keys, and print a line for each key."""
    if quoted := next(filter(is_quoted, options["keys"]), None):  # taken literally, it would name another key
        raise click.UsageError(f"{quoted} is a quoted key from a listing: pipe the listing into `mdelete --stdin`")
    context = ClientContext(ctx, options)
    names = _collect_keys(context, options)
    existed_all = True

    def show(key: Key, result: DeleteResult) -> None:
        nonlocal existed_all
        if not result.existed:
            existed_all = False
            context.show_missing(key)
            return
        context.show(
            f"{key_text(key)}, OK, {result.server}", key=key, ok=True, server=result.server, version=result.version
        )

    context.write_all(names, "deleted", lambda kv: kv.mdelete(names, ack=ack, return_exceptions=True), show)
    if not existed_all:
        exit_missing()


COMMANDS: Final[tuple[click.Command, ...]] = (
    put,
    get,
    delete,
    exists,
    kind,
    cas,
    getset,
    incr,
    append,
    touch,
    persist,
    ttl,
    mput,
    mget,
    mdelete,
)
