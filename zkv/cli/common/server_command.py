"""The class of commands that run a server, whose output is a log."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any, Final

import click

from zkv.cli.common.options import EXIT_INTERNAL, Command
from zkv.cli.common.output import rewritten_output
from zkv.core.text import one_line
from zkv.runtime.logs.options import DEFAULT_LOGS, FORMAT_ENV, FORMATS, LEVEL_ENV, LEVELS, LogOptions

_LOGGER: Final = "zkv.cli"
_OPTIONS: Final = "zkv.logs"
"""The key in `Context.meta` of the options that apply to the command's own output."""


class ServerCommand(Command):
    """A command with --log-level and --log-format, which also apply to what it prints and to its last error."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += [
            click.Option(
                [flag],
                type=click.Choice(choices, case_sensitive=False),
                default=default,
                show_default=True,
                envvar=variable,
                show_envvar=True,
                help=text,
            )
            for flag, choices, default, variable, text in (
                ("--log-level", LEVELS, DEFAULT_LOGS.level, LEVEL_ENV, "The least severe messages that are logged."),
                ("--log-format", FORMATS, DEFAULT_LOGS.format, FORMAT_ENV, "With json, each log line is an object."),
            )
        ]

    def begin_log(self, ctx: click.Context, options: LogOptions) -> None:
        """Apply the options before the command runs."""
        log_output(ctx, options)

    def make_context(self, info_name: str | None, args: list[str], *more: Any, **kwargs: Any) -> click.Context:
        with _logged_exit({_OPTIONS: LogOptions(format="json")} if _asks_for_json(args) else {}):
            return super().make_context(info_name, args, *more, **kwargs)

    def invoke(self, ctx: click.Context) -> Any:
        self.begin_log(ctx, LogOptions(ctx.params.pop("log_level"), ctx.params.pop("log_format")))
        with _logged_exit(ctx.meta):
            return super().invoke(ctx)


def log_output(ctx: click.Context, options: LogOptions) -> None:
    """Start the log on stderr, and treat what the command prints from now on as part of it."""
    from zkv.runtime.logs.process import start_logging

    start_logging(options)
    ctx.meta[_OPTIONS] = options
    ctx.with_resource(rewritten_output(partial(_as_log_line, options, bool(ctx.params.get("json_")))))


def keep_files_private() -> None:
    """Deny other accounts all access to the files and directories that the current command creates."""
    previous = os.umask(0o077)
    click.get_current_context().call_on_close(partial(os.umask, previous))


def option_values(ctx: click.Context) -> dict[str, Any]:
    """Return the values of a server's options, including the two that its function does not receive."""
    options = ctx.meta.get(_OPTIONS, DEFAULT_LOGS)
    return {"log_level": options.level, "log_format": options.format, **ctx.params}


def _as_log_line(options: LogOptions, has_json_result: bool, text: str, err: bool) -> str | None:
    from zkv.runtime.logs.lines import json_line
    from zkv.runtime.logs.reopening import reopen_if_rotated

    reopen_if_rotated()
    is_warning = text.startswith("Warning: ")
    if is_warning and options.level == "error":
        return None
    if has_json_result and not err:
        return text
    if options.is_json:
        return json_line(_LOGGER, "WARNING" if is_warning else "INFO", text.removeprefix("Warning: "))
    return one_line(text)


def _asks_for_json(args: list[str]) -> bool:
    """Return whether the format is JSON, even if click cannot parse the arguments."""
    words = [word for argument in args for word in argument.split("=", 1)]
    given = [value for flag, value in pairwise(words) if flag == "--log-format"]
    return (given[-1] if given else os.environ.get(FORMAT_ENV, "")).lower() == "json"


@contextmanager
def _logged_exit(meta: dict[str, Any]) -> Iterator[None]:
    """Print a command's error as a JSON line, if that is the format in `meta` when the error occurs."""
    try:
        yield
    except click.ClickException as error:
        from zkv.runtime.logs.reopening import reopen_if_rotated

        reopen_if_rotated()  # the launcher looks for the error in the current log
        if not meta.get(_OPTIONS, DEFAULT_LOGS).is_json:
            raise
        from zkv.runtime.logs.lines import json_line

        bug = error.__context__ if error.exit_code == EXIT_INTERNAL else None
        click.echo(json_line(_LOGGER, "ERROR", error.format_message(), bug), err=True)
        raise click.exceptions.Exit(error.exit_code) from None
