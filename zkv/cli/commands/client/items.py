"""Runs one row of the tables in `collections` and `streams`: parses its arguments, and prints its result."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

import click

from zkv.cli.common.client_context import (
    ClientCommand,
    ClientContext,
    common_options,
    exit_missing,
    given_options,
    parse_value,
    read_value,
    truncated_repr,
    tuple_option,
)
from zkv.cli.common.options import CommandGroup
from zkv.cli.common.output import echo
from zkv.errors import ZkvError
from zkv.text.key_lines import key_text
from zkv.text.render import as_json, as_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.client.internal.pops import Pop

_SUBJECTS: Final = ("field", "member", "index")
"""The arguments that name an item. The output repeats them."""
_STATUSES: Final = """\
Exit status: 1 the item does not exist; 5 the condition was not met; 6 KEY holds something else. A missing KEY
counts as empty. A pop that cannot print its item, or is interrupted, puts the item back.
"""


def parameter(decorator: Callable[[Any], Any]) -> click.Parameter:
    """Return the parameter that a decorator adds. Commands share these, because each process has to create them."""
    command: click.Command = decorator(click.Command(None))
    return command.params[0]


def flag(name: str, text: str) -> click.Parameter:
    """Return an option without a value."""
    return click.Option([f"--{name.replace('_', '-')}"], is_flag=True, help=text)


def several(name: str) -> click.Parameter:
    """Return an argument that is given at least once."""
    return click.Argument([f"{name}s"], nargs=-1, required=True, metavar=f"{name.upper()}...")


def count_option(name: str, text: str) -> click.Parameter:
    """Return an option that takes a number of items."""
    return click.Option([name], type=click.IntRange(min=0), metavar="N", help=text)


_KEY: Final = click.Argument(["key"]), parameter(tuple_option)
_COMMON: Final = common_options()


class Row(NamedTuple):
    """A command on the items of one kind of collection."""

    name: str
    summary: str
    run: Callable[[Any, ItemCall], object]
    """Receives the collection and the call."""
    parameters: Sequence[click.Parameter] = ()
    """Those that follow KEY."""


class _Group(CommandGroup):
    """A command group that explains where the key belongs."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self.commands and not ctx.resilient_parsing:
            hint = ""
            if self.name == "set":
                hint = "to store a value, use `zkv put KEY VALUE [--ttl SECONDS]`; for a set, "
            usage = f"use one of {', '.join(self.commands)}, as in `zkv {self.name} list KEY`"
            ctx.fail(f"no such command {truncated_repr(args[0])}: {hint}{usage}")
        return super().resolve_command(ctx, args)


def command_group(name: str, summary: str, *rows: Row, epilog: str, statuses: str = _STATUSES) -> click.Command:
    """Return the commands for the collections that the client's method `name` opens. `epilog` has examples."""

    @click.pass_context
    def pass_options(ctx: click.Context, /, **options: Any) -> None:
        ctx.obj = given_options(ctx, options)

    epilog = f"Examples:\n\n{epilog}\n{statuses}"
    group = _Group(name.replace("_", "-"), help=summary, epilog=epilog, params=[*_COMMON], callback=pass_options)
    for row in rows:
        parameters = [*_KEY, *row.parameters, *_COMMON]
        group.add_command(
            ClientCommand(row.name, help=row.summary, params=parameters, callback=partial(_run, name, row))
        )
    return group


def _run(opener: str, row: Row, /, **options: Any) -> None:
    call = ItemCall(ClientContext(click.get_current_context(), options), options)
    waits = bool(options.get("wait_s")) or row.name == "follow"
    with call.context.client(subscribe=waits, key=call.key) as call.kv:
        settings = {name: options[name] for name in ("ttl_s", "maxlen", "max_age_s") if name in options}
        row.run(getattr(call.kv, opener)(call.key, **settings), call)


def _text(name: str, value: Any) -> str:
    """Return a part of a line. Fields and members are quoted like keys."""
    return key_text(value) if name in _SUBJECTS and isinstance(value, str | bytes) else as_text(value)


