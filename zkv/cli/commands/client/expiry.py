"""The `zkv client` commands that set, remove and show the time to live of a key."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from zkv.cli.common.client_context import ClientContext, ack_option, exit_missing, key_argument, operation, ttl_option
from zkv.text.key_lines import key_text

if TYPE_CHECKING:
    from zkv import AckLevel


@operation("""\
  zkv touch session:7 --ttl 60                   expire the key one minute from now
""")
@key_argument
@ttl_option(required=True, help="Expire the key this long from now.")
@ack_option
def touch(ctx: click.Context, /, key: str, ttl_s: float, ack: AckLevel | None, **options: Any) -> None:
    """Set the time to live of KEY without changing its value."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.touch(name, ttl_s, ack=ack)
    if result is None:
        context.show_missing(name)
        exit_missing()
    context.show_written(name, result)


@operation("""\
  zkv persist session:7                          keep the key until it is deleted
""")
@key_argument
@ack_option
def persist(ctx: click.Context, /, key: str, ack: AckLevel | None, **options: Any) -> None:
    """Remove the time to live of KEY without changing its value."""
    context = ClientContext(ctx, options)
    name = context.key(key)
    with context.client(key=name) as kv:
        result = kv.persist(name, ack=ack)
    if result is None:
        context.show_missing(name)
        exit_missing()
    context.show_written(name, result)


@operation("""\
  zkv ttl session:7                              session:7, 59.998 s
  zkv ttl key1                                   key1, never expires
  zkv ttl session:7 --json | jq .ttl_s           seconds, or null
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


COMMANDS: Final[tuple[click.Command, ...]] = (touch, persist, ttl)
