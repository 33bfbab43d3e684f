"""Generate docs/reference/commands.md from the definitions of the commands.

The page is made from the attributes of the commands and not from the output of `--help`, whose layout depends on the
terminal and on the version of click.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

import click

from docs.tools import markup
from zkv.cli.common.times import TIME_HELP, Time
from zkv.cli.main import main as zkv
from zkv.core.settings import format_number

HEAD: Final = f"""\
# Command reference

{markup.NOTICE}

This page has the help text and the options of every command, which `-h` or `--help` also prints. A command with many
options prints the common ones for `--help`, and all for `--help-all`. [The guide to the
commands](../guide/commands.md) introduces them. [Settings](settings.md) has the ranges of the settings, and the [exit
statuses](settings.md#exit-statuses) that all commands share.

[`zkv`](#zkv) leads to all commands. `python -m zkv` is the same program.
The programs `zkv-client`, `zkv-admin`, `zkv-launch`, `zkv-bench`, `zkv-web`, `zkv-gateway`, `zkv-node` and
`zkv-manager` are other names for `zkv client`, `zkv admin` and so on. In a checkout, `launch/launch.py` runs
`zkv launch`.

An option on the command line takes precedence over its environment variable.

{TIME_HELP} A plain number is in the unit that follows the option's name:
`SECONDS`, `MS` or `MINUTES`.
"""

COMMON_FLAGS: Final = ("--manager", "--namespace", "--secret", "--timeout", "--json")
"""The options of `zkv get` that are described once. A command whose option differs from these describes its own."""


class Row(NamedTuple):
    """The description of an option, in Markdown."""

    option: str
    meaning: str
    default: str
    variable: str


def to_markdown() -> str:
    """Return the text of the page."""
    common = {flag: row for flag, row in _options(_subcommands(zkv)["get"]).items() if flag in COMMON_FLAGS}
    parts = [HEAD, "## Common options", "Many commands take these options.", _table(list(common.values()))]
    names: dict[click.Command, str] = {}
    commands = all_commands()
    for name, command in commands:
        names.setdefault(command, name)
    for name, command in commands:
        level = max(2, len(name.split()))
        parts.append(f"{'#' * level} {name}")
        if names[command] == name:
            parts += _command(name, command, common, names)
        else:
            parts.append(f"This is another name for {_link(names[command])}.")
    return markup.page(parts)


def all_commands() -> list[tuple[str, click.Command]]:
    """Return the commands with their full names, in the order of the page."""
    return list(_walk("zkv", zkv))


def _subcommands(command: click.Command) -> dict[str, click.Command]:
    if not isinstance(command, click.Group):
        return {}
    ctx = click.Context(command)
    found = {name: command.get_command(ctx, name) for name in command.list_commands(ctx)}
    return {name: subcommand for name, subcommand in found.items() if subcommand and not subcommand.hidden}


def _walk(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all commands below it. Those of `zkv client` appear directly below `zkv`."""
    yield name, command
    if name != "zkv client":
        for word, subcommand in _subcommands(command).items():
            yield from _walk(f"{name} {word}", subcommand)


def _link(name: str) -> str:
    return f"[`{name}`]({markup.anchor(name)})"


def _help(command: click.Command) -> str:
    """Return the help text, without the marks by which click keeps lines apart."""
    return re.sub(r"(?m)^ *\x08\n", "", inspect.cleandoc(command.help or ""))


def _command(name: str, command: click.Command, common: dict[str, Row], names: dict[click.Command, str]) -> list[str]:
    options = _options(command)
    shared = [f"`{flag}`" for flag, row in options.items() if row == common.get(flag)]
    parts = [markup.fenced(_usage(name, command)), *markup.blocks(_help(command))]
    parts.append(_table([row for row in options.values() if row not in common.values()]))
    if shared:
        parts.append(f"[Common options](#common-options): {', '.join(shared)}.")
    summaries = [
        (_link(names[subcommand]), markup.inline(_help(subcommand).partition("\n\n")[0]))
        for subcommand in _subcommands(command).values()
    ]
    parts.append(markup.table(("Command", "Purpose"), summaries))
    return parts + markup.blocks(command.epilog or "")


def _usage(name: str, command: click.Command) -> str:
    words = [name, "[OPTIONS]"]
    for argument in command.params:
        if isinstance(argument, click.Argument):
            word = "|".join(_choices(argument)) or str(argument.name).upper()
            word = word if argument.required else f"[{word}]"
            words.append(argument.metavar or word + "..." * (argument.nargs != 1))
    if isinstance(command, click.Group):
        words.append("[COMMAND [ARGS]...]" if command.invoke_without_command else "COMMAND [ARGS]...")
    return " ".join(words)


def _table(rows: list[Row]) -> str:
    return markup.table(("Option", "Meaning", "Default", "Variable"), rows)


def _options(command: click.Command) -> dict[str, Row]:
    options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
    return {option.opts[0]: _row(option) for option in options}


def _row(option: click.Option) -> Row:
    """Describe an option. Its help may end with notes such as `[env var: NAME; default: TEXT]`."""
    text, _, notes = (option.help or "").partition("  [")
    noted = dict(re.findall(r"(default|env var): (.*?)(?:; (?=default: )|\](?:  \[|$))", notes))
    assert noted or not notes, f"the help of {option.opts[0]} ends with an unknown note: {notes}"
    sentences = [markup.inline(text), _values(option)]
    if option.multiple and "repeated" not in text:
        sentences.append("Can be repeated.")
    variable = noted.get("env var") or str(option.envvar or "")
    return Row(
        ", ".join(f"`{flag}{_value_name(option)}`" for flag in (*option.opts, *option.secondary_opts)),
        " ".join(filter(None, sentences)),
        markup.inline(noted["default"]) if "default" in noted else _default(option),
        re.sub(r"ZKV_\w+", r"`\g<0>`", variable),
    )


def _value_name(option: click.Option) -> str:
    if option.is_flag or option.count:
        return ""
    if isinstance(option.type, click.Choice):
        return f" {option.metavar or 'CHOICE'}"
    return f" {option.metavar or option.type.name.removesuffix(' range').upper()}"


def _choices(parameter: click.Parameter) -> list[str]:
    return list(map(str, parameter.type.choices)) if isinstance(parameter.type, click.Choice) else []


def _values(option: click.Option) -> str:
    """Return a sentence about the values that an option accepts, if they are restricted."""
    if choices := _choices(option):
        return f"One of {', '.join(f'`{choice}`' for choice in choices)}."
    if not isinstance(option.type, click.IntRange | click.FloatRange | Time):
        return ""
    bounds = (
        ("more than" if option.type.min_open else "at least", option.type.min),
        ("less than" if option.type.max_open else "at most", option.type.max),
    )
    text = " and ".join(f"{words} {format_number(bound)}" for words, bound in bounds if bound is not None)
    return text and f"Must be {text}."


def _default(option: click.Option) -> str:
    if option.required:
        return "required"
    if not option.show_default:
        return ""
    if option.secondary_opts:
        return f"`{(option.opts if option.default else option.secondary_opts)[0]}`"
    return format_number(option.default) if isinstance(option.default, int | float) else f"`{option.default}`"
