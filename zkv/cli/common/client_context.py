"""Code shared by the `zkv client` commands: options, argument parsing, the client, and output of results and errors.

With --json, each result is one object on stdout. So is each failure, with `"ok": false`, the error's name, and whether
a write may nevertheless have been applied. The line on stderr and the exit status do not depend on --json.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, Final, NoReturn, TypeVar

import click

from zkv._release import FOR_TOOLS, import_now
from zkv._startup import quick_imports
from zkv.cli.common.options import EXIT_CONDITION, EXIT_MISSING, MANAGER_HELP, SECRET_OPTION, Command, resolve_location
from zkv.cli.common.output import echo, echo_raw
from zkv.cli.common.repeated_options import repeated_option_error
from zkv.cli.common.times import Time
from zkv.core.locations import Location, checked_namespace
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.core.text import decode_text
from zkv.core.units import exact_size
from zkv.errors import EntriesLost, SettingError, TooLarge, UsageError, ZkvError
from zkv.text.key_lines import Key, key_text
from zkv.text.render import as_json, as_raw
from zkv.text.tuple_keys import key_to_json, looks_like_tuple, parse_tuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client import Client, PutResult

F = TypeVar("F", bound=Callable[..., Any])

REQUEST_LIMIT_S: Final = 60.0
"""Maximum timeout of a single request within a long-running operation."""
TYPES: Final = ("str", "bytes", "int", "float", "json")
NEGATIVE: Final = re.compile(r"-(\d+\.?\d*|\.\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)


class ClientCommand(Command):
    """A command that parses an argument such as -5 as a number rather than as an option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if any(map(NEGATIVE.fullmatch, args)):
            # click can only treat all unknown options as arguments, or none. So first check that the other options are
            # valid.
            self.make_parser(ctx).parse_args(["0" if NEGATIVE.fullmatch(word) else word for word in args])
            ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


def operation(examples: str) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator that defines a `zkv client` command with the common options and `examples` in its help."""

    def decorate(function: Callable[..., Any]) -> click.Command:
        command = click.command(cls=ClientCommand, epilog=f"Examples:\n\n{examples}")(click.pass_context(function))
        command.params += common_options()
        return command

    return decorate


def common_options() -> list[click.Parameter]:
    """Return the options that are accepted both before and after the name of the subcommand."""
    return [
        click.Option(["--manager"], metavar="ENDPOINT", envvar="ZKV_MANAGER", show_envvar=True, help=MANAGER_HELP),
        click.Option(
            ["--namespace"],
            metavar="NAME",
            help=(
                "Use only the keys, locks and queues of this namespace. Quote a name in braces, as in '{orders}'.  "
                "[default: NAME in zkv://HOST:PORT/NAME, else none]"
            ),
        ),
        click.Option(["--secret"], **SECRET_OPTION),
        click.Option(
            ["--timeout"],
            type=Time(min=0, min_open=True),
            envvar="ZKV_TIMEOUT",
            show_envvar=True,
            help="How long to keep retrying.  [default: 5]",
        ),
        click.Option(["--json", "json_"], is_flag=True, default=None, help="Print JSON, one object per line."),
    ]


ack_option = click.option(
    "--ack",
    type=click.Choice(["all", "primary"]),
    default=None,
    metavar="LEVEL",
    envvar="ZKV_ACK",
    show_envvar=True,
    help=(
        "Acknowledge the write once `all` in-sync replicas have it, or once the `primary` has it, in which case a "
        "crash of the primary can lose it.  [default: the cluster's setting]"
    ),
)
_READ_HELP = (
    "Which replica may serve the read: the `primary`; `any` in-sync replica, which also returns the latest value; "
    "or `stale`, any replica, which returns a committed but possibly outdated value."
)
_read_option = partial(click.option, "--read", default=None, envvar="ZKV_READ", show_envvar=True)
read_option = _read_option(type=click.Choice(["primary", "any", "stale"]), help=f"{_READ_HELP}  [default: primary]")
repeated_read_option = _read_option(
    type=click.Choice(["primary", "any", "stale", "cached"]),
    help=f"{_READ_HELP} With `cached`, each client keeps rarely written keys in its memory.  [default: primary]",
)
"""`--read` for a command that reads the same keys many times. No other command could use a cache."""


raw_option = click.option(
    "--raw",
    is_flag=True,
    help=(
        "Print only the value: text and bytes unchanged, lists and other types as JSON. On a terminal, control "
        "characters are escaped and a newline is added."
    ),
)


def tuple_option(command: F) -> F:
    """Add the `--tuple` option, which `ClientContext.key` reads."""
    text = """Use tuple keys, written as "('events', 5)" or '["events", 5]'. Other text is a tuple of one string."""
    return click.option("--tuple", "of_tuples", is_flag=True, help=text)(command)


def key_argument(command: F) -> F:
    """Add the argument KEY and the `--tuple` option."""
    return click.argument("key")(tuple_option(command))


def type_option(*types: str) -> Callable[[F], F]:
    """Return the `--type` option, which accepts `types`, or all of `TYPES` if none are given."""
    return click.option(
        "--type",
        "kind",
        type=click.Choice(types or TYPES),
        default="str",
        show_default=True,
        help="Type of the values." + ("" if types else " `json` also allows lists, objects, null and booleans."),
    )


def ttl_option(**extra: Any) -> Callable[[F], F]:
    """Return the `--ttl` option."""
    return click.option("--ttl", "ttl_s", type=Time(min=0.001), **extra)


put_ttl_option = ttl_option(help="Expire the key after this time.  [default: never]")


class Number(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """An int, or else a float."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | float:
        try:
            return value if isinstance(value, int | float) else int(value)
        except ValueError:
            pass
        try:
            return float(value)
        except ValueError:
            self.fail(f"{truncated_repr(value)} is not a number", param, ctx)


