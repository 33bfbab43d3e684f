"""The `zkv client` commands that list, count and watch all keys with a prefix.

Keys are read and printed one page at a time, so memory use does not depend on their number.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from typing import Any, Final

import click

from zkv.cli.common.client_context import REQUEST_LIMIT_S, ClientContext, decode_tuple, operation, tuple_option
from zkv.cli.common.output import echo
from zkv.cli.common.progress_line import counter
from zkv.core.protocol import wire
from zkv.errors import TooLarge
from zkv.text.key_lines import Key, key_text
from zkv.text.render import as_json, as_text, collection_text, counted
from zkv.text.tuple_keys import key_to_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client import Client, Entry, Event

RANGE_PAGE_ENTRIES: Final = 1000
_NUMBER: Final = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?", re.ASCII)

prefix_argument = click.argument("prefix", default="")
bytes_option = click.option("--bytes", "of_bytes", is_flag=True, help="Use bytes keys instead of string keys.")


def parse_prefix(context: ClientContext, prefix: str, of_bytes: bool) -> Key:
    """Return the PREFIX argument as a string, or as the type that --bytes or --tuple selects."""
    start = context.key(prefix)
    return start.encode() if of_bytes and isinstance(start, str) else start


@operation("""\
  zkv keys                                       list all keys, one per line, in no particular order
  zkv keys user:                                 list the keys that start with user:
  zkv keys user: --count                         count them
  zkv keys --tuple                               list all tuple keys
  zkv keys --json                                print one object per key
  zkv keys tmp: | zkv mdelete --stdin

Each key takes one line. A key is quoted if it is empty, starts or ends with a space, has unprintable characters,
or looks quoted itself: a string as in bash, $'a\\nb', and bytes as in Python, b'\\xff'.
`mget --stdin` and `mdelete --stdin` read these lines back exactly.
""")
@prefix_argument
@click.option("--count", "only_count", is_flag=True, help="Print only the number of keys.")
@bytes_option
@tuple_option
def keys(ctx: click.Context, /, prefix: str, only_count: bool, of_bytes: bool, **options: Any) -> None:
    """List the keys that start with PREFIX.

    Keys are fetched in pages, and --timeout applies to each page. Keys that are added or deleted during the scan may be
    missed. Only string keys are listed, unless --bytes or --tuple is given.
    """
    context = ClientContext(ctx, options)
    start = parse_prefix(context, prefix, of_bytes)
    with context.client(prefix=start) as kv:
        if only_count:
            _show_count(context, kv, start)
        else:
            _print_keys(context, kv, start)


def _print_keys(context: ClientContext, kv: Client, start: Key) -> None:
    from zkv.client.internal.keys import checked_prefix
    from zkv.client.internal.scans import Scan, all_pages

    cursor = Scan(wire.SCAN_KEYS, checked_prefix(start))
    printed = 0
    with counter("{:,} keys", of_output=True) as show:
        for found in (page.user_keys for page in all_pages(kv, cursor) if page.keys):
            echo("\n".join(as_json({"key": key_to_json(key)}) if context.json else key_text(key) for key in found))
            printed = printed + len(found)
            show(printed)
    _note_other_keys(kv, start)


def _note_other_keys(kv: Client, start: Key) -> None:
    """After a listing of string keys, report on stderr how many keys of other types have the same prefix."""
    if not isinstance(start, str):
        return
    left_out = kv.count(start.encode())
    if left_out:
        echo(f"{counted(left_out, 'bytes key')} not shown: repeat the command with --bytes to list them", err=True)
    _note_tuple_keys(kv, start)


def _note_tuple_keys(kv: Client, start: Key) -> None:
    """After a command on string keys, report on stderr how many tuple keys --tuple would select."""
    with suppress(TooLarge):  # no partition is as long as the longest string key
        if isinstance(start, str):
            left_out = kv.count((start,) if start else ())
            if left_out:
                echo(f"{counted(left_out, 'tuple key')} not included: repeat the command with --tuple", err=True)


@operation("""\
  zkv scan                                       print all string keys and values, in no particular order
  zkv scan --bytes                               print the bytes keys; otherwise stderr has their number
  zkv scan user:                                 print the keys that start with user:
  zkv scan user: --json > users.jsonl            objects with key, value, version, version_str and server
  zkv scan events:ada --tuple                    print the tuple keys of the partition events:ada
  zkv scan user: --keys-only                     the same as `zkv keys`
""")
@prefix_argument
@click.option("--keys-only", is_flag=True, help="Do not fetch or print the values.")
@bytes_option
@tuple_option
def scan(ctx: click.Context, /, prefix: str, keys_only: bool, of_bytes: bool, **options: Any) -> None:
    """Print the keys that start with PREFIX, and their values.

    Keys are fetched in pages, and --timeout applies to each page. A key that exists throughout the scan is printed
    exactly once, even if nodes fail or shards move. A key that is added, changed or deleted during the scan may be
    shown in its old or its new state.
    """
    context = ClientContext(ctx, options)
    start = parse_prefix(context, prefix, of_bytes)
    with context.client(prefix=start) as kv:
        if keys_only:
            _print_keys(context, kv, start)
            return
        _print_entries(context, kv.scan(start))
        _note_other_keys(kv, start)


def _shown(value: Any) -> tuple[str, dict[str, Any]]:
    """Return the text and the JSON fields of a listed value or collection."""
    from zkv.client import CollectionInfo

    if isinstance(value, CollectionInfo):
        return f"<{collection_text(*value)}>", {"collection": value.kind, "length": value.length}
    return as_text(value), {"value": value}


def _print_entries(context: ClientContext, entries: Iterator[Entry]) -> None:
    with counter("{:,} keys", of_output=True) as show:
        for number, (key, value, version, server) in enumerate(entries, 1):
            text, fields = _shown(value)
            context.show(f"{key_text(key)}, {text}", key=key, **fields, version=version, server=server)
            show(number)


def _parse_bound(_: click.Context, __: click.Parameter, text: str | None) -> tuple[Any, ...] | None:
    if text is None:
        return None
    return decode_tuple(f"[{text}]" if _NUMBER.fullmatch(text) else text, is_bound=True) or None


@operation("""\
  zkv range events:ada                           print the partition events:ada in key order
  zkv range events:ada --reverse --limit 20
  zkv range events:ada --start 100 --stop 200
  zkv range "('orders', 2026)" --start "(12, 24)"

