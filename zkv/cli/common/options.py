"""Base classes, shared options and error handling for all commands.

Options for settings are generated from `zkv.core.settings`, which defines their name, type, help text, default and
environment variable. Every exception, even one caused by a bug in zkv, becomes one line on stderr and an exit status.
ZKV_DEBUG=1 shows the traceback instead.

All commands use the same exit statuses:

    0     success
    1     the key does not exist
    2     usage error
    3     the request cannot be served at present
    4     timed out
    5     a condition was not met
    6     the stored value does not allow the operation
    7     entries of a stream were removed before they were read
    70    a bug in zkv
    74    a node cannot use its disk
    75    a lock was not acquired
    76    a lock was lost
    77    the secret is missing or wrong, or does not allow the operation
    130   interrupted
    141   the output pipe was closed
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any, Final, TypeVar

import click
from click.core import ParameterSource

from zkv._startup import own_process
from zkv.cli.common.output import echo, lenient_output
from zkv.cli.common.repeated_options import refuse_repeated_options
from zkv.cli.common.service_links import hidden_service_links
from zkv.cli.common.times import TIME_HELP, Time
from zkv.core.locations import Location
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, SECRET_TEXT_ENV, Setting, check_managers, settings_of
from zkv.core.text import escape_controls
from zkv.core.units import exact_size, parse_size
from zkv.errors import (
    NOT_LISTENING,
    START_COMMAND,
    AccessDenied,
    EntriesLost,
    LockLost,
    ManagerUnreachable,
    SettingError,
    TimedOut,
    TooLarge,
    Unavailable,
    UsageError,
    WrongType,
    ZkvError,
    holds_secret,
    without_secrets,
)
from zkv.runtime.parent_process import EXIT_DISK, DiskFailed

__all__ = [
    "CONTEXT",
    "EXIT_CONDITION",
    "EXIT_INTERNAL",
    "EXIT_LOCK_LOST",
    "EXIT_MISSING",
    "EXIT_NOT_LOCKED",
    "EXIT_TIMED_OUT",
    "EXIT_UNAVAILABLE",
    "EXIT_USAGE",
    "EXIT_VALUE",
    "MANAGER_HELP",
    "SECRET_OPTION",
    "Command",
    "CommandGroup",
    "CommandFailure",
    "Size",
    "UserPath",
    "confirm_loss",
    "confirm_or_exit",
    "to_failure",
    "select_settings",
    "describe_key_count",
    "resolve_location",
    "resolve_manager",
    "setting_options",
    "yes_option",
]

EXIT_MISSING: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
EXIT_TIMED_OUT: Final = 4
EXIT_CONDITION: Final = 5
EXIT_VALUE: Final = 6
EXIT_ENTRIES_LOST: Final = 7
EXIT_INTERNAL: Final = 70
EXIT_NOT_LOCKED: Final = 75
EXIT_LOCK_LOST: Final = 76
EXIT_DENIED: Final = 77
EXIT_INTERRUPTED: Final = 130
EXIT_BROKEN_PIPE: Final = 141
"""The status that a shell reports for a process killed by SIGPIPE."""

CONTEXT: Final = {"help_option_names": ["-h", "--help"], "max_content_width": 100}

MANAGER_HELP: Final = (
    "The cluster's manager, as zkv://HOST[:PORT], tcp://HOST:PORT or HOST:PORT; separate several with commas.  "
    f"[default: that of the cluster in ZKV_RUN_DIR or ~/.zkv/default, else {DEFAULT_MANAGER}]"
)

_PATH_SETTINGS: Final = ("data_dir", "secret", "shard_map", "state", "state_dir")

F = TypeVar("F", bound=Callable[..., Any])


class CommandFailure(click.ClickException):
    """An error that is printed as one line on stderr and sets the exit status."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(" ".join(message.split()))  # the message may contain line breaks
        self.status = status

    @property
    def exit_code(self) -> int:  # type: ignore[override]  # click declares a class variable
        return self.status

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the error. The status must survive a failure to do so, as when the log is on a broken disk."""
        try:
            super().show(file)
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # the interpreter flushes the stream when it exits


@contextmanager
def _escaped_errors() -> Iterator[None]:
    """Escape control characters in the errors that click prints, which may quote arguments and stored text."""
    try:
        yield
    except click.ClickException as error:
        vars(error)["message"] = escape_controls(without_secrets(error.message))
        raise


@contextmanager
def _one_line_errors() -> Iterator[None]:
    try:
        with warnings.catch_warnings():
            warnings.showwarning = lambda message, *_: echo(f"Warning: {message}", err=True)
            yield
    except (click.ClickException, click.exceptions.Exit):
        raise
    except click.Abort:  # Ctrl-C at a prompt
        echo(err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    except KeyboardInterrupt:
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    except BrokenPipeError:  # click would exit with 1, which means that a key does not exist
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the interpreter flushes the output when it exits
        raise click.exceptions.Exit(EXIT_BROKEN_PIPE) from None
    except Exception as error:
        if os.environ.get("ZKV_DEBUG"):
            raise
        raise single_write_failure(error) from None


def single_write_failure(error: Exception) -> CommandFailure:
    """Convert the error of a command that makes at most one write, and state whether the write was applied."""
    cause = to_failure(error)
    if isinstance(error, ZkvError) and error.outcome_unknown:
        return CommandFailure(f"{cause.message}: the write may or may not have been applied", cause.status)
    if isinstance(error, WrongType | TooLarge):
        return CommandFailure(f"{cause.message}; nothing was changed", cause.status)
    return cause


def to_failure(error: Exception) -> CommandFailure:
    """Convert an error to a message and an exit status, without stating what was changed."""
    if isinstance(error, ManagerUnreachable):
        return CommandFailure(_describe_unreachable(error), EXIT_UNAVAILABLE)
    if isinstance(error, AccessDenied):
        return CommandFailure(str(error), EXIT_DENIED)
    if isinstance(error, WrongType | TooLarge):  # before UsageError, the base class of TooLarge
        return CommandFailure(str(error), EXIT_VALUE)
    if isinstance(error, UsageError):
        quotes_input = getattr(error, "quotes_input", False)
        return CommandFailure(str(error) if quotes_input else _use_flag_names(str(error)), EXIT_USAGE)
    if isinstance(error, Unavailable):
        return CommandFailure(f"{error}: check `zkv status`", EXIT_UNAVAILABLE)
    if isinstance(error, TimedOut):
        return CommandFailure(str(error), EXIT_TIMED_OUT)
    if isinstance(error, EntriesLost):
        return CommandFailure(str(error), EXIT_ENTRIES_LOST)
    if isinstance(error, LockLost):
        return CommandFailure(str(error), EXIT_LOCK_LOST)
    if isinstance(error, DiskFailed):
        return CommandFailure(str(error), EXIT_DISK)
    if isinstance(error, ZkvError):
        return CommandFailure(str(error), EXIT_UNAVAILABLE)
    if isinstance(error, OSError):
        return CommandFailure(str(error), EXIT_UNAVAILABLE)
    return CommandFailure(
        f"internal error: {type(error).__name__}: {error} (please report this bug; ZKV_DEBUG=1 shows the traceback)",
        EXIT_INTERNAL,
    )


def _describe_unreachable(error: ManagerUnreachable) -> str:
    """Return the error's message, using what the run directory says about an endpoint at which nothing listens."""
    from zkv.runtime.client.discovery import is_launched

    problem, advice, _ = str(error).partition(f"{NOT_LISTENING}: start ")
    if advice and is_launched(error.endpoint or ""):
        return f"{problem}{NOT_LISTENING}: restart the manager with `zkv launch restart manager`"
    if advice and error.endpoint == DEFAULT_MANAGER:
        return f"no manager answers at {DEFAULT_MANAGER}: if no nodes run, start a cluster with `{START_COMMAND}`"
    return str(error)


