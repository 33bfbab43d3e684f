"""Log the flags and `ZKV_` variables that a server was given but does not use.

None of them is an error, because several programs and releases often share one set of variables. Values are never
logged, since a misspelt variable may hold a secret. `zkv.core.manager.state.given_settings` explains the settings that
an existing cluster overrides.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from typing import Final

import click
from click.core import ParameterSource

from zkv.cli.common.options import was_given
from zkv.cli.common.server_command import option_values
from zkv.cli.common.service_links import is_service_link
from zkv.core.settings import SECRET_ENV, SECRET_TEXT_ENV, ClusterSettings, ManagerConfig, NodeConfig, settings_of

logger = logging.getLogger("zkv.settings")


def _variables(names: str) -> frozenset[str]:
    return frozenset(f"ZKV_{name}" for name in names.split())


GENERAL: Final = _variables("BOOT_ID CUTS_FD CUTS_FILE DEBUG HEALTH_FILE LOCK_TOKEN PARENT_PID RUN_DIR")
"""The variables that are not settings of a server."""
KNOWN: Final = GENERAL.union(
    (
        setting.env
        for cls in (ClusterSettings, ManagerConfig, NodeConfig)
        for setting in settings_of(cls)
        if setting.env
    ),
    _variables("AUTOSCALE AUTOSCALE_COOLDOWN AUTOSCALE_HOLD BIND DATA_DIR DURABILITY PORT WEIGHTS ZONES"),
    _variables("BACKUP_DIR BACKUP_EVERY BACKUP_KEEP LOG_FORMAT LOG_LEVEL PRINT_LOGS READ SECRET TIMEOUT"),
    _variables("NODE_IN_MEMORY"),
    _variables("GATEWAY_BIND GATEWAY_HOLD GATEWAY_NAMESPACE GATEWAY_ORDER GATEWAY_TLS_CERT GATEWAY_TLS_KEY"),
)
"""The variables of all programs. They are listed here because importing every command would slow down each start."""

_MISTAKEN_FOR: Final = {
    "ZKV_NODE_DATA_DIR": "ZKV_DATA_DIR",
    "ZKV_NODE_DURABILITY": "ZKV_DURABILITY",
    "ZKV_NODE_WEIGHT": "ZKV_WEIGHTS",
    "ZKV_NODE_ZONE": "ZKV_ZONES",
    "ZKV_MANAGER_BIND": "ZKV_PORT",
    "ZKV_NODE_BIND": "ZKV_BIND",
    "ZKV_GATEWAY_BIND": "ZKV_BIND",
    SECRET_ENV: SECRET_TEXT_ENV,
}
"""For a variable of a server, the one that has the same purpose for `zkv start` or for clients."""
_NEEDS: Final = {"durability": "data_dir", "keep": "amend"}
"""The options that have no effect without another one."""


def log_unused_settings(*more: str, others_level: int = logging.DEBUG) -> None:
    """Log what the current command ignores, and `more` warnings. Other programs' variables have `others_level`."""
    ctx = click.get_current_context()
    names = {name for name, value in os.environ.items() if value and _is_for_zkv(name)}
    own = {option.envvar for option in ctx.command.params if isinstance(option.envvar, str)}
    if any(option.name == "secret" and not option.envvar for option in ctx.command.params):
        own |= {SECRET_ENV, SECRET_TEXT_ENV}  # it finds the secret like a client
    for line in (*describe_unknown_variables(), *_describe_options(ctx, names), *more):
        logger.warning("%s", line)
    foreign = sorted((names & KNOWN) - own - GENERAL)
    if foreign:
        logger.log(
            others_level, "this process does not use these variables of other zkv programs: %s", ", ".join(foreign)
        )


def describe_unknown_variables() -> Iterator[str]:
    """Yield a sentence for each `ZKV_` variable that no program reads."""
    for name in sorted(filter(_is_for_zkv, os.environ.keys() - KNOWN)):
        from difflib import get_close_matches

        stem = name.upper().removeprefix("ZKV_")
        stems = sorted(known.removeprefix("ZKV_") for known in KNOWN)
        longer = [known for known in stems if known.endswith(f"_{stem}") and stem not in stems]
        similar = " or ".join(f"ZKV_{known}" for known in longer or get_close_matches(stem, stems, 2, 0.75))
        advice = f"did you mean {similar}?" if similar else "the command's help lists its variables"
        yield f"{ascii(name)[1:-1]} is ignored, because zkv has no such variable: {advice}"


def _is_for_zkv(name: str) -> bool:
    """Return whether a variable has zkv's prefix, and does not describe a service named `zkv-…`."""
    if name.endswith("_PORT") and f"{name.removesuffix('_PORT')}_SERVICE_HOST" in os.environ:
        return False
    return name.upper().startswith("ZKV_") and not is_service_link(name)


def _describe_options(ctx: click.Context, variables: set[str]) -> Iterator[str]:
    options = {option.name: option for option in ctx.command.params if option.expose_value and option.name}
    for name, option in options.items():
        variable = str(option.envvar)
        flag = option.opts[0]
        if not was_given(ctx, name):
            mistaken = _MISTAKEN_FOR.get(variable)
            if mistaken in variables:
                yield f"{mistaken} is ignored, because this process does not read it: use {variable} or {flag}"
        elif variable in variables and _is_overridden(ctx, option):
            yield f"{variable} is ignored, because the command line has {flag}"
        elif _NEEDS.get(name) in options and not ctx.params[_NEEDS[name]]:
            label = f"{flag} ({variable})" if option.envvar else flag
            yield f"{label} has no effect without {options[_NEEDS[name]].opts[0]}"


def _is_overridden(ctx: click.Context, option: click.Parameter) -> bool:
    """Return whether the command line gives the option another value than its variable does."""
    name = str(option.name)
    if ctx.get_parameter_source(name) is not ParameterSource.COMMANDLINE:
        return False
    try:
        return bool(option.type_cast_value(ctx, option.value_from_envvar(ctx)) != option_values(ctx)[name])
    except click.BadParameter:
        return True