class ItemCall:
    """One invocation of a row. `call[name]` is an argument or option, converted to its --type."""

    kv: Client

    def __init__(self, context: ClientContext, options: dict[str, Any]) -> None:
        self.context = context
        self.key = context.key(options["key"])
        self._given = given = dict(options)
        if given.get("values", ()).count("-") > 1:
            raise click.UsageError("standard input is one value: give - only once")
        for name, convert, kind in (
            ("field", parse_value, given.get("field_type")),
            ("member", parse_value, given.get("kind")),
            ("value", read_value, given.get("kind")),
        ):
            if name in given:
                given[name] = convert(given[name], str(kind))
            if f"{name}s" in given:
                given[f"{name}s"] = [convert(text, str(kind)) for text in given[f"{name}s"]]
        self._subject = {name: given[name] for name in _SUBJECTS if name in given}

    def __getitem__(self, name: str) -> Any:
        return self._given[name]

    def done(self, **fields: Any) -> None:
        """Report a successful write."""
        self.context.show("OK", key=self.key, **self._subject, ok=True, **fields)

    def show(self, state: str, **results: Any) -> None:
        """Print the key, the item and `results`, or with --raw the first result. JSON has the field `state` as true."""
        if self.context.raw:
            self.context.show("", value=next(iter(results.values())))
            return
        fields = self._subject | results
        text = ", ".join([key_text(self.key), *map(_text, fields, fields.values())])
        self.context.show(text, key=self.key, **{state: True}, **fields)

    def found(self, **results: Any) -> None:
        """Print the result of a read, which is None if the item does not exist."""
        if any(result is None for result in results.values()):
            self.missing()
        self.show("found", **results)

    def number(self, **results: int) -> None:
        """Print a number of items alone."""
        self.context.show(str(*results.values()), key=self.key, **results)

    def confirm(self, exists: bool) -> None:
        """Print yes, or exit if the item does not exist."""
        if not exists:
            self.missing()
        self.context.show("yes", key=self.key, **self._subject, found=True)

    def lines(self, names: Sequence[str], items: Iterable[Sequence[Any]]) -> None:
        """Print a line for each item, whose parts have the given names."""
        for item in items:
            self.context.show(", ".join(map(_text, names, item)), key=self.key, **dict(zip(names, item, strict=True)))

    def removed(self, count: int, names: Sequence[Any]) -> None:
        """Report how many of the named items existed and were removed. Exit unless all did."""
        wanted = len(set(names))
        if count < wanted:
            self.missing(f"{wanted - count} of the {wanted} items did not exist" if wanted > 1 else "", removed=count)
        self.done(removed=count)

    def missing(self, why: str = "", **fields: Any) -> NoReturn:
        """Report that the item does not exist, and exit."""
        if self.context.json:
            self.context.show("", key=self.key, **self._subject, found=False, **fields)
        named = [f"no {name} {_text(name, value)}" for name, value in self._subject.items()]
        echo(f"{key_text(self.key)}: {why or ', '.join(named) or 'no such item'}", err=True)
        exit_missing()

    def unmet(self, condition: str, why: str) -> NoReturn:
        """Report that the condition of a write was not met, and exit."""
        self.context.exit_condition_failed(self.key, condition, why)

    @contextmanager
    def missing_on(self, error_type: type[Exception]) -> Iterator[None]:
        """Call `missing` if the block raises the built-in error by which a collection reports a missing item."""
        try:
            yield
        except error_type as error:
            if isinstance(error, ZkvError):
                raise
            self.missing()

    def pop(self, pop: Pop) -> None:
        """Remove an item, and print it.

        Invariant: if the call succeeds, the item is either printed completely or put back.
        """
        from zkv.cli.common.signals import deferring_signals, exit_on_signal, ignore_signals

        if sys.stdout is None:
            raise click.UsageError("standard output is closed: redirect it to /dev/null to discard the item")
        with exit_on_signal():
            try:
                pop.run(self._given.get("wait_s", 0), deferring_signals)
                if not pop.has_item:
                    self.missing("" if self._subject else "no items")
                self.show("found", **pop.item())
                ignore_signals()
            except BaseException:
                ignore_signals()
                if pop.has_item:
                    self._put_back(pop)
                raise

    def _put_back(self, pop: Pop) -> None:
        try:
            pop.put_back()
        except ZkvError as error:
            error.outcome_unknown = True
            echo(f"this item was removed, and putting it back has failed: {as_json(pop.item())}", err=True)
            raise
        echo(f"{key_text(self.key)}: the item was put back", err=True)
