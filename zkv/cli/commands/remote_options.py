"""The options of `zkv-launch start` for other machines, and what they make of its plan."""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import click

from zkv.errors import SettingError
from zkv.launcher.spec import Remote

DATA_FRACTION: Final = 0.6
"""The largest part of --mem that is used for data. Slurm ends a job that takes more memory than it was granted."""
RESERVED_BYTES: Final = 128 * 2**20
"""Memory set aside for the keeper and the manager, which run in the same step as the node."""
_SLURM_FLAGS: Final = {"cpus": "--cpus-per-task", "mem": "--mem", "time": "--time", "partition": "--partition"}
_OPTIONS: Final = {
    "on": (
        "WHERE",
        "On other machines. ssh:FILE with a host a line; slurm, which is asked for them; or allocation, those of the "
        "Slurm job in which this runs.",
    ),
    "python": ("PATH", "The Python with zkv there.  [default: at the same path as here, or one that is found]"),
    "state": (
        "URL",
        "etcd://HOST:PORT,HOST:PORT/NAME for the managers there.  [default: the launcher keeps their state]",
    ),
    "cpus": ("N", "Slurm: processors on each machine."),
    "mem": ("SIZE", "Slurm: memory on each machine, as 8G. --memory-limit is at most 60 % of it, unless given."),
    "time": ("H:MM:SS", "Slurm: for how long."),
    "partition": ("NAME", "Slurm: in which partition."),
    "options": ("'...'", "Further options for ssh ('-i KEY'), or for Slurm's jobs ('--account=NAME')."),
}


def remote_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add them all."""
    for name, (metavar, text) in reversed(_OPTIONS.items()):
        command = click.option(f"--{name}", metavar=metavar, help=text)(command)
    return command


def check_options(given: Mapping[str, Any]) -> None:
    """Raise for an option that would do nothing."""
    for name in _OPTIONS:
        if given[name] is not None and (given["on"] != "slurm" if name in _SLURM_FLAGS else not given["on"]):
            raise click.UsageError(f"--{name} is for --on {'slurm' if name in _SLURM_FLAGS else 'ssh:FILE or slurm'}")


def build_remote(
    given: Mapping[str, Any], data_dir: str | None, durability: str | None, previous: Remote | None
) -> Remote:
    """`durability`: if it was given. `former`: that of the cluster whose data this start has. Raises SettingError."""
    from zkv.launcher.remote.data_locations import HOME
    from zkv.runtime.manager.stores.etcd import Etcd

    on, state = given["on"], given["state"] or (previous.state if previous else "")
    if is_ssh := on.startswith("ssh:"):
        on = f"ssh:{Path(os.path.expanduser(on[4:])).absolute()}"
    if state:
        Etcd(state)
    directory = previous.directory if previous else HOME * is_ssh
    if data_dir is not None:
        directory = data_dir if data_dir.startswith("~") else os.path.abspath(data_dir)
    if durability == "none":
        directory = ""
    elif durability and not directory:
        raise SettingError(f"--durability {durability} needs --data-dir, a directory that all machines share")
    if previous is not None and (directory, state) != (previous.directory, previous.state):
        raise SettingError(
            f"the last cluster here has its data in {previous.directory or 'memory'}, and its managers' state in "
            f"{previous.state or 'the launcher'}: leave that as it is, or begin anew with --fresh"
        )
    try:
        options = shlex.split(given["options"] or "")
    except ValueError as error:
        raise SettingError(f"--options cannot be read: {error}") from None
    previous = previous or Remote(on)
    # Each option that is not given stays as it was. An empty value turns it off.
    flags = () if is_ssh else tuple(f"{flag}=" for flag in _SLURM_FLAGS.values())
    if given["options"] is None:
        options = [one for one in previous.options if not one.startswith(flags)]
    for name, flag in _SLURM_FLAGS.items() if flags else ():
        if given[name]:
            options.append(f"{flag}={given[name]}")
        elif given[name] is None and not any(one.partition("=")[0] == flag for one in options):
            options += [one for one in previous.options if one.startswith(f"{flag}=")]
    return Remote(on, previous.python if given["python"] is None else given["python"], state, directory, options)


def memory_limit_for(mem: str | None, history_bytes: int) -> dict[str, int]:
    """Return the memory limit that follows from Slurm's --mem, as a setting. Raises SettingError if none fits."""
    from zkv.runtime.node.resident_memory import MIB, largest_limit_bytes, overhead_bytes

    found = re.fullmatch(r"(\d+)([KMGT]?)B?", (mem or "").upper())
    if found is None:
        return {}
    granted: int = int(found[1]) * 1024 ** " KMGT".index(found[2] or "M")
    if not granted:  # --mem=0 asks for all the memory of a machine
        return {"memory_limit_bytes": 0}
    limit = min(int(DATA_FRACTION * granted), largest_limit_bytes(granted - RESERVED_BYTES, history_bytes))
    if limit < MIB:
        least = math.ceil((RESERVED_BYTES + MIB + overhead_bytes(MIB, history_bytes) + 1) / MIB)
        raise SettingError(f"--mem {mem} leaves no memory for data: ask for at least {least}M, or give --memory-limit")
    return {"memory_limit_bytes": limit}
