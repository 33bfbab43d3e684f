"""Refuse an option that takes one value and is given several. click would silently use the last."""

from __future__ import annotations

from typing import Final

import click

_SETTINGS_THAT_SELECT_DATA: Final = ("backup_dir", "data_dir", "manager", "namespace", "run_dir", "state", "state_dir")
_SETTINGS_WITHOUT_VARIABLE: Final = ("gateway_hold", "gateway_port", "heartbeat_port", "map_port", "port_range")


def may_be_overridden(option: click.Option) -> bool:
    """Return whether the last of several values applies, as it does for a setting that selects no data.

    A program that starts zkv, such as the image's entry point, can therefore put its defaults before the user's flags.
    """
    is_setting = option.envvar is not None or option.name in _SETTINGS_WITHOUT_VARIABLE
    return is_setting and option.name not in _SETTINGS_THAT_SELECT_DATA


def refuse_repeated_options(ctx: click.Context, args: list[str]) -> None:
    """Raise click.UsageError if the arguments of a command give different values to an option that takes one."""
    parser = ctx.command.make_parser(ctx)
    single = [
        option
        for option in ctx.command.get_params(ctx)
        if isinstance(option, click.Option) and not (option.is_flag or option.multiple or may_be_overridden(option))
    ]
    for option in single:
        parser.add_option(option, option.opts, option.name, action="append", nargs=option.nargs)
    values, _, _ = parser.parse_args(list(args))
    for option in single:
        if len(set(values.get(str(option.name), ()))) > 1:
            raise repeated_option_error(max(option.opts, key=len))


def repeated_option_error(flag: str) -> click.UsageError:
    """Return the error for an option with several values. It omits them, because a URL may contain a secret."""
    return click.UsageError(f"{flag} takes one value, but was given several: keep one, or run a command for each")
