"""Accept what a launcher of zkv 0.7 passes to today's processes, and what it has stored or left running.

A launcher keeps running its own release during a rolling upgrade, and starts the installed one with its own flags.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypeVar

T = TypeVar("T")

FORMER_AGENT: Final = "zkv.remote.keeper"
"""The module by which a launcher of zkv 0.7 starts an agent. It does so for each node that an upgrade restarts."""
FORMER_AGENT_VERSION: Final = "0.7.0 (protocol 9)"
"""What that agent announces, because the launcher refuses any other version. Their messages have not changed."""
_REMOVED_SETTING: Final = "oldest_client"
_REMOVED_FLAG: Final = "--oldest-client"


def current_manager_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of `zkv manager` without the removed setting, as a flag or in the value of `--keep`."""
    current: list[str] = []
    remaining = iter(arguments)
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