class _Version(click.IntRange):
    """A version: the field `version` or `version_str` of --json, with or without its quotes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        text: Any = str(value).strip().strip('"')
        if re.fullmatch(r"\d+(\.\d+)?e\+?\d+", text, re.IGNORECASE):
            self.fail(f"{text} has been rounded: use the field version_str of --json", param, ctx)
        return super().convert(text, param, ctx)


def with_string_numbers(fields: dict[str, Any]) -> dict[str, Any]:
    """Add `version_str` and `token_str`. jq and JavaScript round numbers above 2**53, which these usually are."""
    return fields | {f"{name}_str": str(fields[name]) for name in ("version", "token") if name in fields}


def version_option(name: str, **extra: Any) -> Callable[[F], F]:
    """Return an option that takes the version of a conditional write."""
    kind = _Version(0, 2**64 - 1)
    return click.option(name, "if_version", type=kind, metavar="N", **extra)


def decode_argument(text: str) -> str | bytes:
    """Return a command-line argument as a string, or as bytes if it is valid neither in the locale nor as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return _text_or_bytes(os.fsencode(text))
    return text


def decode_tuple(text: str, *, is_bound: bool = False) -> tuple[Any, ...]:
    """Return an argument as a tuple. Text without brackets is its only element. Raises click.UsageError."""
    if not looks_like_tuple(text):
        return (decode_argument(text),) if text else ()
    try:
        return parse_tuple(text, is_bound=is_bound)
    except UsageError as error:
        raise click.UsageError(str(error)) from None


def _with_json_keys(fields: dict[str, Any]) -> dict[str, Any]:
    return fields | {name: key_to_json(fields[name]) for name in ("key", "prefix") if name in fields}


def _text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def parse_value(text: str, kind: str) -> Any:
    """Convert text to a value of the `--type` `kind`. Raises click.UsageError."""
    try:
        if kind == "int":
            return int(text)
        if kind == "float":
            return float(text)
        if kind == "json":
            import json

            return json.loads(text.removeprefix("\ufeff"))
    except (ValueError, RecursionError) as error:
        why = f" ({error})" if kind == "json" else ""
        raise click.UsageError(f"{truncated_repr(text)} is not a valid {kind} value{why}") from None
    return os.fsencode(text) if kind == "bytes" else decode_argument(text)


def read_value(text: str, kind: str) -> Any:
    """Return the value of an argument. `-` means all of standard input, including a trailing newline."""
    if text != "-":
        return parse_value(text, kind)
    given = read_stdin("this is the largest value that a cluster can store; split it over several keys")
    if kind in ("bytes", "str"):
        return given if kind == "bytes" else _text_or_bytes(given)
    try:
        decoded = decode_text(given)
    except UnicodeDecodeError as error:
        raise click.UsageError(f"standard input is not valid text at byte {error.start}: save it as UTF-8") from None
    return parse_value(decoded, kind)


