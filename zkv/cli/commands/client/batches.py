"""The `zkv client` commands that store, read or delete several named keys."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import click

from zkv.cli.commands.client.entries import show_entries, verbose_option
from zkv.cli.common.client_context import (
    ClientContext,
    ack_option,
    exit_missing,
    operation,
    parse_value,
    put_ttl_option,
    read_option,
    read_stdin,
    tuple_option,
    type_option,
)
from zkv.errors import ZkvError
from zkv.text.key_lines import Key, is_quoted, key_text, keys_in

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv import AckLevel, ReadMode
    from zkv.client import DeleteResult, PutResult

_PAIR: Final = re.compile(r"([^=]*)=(.*)", re.DOTALL)
_TUPLE_PAIR: Final = re.compile(r"""(\s*[(\[](?:[^='"]|'(?:[^\\']|\\.)*'|"(?:[^\\"]|\\.)*")*)=(.*)""", re.DOTALL)
"""A tuple ends at the first = that is not in quotes."""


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
    sources = [bool(options["keys"]), options["stdin"], options["stdin_json"]]
    if sources.count(True) != 1:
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
  zkv mput a=1 b=2 c=3                           strings
  zkv mput a=1 b=2 c=3 --type int                numbers
""")
@click.argument("pairs", nargs=-1, required=True, metavar="KEY=VALUE...")
@tuple_option
@put_ttl_option
@type_option()
@ack_option
def mput(
    ctx: click.Context, /, pairs: tuple[str, ...], ttl_s: float | None, kind: str, ack: AckLevel | None, **options: Any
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
  zkv mget a b c                                 one line per key: a, 1, server2
  zkv mget a b c --json | jq .value
  zkv keys user: | zkv mget --stdin
""")
@_key_arguments
@verbose_option
@read_option
def mget(ctx: click.Context, /, verbose: bool, read: ReadMode | None, **options: Any) -> None:
    """Print several keys, their values and servers."""
    context = ClientContext(ctx, options)
    show_entries(context, _collect_keys(context, options), verbose, read)


@operation("""\
  zkv mdelete a b c                              one line per key: a, OK, server2
  zkv keys tmp: | grep 2026 | zkv mdelete --stdin
  zkv keys tmp: --bytes | zkv mdelete --stdin --bytes
  zkv keys events:ada --tuple | zkv mdelete --stdin --tuple
  zkv scan job: --json | jq -c 'select(.value == "done")' | zkv mdelete --stdin-json

Do not pass keys through xargs: it splits them at spaces and removes quotes and backslashes.
""")
@_key_arguments
@ack_option
def mdelete(ctx: click.Context, /, ack: AckLevel | None, **options: Any) -> None:
    """Delete several keys, and print a line for each key."""
    quoted = next(filter(is_quoted, options["keys"]), None)
    if quoted:  # taken literally, it would name another key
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


COMMANDS: Final[tuple[click.Command, ...]] = (mput, mget, mdelete)