# Matches what may be the name of a setting in an error message: any word with underscores, and other words before "is"
# or "must", in a comparison or in backquotes. A word after a dash is already part of a flag, and one after "the" is
# an ordinary noun.
_SETTING_NAME: Final = re.compile(
    r"`[a-z_]+`|\b[a-z]+(?:_[a-z]+)+\b|(?<!-)(?<!the )\b(?!secret )[a-z]+(?= (?:is|must|[<>]=?) )|(?<=[<>]= )[a-z]+"
)


def _use_flag_names(message: str) -> str:
    """Replace a setting's name, such as `lease_ms`, with `--lease-ms`, or with ZKV_LEASE_MS if the value came from
    there.
    """
    ctx = click.get_current_context(silent=True)
    if ctx is None:
        return message
    names: dict[str, str] = {}
    for option in ctx.command.params:
        if isinstance(option, click.Option) and option.name:
            by_environment = ctx.get_parameter_source(option.name) is click.core.ParameterSource.ENVIRONMENT
            shown = str(option.envvar) if by_environment else max(option.opts, key=len)
            names |= {option.name: shown, f"{option.name}_s": shown}  # --timeout is called timeout_s in Python
    return _SETTING_NAME.sub(lambda found: names.get(found[0].strip("`"), found[0]), message)