def read_stdin(advice: str) -> bytes:
    """Return all of standard input. Raises TooLarge, with `advice`, as soon as it exceeds the highest value limit."""
    if sys.stdin is None:
        raise click.UsageError("standard input is closed: provide the input through a pipe or a file")
    given = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1)
    if len(given) > MAX_VALUE_BYTES:
        raise TooLarge(f"standard input has more than {exact_size(MAX_VALUE_BYTES)}: {advice}")
    return given


def truncated_repr(text: str) -> str:
    """Return the repr of an argument, truncated for use in an error message."""
    return repr(text if len(text) <= 60 else text[:59] + "…")


def given_options(ctx: click.Context, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a command, completed with those that its group has put into `ctx.obj`."""
    outer: dict[str, Any] = ctx.obj or {}
    if len({outer.get("namespace"), options.get("namespace")} - {None}) > 1:
        raise repeated_option_error("--namespace")
    # In order of precedence: a flag after the subcommand's name, a flag before it, and the environment, which click
    # has applied at both levels.
    return {
        name: value
        if outer.get(name) is None or ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        else outer[name]
        for name, value in options.items()
    }


class ClientContext:
    """The common options of one `zkv client` invocation. Opens the client and prints results and errors."""

    def __init__(self, ctx: click.Context, options: dict[str, Any]) -> None:
        given = given_options(ctx, options)
        self.json = bool(given["json_"])
        self.raw = bool(given.get("raw"))
        if self.raw and self.json:
            raise click.UsageError("--raw and --json cannot be used together")
        self.of_tuples = bool(given.get("of_tuples"))
        if self.of_tuples and given.get("of_bytes"):
            raise click.UsageError("--tuple and --bytes cannot be used together: write a bytes element as b'…'")
        self._timeout_s: float | None = given["timeout"]
        self._namespace: str | None = given.get("namespace")
        self._manager_option: str | None = given["manager"]

    def key(self, text: str) -> Key:
        """Return an argument as a key or a prefix, which is a tuple if --tuple is given. Raises click.UsageError."""
        return decode_tuple(text) if self.of_tuples else decode_argument(text)

    @property
    def named_namespace(self) -> str | None:
        """The value of --namespace, for a command that needs no cluster. Raises SettingError."""
        return None if self._namespace is None else checked_namespace(self._namespace)

    @cached_property
    def location(self) -> Location:
        """The cluster and the namespace. Raises SettingError, ManagerUnreachable."""
        location = resolve_location(self._manager_option)
        if self._namespace is None:
            return location
        if location.namespace not in (None, checked_namespace(self._namespace)):
            raise SettingError(
                f"--namespace is {self._namespace!r}, but the cluster's URL names {location.namespace!r}: "
                "remove one of them"
            )
        return location._replace(namespace=self._namespace)

    @property
    def manager(self) -> str:
        """The managers' endpoints, followed by `/NAMESPACE` if there is one. Raises as `location`."""
        return "/".join(filter(None, (self.location.managers, self.location.namespace)))

    @property
    def timeout_s(self) -> float:
        """The value of --timeout, else that of the cluster's URL. Raises as `location`."""
        timeout_s = self._timeout_s or self.location.timeout_s
        if timeout_s is None:
            return 5.0
        return timeout_s

    def environment(self) -> dict[str, str]:
        """Return the environment variables that give a child process the same namespace; empty without a namespace."""
        if self.location.namespace is None:
            return {}
        from urllib.parse import urlencode

        options = {"secret": self.location.secret, "timeout_s": self.location.timeout_s}
        query = urlencode({name: value for name, value in options.items() if value is not None})
        return {"ZKV_MANAGER": f"{self.manager}?{query}".removesuffix("?")}

    @contextmanager
    def client(
        self, *, limit_s: float | None = None, subscribe: bool = False, each: Sequence[Any] = (), **about: Any
    ) -> Iterator[Client]:
        """Open the client. With --json, also print errors in the block as JSON, with the fields `about` (`key=…`).

        `limit_s` caps the timeout of a single call, for operations that may take longer in total. `subscribe`
        subscribes to the shard map, for long-running operations. `each` has the keys of an operation that prints one
        result per key; an error is then printed once for each of them.
        """
        try:
            with self.open(limit_s=limit_s, subscribe=subscribe) as kv:
                yield kv
        except ZkvError as error:
            for fields in [{"key": key} for key in each] or [about]:
                self.show_error(error, **fields)
            raise

    def open(self, *, limit_s: float | None = None, subscribe: bool = False) -> Client:
        """Return a new client, for a command that prints its own errors. The arguments are those of `client`."""
        with quick_imports():
            manager = self.manager
            # Imported late, because a usage error need not load ZeroMQ. Unlike `zkv.Client`, this omits the recipes.
            from zkv.client.internal.clients import set_codec
            from zkv.client.sync_client import Client
            from zkv.text.opaque_values import DISPLAY_ENCODING

            if limit_s is not None or subscribe:  # the command may run for long
                import_now(FOR_TOOLS)

        timeout_s = self.timeout_s if limit_s is None else min(self.timeout_s, limit_s)
        kv = Client(manager, timeout_s=timeout_s, subscribe=subscribe)
        set_codec(kv, DISPLAY_ENCODING)
        return kv

    def write_all(
        self, keys: Sequence[Any], verb: str, write: Callable[[Client], Sequence[Any]], show: Callable[[Any, Any], None]
    ) -> None:
        """Call `write`, which returns a result or an error for each key, and print these with `show`.

        If the command fails, report how many keys were written. `verb` is the word used in that report, such as
        "stored".
        """
        from zkv.cli.common.partial_work import describe_tally, report_on_failure
        from zkv.data.tally import WriteTally, main_error

        tally = WriteTally(len(keys))
        report = partial(describe_tally, tally, "key", verb)
        with (
            report_on_failure(report, json=self.json, about=[{"key": key_to_json(key)} for key in keys]),
            self.open() as kv,
        ):
            with tally.sending(len(keys)):
                results = write(kv)
            tally.end_each(results)
        with report_on_failure(report, json=False):
            totals = {name: value for name, value in report().fields.items() if name != "outcome_unknown"}
            self._show_each(keys, results, show, **totals)
            error = main_error(results)
            if error:
                raise error

    def show(self, text: str, **fields: Any) -> None:
        """Print a result: `text` by default, `fields` with --json, and only the value with --raw."""
        if self.raw:
            echo_raw(as_raw(fields["value"]))
        else:
            echo(as_json(with_string_numbers(_with_json_keys(fields))) if self.json else text)

    def show_written(self, key: Key, result: PutResult) -> None:
        """Print the result of a write to one key."""
        self.show(f"OK, {result.server}", key=key, ok=True, server=result.server, version=result.version)

    def show_error(self, error: ZkvError, **about: Any) -> None:
        """With --json, print an error as JSON. The caller re-raises the error, which produces the line on stderr."""
        if self.json:
            what = {"error": type(error).__name__, "message": str(error), "outcome_unknown": error.outcome_unknown}
            what |= {"resume_after": str(error.resume_after)} if isinstance(error, EntriesLost) else {}
            echo(as_json({**_with_json_keys(about), "ok": False, **what}))

    def show_all(self, keys: Sequence[Any], results: Sequence[Any], show: Callable[[Any, Any], None]) -> None:
        """Print the results of several keys in order, then raise the first error among them, if any."""
        errors = self._show_each(keys, results, show)
        if errors:
            raise errors[0]

    def _show_each(
        self, keys: Sequence[Any], results: Sequence[Any], show: Callable[[Any, Any], None], **totals: Any
    ) -> list[ZkvError]:
        """Print the results of several keys, and return the errors among them. JSON errors also include `totals`."""
        failed = []
        for key, result in zip(keys, results, strict=True):
            if isinstance(result, ZkvError):
                failed.append((key, result))
                self.show_error(result, key=key, **totals)
            else:
                show(key, result)
        if 0 < len(failed) < len(keys):
            echo(f"failed: {', '.join(key_text(key) for key, _ in failed)}", err=True)
        unknown = [key for key, error in failed if error.outcome_unknown]
        if 0 < len(unknown) < len(failed):
            echo(f"outcome unknown: {', '.join(map(key_text, unknown))}", err=True)
        return [error for _, error in failed]

    def show_missing(self, key: Key) -> None:
        """Report that a key does not exist."""
        if self.json:
            echo(as_json({"key": key_to_json(key), "found": False}))
        echo(f"{key_text(key)}: no such key", err=True)

    def exit_condition_failed(self, key: Key, condition: str, why: str) -> NoReturn:
        """Report that the condition of a write was not met, and exit."""
        if self.json:
            echo(as_json({"key": key_to_json(key), "ok": False, "condition": condition}))
        echo(f"{key_text(key)}: {why}; nothing was changed", err=True)
        raise click.exceptions.Exit(EXIT_CONDITION)


def exit_missing() -> NoReturn:
    """Exit with the status for a key that does not exist."""
    raise click.exceptions.Exit(EXIT_MISSING)
