"""Accept what a launcher of zkv 0.7 passes to today's processes, and what it has stored or left running.

A launcher keeps running its own release during a rolling upgrade, and starts the installed one with its own flags.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Final, TypeVar

from zkv.runtime.parent_process import LOG_FILE_ENV

T = TypeVar("T")

FORMER_AGENT: Final = "zkv.remote.keeper"
"""The module by which a launcher of zkv 0.7 starts an agent. It does so for each node that an upgrade restarts."""
FORMER_AGENT_VERSION: Final = "0.7.0 (protocol 9)"
"""What that agent announces, because the launcher refuses any other version. Their messages have not changed."""
_REMOVED_SETTING: Final = "oldest_client"
_REMOVED_FLAG: Final = "--oldest-client"
_REMOVED_HOLD: Final = "auto"


def _former_launcher_omits(arguments: Sequence[str], *flags: str) -> bool:
    """Return whether a launcher has started this process with none of `flags`, where today's would pass one.

    Only launchers set the variable, and a process removes it when it starts its log.
    """
    given = {argument.partition("=")[0] for argument in arguments}
    return LOG_FILE_ENV in os.environ and given.isdisjoint(flags)


def _with_implied_insecure(arguments: Sequence[str]) -> list[str]:
    """Add `--insecure`, which a launcher of zkv 0.7 does not pass to a cluster on loopback that has no secret."""
    if _former_launcher_omits(arguments, "--secret", "--insecure"):
        return [*arguments, "--insecure"]
    return list(arguments)


def current_node_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of `zkv node` with the choices that a launcher of zkv 0.7 implies."""
    if _former_launcher_omits(arguments, "--data-dir", "--in-memory"):
        return [*arguments, "--in-memory"]
    return _with_implied_insecure(arguments)


def current_web_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of `zkv web` with the permission that a launcher of zkv 0.7 implies by passing `--host`."""
    has_host = any(argument.startswith("--host=") for argument in arguments)
    if has_host and _former_launcher_omits(arguments, "--insecure"):
        return [*arguments, "--insecure"]
    return list(arguments)


def current_gateway_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of `zkv gateway` without the removed mode of holding, if a launcher has passed it."""
    if LOG_FILE_ENV not in os.environ:
        return list(arguments)
    return ["--hold=always" if argument == f"--hold={_REMOVED_HOLD}" else argument for argument in arguments]


def current_options(stored: Mapping[str, T]) -> dict[str, T]:
    """Return the launcher's options in a stored plan without the removed mode of holding."""
    return {name: value for name, value in stored.items() if (name, value) != ("gateway_hold", _REMOVED_HOLD)}


def current_manager_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of `zkv manager` with the choices that a launcher of zkv 0.7 implies.

    They lack the removed setting, as a flag and in the value of `--keep`.
    """
    current: list[str] = []
    remaining = iter(_with_implied_insecure(arguments))
    for argument in remaining:
        if argument == _REMOVED_FLAG:
            next(remaining, None)
        elif current[-1:] == ["--keep"]:
            current.append(",".join(name for name in argument.split(",") if name != _REMOVED_SETTING))
        else:
            current.append(argument)
    return current


def current_settings(stored: Mapping[str, T]) -> dict[str, T]:
    """Return the settings of a stored plan without the one that has been removed."""
    return {name: value for name, value in stored.items() if name != _REMOVED_SETTING}