def resolve_location(named: str | None) -> Location:
    """Return the location of the cluster that a command applies to. Use the secret in its URL unless --secret is given.

    Raises SettingError, ManagerUnreachable.
    """
    from zkv.runtime.client.discovery import check_named, find_location

    is_flag = bool(named) and named != os.environ.get("ZKV_MANAGER")
    location = find_location(named if is_flag else None)
    check_managers(location.managers)
    check_named(location.managers)
    ctx = click.get_current_context(silent=True)
    has_own_secret = is_flag and location.secret is not None
    if ctx is not None and has_own_secret and not _is_flag(ctx, "secret"):
        _export_secret(ctx, None, location.secret)
    return location


def named_secret(location: Location) -> str | None:
    """Return the secret file that --secret or else the cluster's URL names, if one does."""
    return os.environ[SECRET_ENV] if _is_flag(click.get_current_context(), "secret") else location.secret


def _is_flag(ctx: click.Context, name: str) -> bool:
    """Return whether the option is on the command line, before or after the name of the subcommand."""
    is_here = ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    return is_here or (ctx.parent is not None and _is_flag(ctx.parent, name))


def resolve_manager(named: str | None, *, changes_keys: bool = False) -> str:
    """Return the managers' endpoints for a command that applies to the whole cluster. Raises as `resolve_location`.

    A namespace in --manager is an error. A namespace in ZKV_MANAGER, which is often set for all programs on a machine,
    only causes a warning, unless the command `changes_keys` outside that namespace.
    """
    location = resolve_location(named)
    if location.namespace is not None:
        problem = f"this command applies to the whole cluster, not only to the namespace {location.namespace!r}"
        if changes_keys or (named and named != os.environ.get("ZKV_MANAGER")):
            raise CommandFailure(f"{problem}: pass --manager {location.managers}", EXIT_USAGE)
        echo(f"Warning: {problem} of ZKV_MANAGER", err=True)
    return location.managers


def _export_secret(ctx: click.Context, _: click.Parameter | None, path: str | None) -> None:
    """Export --secret to the environment while the command runs, so that its clients and child processes use it."""
    if path is not None:
        previous = os.environ.get(SECRET_ENV)
        os.environ[SECRET_ENV] = os.path.abspath(os.path.expanduser(path)) if path else ""
        ctx.call_on_close(
            lambda: os.environ.pop(SECRET_ENV) if previous is None else os.environ.update({SECRET_ENV: previous})
        )


SECRET_OPTION: Final[dict[str, Any]] = {
    "metavar": "FILE",
    "callback": _export_secret,
    "expose_value": False,
    "help": (
        f"The cluster's secret.  [env var: {SECRET_ENV}, or its text in {SECRET_TEXT_ENV}; "
        "default: that of the cluster in the run directory]"
    ),
}
"""The arguments of the `--secret` option, for commands that connect to a cluster."""