PREFIX is a partition or a tuple. A BOUND is the element that follows PREFIX, or a tuple of several. It is a number
if it looks like one, so write the string 17 as "('17',)".
""")
@click.argument("prefix")
@click.option("--start", metavar="BOUND", callback=_parse_bound, help="The lowest key, which is included.")
@click.option("--stop", metavar="BOUND", callback=_parse_bound, help="The end of the range, which is not included.")
@click.option("--reverse", is_flag=True, help="Print the highest key first.")
@click.option("--limit", type=click.IntRange(min=0), metavar="N", help="Print at most this many entries.")
@click.option("--tuple", is_flag=True, hidden=True, expose_value=False)  # implied, but the other commands need it
def range_(
    ctx: click.Context, /, prefix: str, start: Any, stop: Any, reverse: bool, limit: int | None, **options: Any
) -> None:
    """Print the tuple keys that start with PREFIX in order, with values.

    Entries are fetched in pages, and --timeout applies to each page.
    """
    context = ClientContext(ctx, options)
    leading = decode_tuple(prefix)
    with context.client(prefix=leading) as kv:
        _print_entries(context, _range_entries(kv, leading, start, stop, reverse, inf if limit is None else limit))


range_.name = "range"


def _range_entries(
    kv: Client, prefix: tuple[Any, ...], start: Any, stop: Any, reverse: bool, left: float
) -> Iterator[Entry]:
    """Yield up to `left` entries of a range, fetching one page at a time."""
    last: Any = None
    while left:
        asked = int(min(left + 1, RANGE_PAGE_ENTRIES))  # an ascending page begins with the last key of the previous one
        page = kv.range(prefix, start=start, stop=stop, reverse=reverse, limit=asked)
        for entry in page:
            if left and entry.key != last:
                last = entry.key
                left = left - 1
                yield entry
        if len(page) < asked or last == prefix:
            return
        start, stop = (start, last[len(prefix) :]) if reverse else (last[len(prefix) :], stop)


@operation("""\
  zkv count                                      count all string keys
  zkv count user:                                count the keys that start with user:
""")
@prefix_argument
@bytes_option
@tuple_option
def count(ctx: click.Context, /, prefix: str, of_bytes: bool, **options: Any) -> None:
    """Print the number of keys that start with PREFIX.

    The nodes count the keys without sending them. Only string keys are counted, unless --bytes or --tuple is given.
    """
    context = ClientContext(ctx, options)
    start = parse_prefix(context, prefix, of_bytes)
    with context.client(prefix=start) as kv:
        _show_count(context, kv, start)


def _show_count(context: ClientContext, kv: Client, prefix: Key) -> None:
    number = kv.count(prefix)
    context.show(str(number), prefix=prefix, count=number)
    _note_tuple_keys(kv, prefix)


@operation("""\
  zkv watch                                      put, key1, value1; delete, key1; expire, session:7; …
  zkv watch user: --json                         objects with event, key, value, version and version_str
  zkv watch job: --count 1 && make               continue after the first change
""")
@prefix_argument
@click.option("--count", "limit", type=click.IntRange(min=1), metavar="N", help="Exit after this many events.")
@bytes_option
@tuple_option
def watch(ctx: click.Context, /, prefix: str, limit: int | None, of_bytes: bool, **options: Any) -> None:
    """Print changes to the keys that start with PREFIX, until Ctrl-C.

    Each put, delete, expiry and eviction from now on is printed on one line. The events of a key arrive in order and
    exactly once, even if servers fail. A line on stderr reports when the watch is established; --timeout applies only
    until then.
    """
    context = ClientContext(ctx, options)
    start = parse_prefix(context, prefix, of_bytes)
    with context.client(limit_s=REQUEST_LIMIT_S, subscribe=True, prefix=start) as kv:
        try:
            with kv.watch(start) as events:
                what = f"keys that start with {key_text(start)}" if prefix else "all keys"
                echo(f"watching {what}; press Ctrl-C to stop", err=True)
                for number, event in enumerate(events, 1):
                    _show_event(context, event)
                    if number == limit:
                        break
        except KeyboardInterrupt:
            pass  # the normal way to stop this command


def _show_event(context: ClientContext, event: Event) -> None:
    shown, fields = _shown(event.value) if event.kind == "put" else ("", {})
    text = f"{event.kind}, {key_text(event.key)}"
    if fields:
        text += f", {shown}"
    context.show(text, event=event.kind, key=event.key, **fields, version=event.version)
