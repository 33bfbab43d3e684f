"""`--put KEY --val VALUE` and `--get KEY`, which are other spellings of the commands `put` and `get`.

The arguments are rewritten before click parses them, so both spellings run the same command.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import click

from zkv.cli.commands.client.keys import get, put
from zkv.cli.common.client_context import truncated_repr

OPTIONS: Final = (
    click.Option(["--put"], metavar="KEY", expose_value=False, help="With --val, the same as `put KEY VALUE`."),
    click.Option(["--val"], metavar="VALUE", expose_value=False, help="The value that --put stores."),
    click.Option(["--get"], metavar="KEY", expose_value=False, help="The same as `get KEY`."),
)
"""The group has these options so that --help lists them. `as_command` removes them from the arguments."""
_FLAGS: Final = [option.opts[0] for option in OPTIONS]
_USAGE: Final = "use `--put KEY --val VALUE` or `--get KEY`"


@dataclass
class _LeadingOptions:
    """The options at the start of a command line."""

    values: dict[str, str] = field(default_factory=dict)
    """The values of --put, --val and --get."""
    others: list[str] = field(default_factory=list)
    """The other options and their values, as they were typed."""
    wants_help: bool = False
    rest: list[str] = field(default_factory=list)
    """The arguments from the first one that is not a known option."""


def as_command(ctx: click.Context, args: list[str]) -> list[str]:
    """Return the arguments in the form `put ...` or `get ...`. Raises click.UsageError.

    They are returned unchanged unless --put, --val or --get comes before the name of any command.
    """
    if ctx.resilient_parsing:  # the shell is completing an unfinished line
        return args
    found = _leading_options(ctx, args)
    values = found.values
    if not values:
        return args
    if found.wants_help:
        return ["get" if "--get" in values else "put", "--help"]
    if found.rest not in ([], ["--"]):
        unexpected = found.rest[1] if found.rest[0] == "--" else found.rest[0]
        ctx.fail(f"unexpected argument {truncated_repr(unexpected)}: {_USAGE}")
    if "--put" in values and "--get" in values:
        ctx.fail("--put and --get cannot be used together")
    if "--val" in values and "--put" not in values:
        ctx.fail(f"--val can only be used with --put: {_USAGE}")
    if "--get" in values:
        return ["get", *found.others, "--", values["--get"]]
    if "--val" not in values:
        ctx.fail("--put needs a value to store: add --val VALUE")
    return ["put", *found.others, "--", values["--put"], values["--val"]]


def _leading_options(ctx: click.Context, args: Sequence[str]) -> _LeadingOptions:
    """Read options as click does: an option that takes a value takes the next argument, whatever it looks like."""
    takes_value = {
        name: not option.is_flag
        for option in (*OPTIONS, *put.params, *get.params)
        if isinstance(option, click.Option)
        for name in option.opts
    } | dict.fromkeys(ctx.help_option_names, False)
    found = _LeadingOptions()
    words = iter(args)
    for word in words:
        name, equals, value = word.partition("=")
        if name not in takes_value:
            found.rest = [word, *words]
            break
        typed = [word]
        if takes_value[name] and not equals:
            following = next(words, None)
            if following is None:
                ctx.fail(f"option {name} needs a value")
            value = following
            typed.append(value)
        if name in found.values:
            ctx.fail(f"{name} can be given only once: the commands mput and mget take several keys")
        if name in _FLAGS:
            found.values[name] = value
        else:
            found.others += typed
            if word in ctx.help_option_names:
                found.wants_help = True
    return found