def _refuse_secret_as_path(args: list[str]) -> None:
    """Fail if --secret is followed by the content of a secret. A shell may have split that into further arguments."""
    for number, argument in enumerate(args):
        flag, _, value = argument.partition("=")
        words = " ".join([value, *args[number + 1 : number + 9]]).split() if flag == "--secret" else []
        if words[:1] == ["#"]:  # the line that names the user
            del words[:4]
        if holds_secret(" ".join(words[: 4 if words[:1] == ["zkv1"] else 1])):
            advice = f"put that into the variable {SECRET_TEXT_ENV}, which the list of processes does not show"
            raise CommandFailure(f"--secret takes the path of a file, not the secret itself: {advice}", EXIT_USAGE)


def _show_full_help(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        assert isinstance(ctx.command, Command)
        echo(ctx.command.get_full_help(ctx))
        ctx.exit()


_HELP_ALL: Final = click.Option(
    ["--help-all"],
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_full_help,
    help="Show this message and exit.",
)


class Command(click.Command):
    """A command that prints each error as one line and does not fail on characters that it cannot encode.

    A command with many options has a `brief`: one screen of text about the common ones. --help then prints that text,
    and --help-all prints the complete help.
    """

    def __init__(self, *args: Any, brief: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.brief = brief

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        params = super().get_params(ctx)
        return [*params, _HELP_ALL] if self.brief else params

    def get_help_option(self, ctx: click.Context) -> click.Option | None:
        option = super().get_help_option(ctx)
        if option and self.brief:
            option.help = "Show the common options and exit."
        return option

    def main(self, *args: Any, **kwargs: Any) -> Any:
        if not args and not kwargs:  # a program that embeds a command passes the arguments
            own_process()
        with lenient_output():
            return super().main(*args, **kwargs)

    def make_context(self, info_name: str | None, args: list[str], *more: Any, **kwargs: Any) -> click.Context:
        variables = [param.envvar for param in self.params if isinstance(param.envvar, str)]
        with _escaped_errors(), hidden_service_links(variables):
            _refuse_secret_as_path(args)
            return super().make_context(info_name, args, *more, **kwargs)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            refuse_repeated_options(ctx, args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _escaped_errors(), _one_line_errors():
            return super().invoke(ctx)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print the epilog line by line. click would reflow the examples into paragraphs."""
        if any(isinstance(param.type, Time) for param in self.params):
            formatter.write(f"\n{TIME_HELP}\n")
        if self.epilog:
            formatter.write("\n" + self.epilog.rstrip() + "\n")

    def get_help(self, ctx: click.Context) -> str:
        if not self.brief:
            return self.get_full_help(ctx)
        more = f"`{ctx.command_path} --help-all` shows all options, and more examples."
        return f"{self.get_usage(ctx)}\n\n{self.brief}\n{more}"

    def get_full_help(self, ctx: click.Context) -> str:
        """Return the help with all options and the epilog."""
        return super().get_help(ctx)


class CommandGroup(Command, click.Group):
    """A group of `Command`s, which --help lists in the order in which they were added."""

    command_class = Command

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


class UserPath(click.Path):
    """A path in which `~` is expanded. Shells do not do that after `--flag=`, in quotes or in environment files."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expanded(value), param, ctx)


def _expand_home(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    """Expand `~` in a setting that is a path, or `sqlite:` and a path."""
    if value is None:
        return None
    scheme = "sqlite:" if value.startswith("sqlite:") else ""
    return scheme + _expanded(value.removeprefix(scheme))


def _expanded(path: str) -> str:
    from zkv.runtime.files.places import expand_home

    try:
        return expand_home(path)
    except SettingError as error:
        raise click.BadParameter(str(error)) from None


class Size(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """A size such as 512MiB, 2GB or a plain number of bytes. The command receives the number of bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the value of a flag or an environment variable with `zkv.core.units.parse_size`."""
        if isinstance(value, int):
            return value
        try:
            return parse_size(value)
        except SettingError as error:
            self.fail(str(error), param, ctx)


def confirm_loss(action: str, *, yes: bool, json_: bool = False) -> None:
    """Ask before a command destroys data, unless `yes` is set. `action` is a phrase such as "replace backup.zkv".

    Exits if the user declines. Raises UsageError if nobody can be asked.
    """
    if yes:
        return
    if json_ or sys.stdin is None or not sys.stdin.isatty():
        raise UsageError(f"cannot ask for confirmation: pass --yes to {action}")
    if not click.confirm(escape_controls(f"{action[0].upper()}{action[1:]}?")):
        echo("Cancelled; nothing was changed.")
        raise click.exceptions.Exit(EXIT_INTERRUPTED)


def confirm_or_exit(question: str, *, yes: bool) -> None:
    """Ask for confirmation, and exit if the user declines. Do not ask if `yes` is set or stdin is not a terminal.

    This is only for a loss that the user has already chosen, as with `--durability none`. Others need `confirm_loss`.
    """
    if not yes and sys.stdin.isatty() and not click.confirm(escape_controls(question)):
        echo("Cancelled; nothing was changed.")
        raise click.exceptions.Exit(EXIT_INTERRUPTED)


def describe_key_count(manager: str, secret: str | None = None) -> str:
    """Return the number of keys in a cluster for a confirmation prompt, such as "12 keys"; "" if it is empty."""
    from zkv.client import Client
    from zkv.client.internal.scans import count_all
    from zkv.text.render import counted

    try:
        with Client(manager, subscribe=False, secret=secret) as kv:
            keys = count_all(kv)
    except ZkvError:
        return "an unknown number of keys"  # unreachable nodes may still hold keys
    return counted(keys, "key") if keys else ""


def yes_option(command: F) -> F:
    """Add the `--yes` option to a command that destroys data."""
    return click.option("--yes", is_flag=True, help="Do not ask for confirmation.")(command)


def setting_options(
    cls: type, *, skip: Collection[str] = (), changes: Mapping[str, Any] | None = None
) -> Callable[[F], F]:
    """Return a decorator that adds an option for each setting of the dataclass `cls`, except those in `skip`.

    `changes` overrides defaults. The command receives each value under the setting's name, and `select_settings`
    collects them.
    """
    made = [_option(setting, changes or {}) for setting in settings_of(cls) if setting.name not in skip]

    def decorate(command: F) -> F:
        for option in reversed(made):  # decorators apply from the inside out
            command = option(command)
        return command

    return decorate


def select_settings(cls: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a command's keyword arguments, `values`, that are settings of `cls`."""
    return {setting.name: values[setting.name] for setting in settings_of(cls) if setting.name in values}


def was_given(context: click.Context, name: str) -> bool:
    """Return whether a parameter was given explicitly, as a flag or in the environment."""
    return context.get_parameter_source(name) not in (ParameterSource.DEFAULT, ParameterSource.DEFAULT_MAP)


def _option(setting: Setting, changes: Mapping[str, Any]) -> Callable[[F], F]:
    default = changes.get(setting.name, setting.default)
    extra: dict[str, Any] = {}
    if setting.kind is bool:
        extra["is_flag"] = True
    elif setting.choices:
        extra["type"] = click.Choice(setting.choices)
    elif setting.unit in ("ms", "s"):
        extra["type"] = Time(unit=setting.unit)
    elif setting.unit == "bytes":
        extra["type"] = Size()
        if isinstance(default, int):
            default = exact_size(default)  # --help shows it with a unit
    else:
        extra["type"] = setting.kind
        extra["metavar"] = setting.unit.upper() or None
    if setting.name in _PATH_SETTINGS:
        extra["callback"] = _expand_home
    if default is ...:
        extra["required"] = True
    else:
        extra["default"] = default
        # A default that is empty or off is not shown.
        extra["show_default"] = default is not None and default != "" and default is not False
    return click.option(
        setting.flag, setting.name, help=setting.help, envvar=setting.env, show_envvar=setting.env is not None, **extra
    )
