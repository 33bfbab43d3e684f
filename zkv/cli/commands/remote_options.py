"""The options of `zkv start` for remote machines (ssh and Slurm), and their conversion into settings."""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import click

from zkv.cli.common.times import SlurmTime
from zkv.errors import SettingError
from zkv.launcher.spec import Remote

DATA_FRACTION: Final = 0.6
"""Maximum fraction of --mem that is used for data. Slurm kills a job that exceeds its memory allocation."""
RESERVED_BYTES: Final = 128 * 2**20
"""Memory reserved for the agent and the manager, which run in the same Slurm step as the node."""
_SLURM_FLAGS: Final = {"cpus": "--cpus-per-task", "mem": "--mem", "time": "--time", "partition": "--partition"}
_OPTIONS: Final = {
    "on": (
        "WHERE",
        (
            "Run on other machines: ssh:FILE (one host per line), slurm (submit Slurm jobs), or allocation (the "
            "machines of the current Slurm job)."
        ),
    ),
    "python": ("PATH", "Remote Python that has zkv installed.  [default: the same path as here, or else searched]"),
    "state": (
        "URL",
        "State store of the managers: etcd://HOST:PORT,HOST:PORT/NAME.  [default: the launcher stores it]",
    ),
    "cpus": ("N", "Slurm: CPUs per machine."),
    "mem": ("SIZE", "Slurm: memory per machine, such as 8G. --memory-limit defaults to at most 60 % of it."),
    "time": ("MINUTES", "Slurm: time limit, such as 2h, or in a form of sbatch, such as 2:00:00."),
    "partition": ("NAME", "Slurm: partition to submit to."),
    "options": ("'...'", "Extra options for ssh ('-i KEY') or for the Slurm jobs ('--account=NAME')."),
}


def remote_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for remote machines to a command."""
    for name, (metavar, text) in reversed(_OPTIONS.items()):
        kind = SlurmTime() if name == "time" else None
        command = click.option(f"--{name}", type=kind, metavar=metavar, help=text)(command)
    return command


def check_options(given: Mapping[str, Any]) -> None:
    """Raise click.UsageError for an option that has no effect with the given --on."""
    for name in _OPTIONS:
        if given[name] is not None and (given["on"] != "slurm" if name in _SLURM_FLAGS else not given["on"]):
            raise click.UsageError(f"--{name} requires --on {'slurm' if name in _SLURM_FLAGS else 'ssh:FILE or slurm'}")


def build_remote(given: Mapping[str, Any], data_dir: str | None, durability: str, previous: Remote | None) -> Remote:
    """Return the remote settings that the options describe. Raises SettingError.

    `previous` has the settings of the cluster whose data this start reuses, if any.
    """
    from zkv.launcher.remote.data_locations import HOME
    from zkv.runtime.manager.stores.etcd import Etcd

    on = given["on"]
    state = given["state"] or (previous.state if previous else "")
    is_ssh = on.startswith("ssh:")
    if is_ssh:
        on = f"ssh:{Path(os.path.expanduser(on[4:])).absolute()}"
    if state:
        Etcd(state)
    default_directory = HOME if is_ssh else ""
    directory = default_directory
    if previous is not None and previous.directory:
        directory = previous.directory
    if data_dir is not None:
        directory = data_dir if data_dir.startswith("~") else os.path.abspath(data_dir)
    if durability == "none":
        directory = ""
    elif not directory:
        raise SettingError(
            "the cluster has no place for its data: give --data-dir, a directory that all machines share, or "
            "--durability none for data that is lost when the cluster stops"
        )
    if previous is not None and directory and not previous.directory:
        raise SettingError(
            "the previous cluster keeps its data in memory, and may still be running: give --durability none to "
            "reattach to it, or start empty with --fresh"
        )
    if previous is not None and (directory, state) != (previous.directory, previous.state):
        raise SettingError(
            f"the previous cluster kept its data in {previous.directory or 'memory'} and its manager state in "
            f"{previous.state or 'the launcher'}: use the same locations, or start empty with --fresh"
        )
    try:
        options = shlex.split(given["options"] or "")
    except ValueError as error:
        raise SettingError(f"cannot parse --options: {error}") from None
    previous = previous or Remote(on)
    # An option that is not given keeps its previous value. An empty value turns it off.
    flags = () if is_ssh else tuple(f"{flag}=" for flag in _SLURM_FLAGS.values())
    if given["options"] is None:
        options = [option for option in previous.options if not option.startswith(flags)]
    for name, flag in _SLURM_FLAGS.items() if flags else ():
        if given[name]:
            options.append(f"{flag}={given[name]}")
        elif given[name] is None and not any(option.partition("=")[0] == flag for option in options):
            options += [option for option in previous.options if option.startswith(f"{flag}=")]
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
        raise SettingError(f"--mem {mem} leaves no memory for data: request at least {least}M, or pass --memory-limit")
    return {"memory_limit_bytes": limit}
