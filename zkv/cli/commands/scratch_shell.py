"""The environment and the shell in which the commands of `zkv scratch` reach only the scratch cluster."""

from __future__ import annotations

import os
import shlex
import shutil
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from zkv.core.settings import SECRET_ENV, SECRET_TEXT_ENV, ClusterSettings, settings_of
from zkv.runtime.logs.options import FORMAT_ENV, LEVEL_ENV

_KEPT: Final = frozenset(setting.env for setting in settings_of(ClusterSettings) if setting.env).union(
    ("ZKV_DEBUG", "ZKV_DURABILITY", "ZKV_READ", "ZKV_TIMEOUT", FORMAT_ENV, LEVEL_ENV)
)
"""The variables of zkv that name no address and no file. Any other may lead to a real cluster or its backups."""
_EMPTIED: Final = (SECRET_ENV, SECRET_TEXT_ENV, "ZKV_BACKUP_DIR", "ZKV_BIND", "ZKV_DATA_DIR", "ZKV_SHARD_MAP")
"""The other variables with which a client or `zkv start` could reach a real cluster or its files."""

_STARTUP: Final = r"""
unset BASH_ENV PROMPT_COMMAND
PS1='(scratch$([[ $ZKV_MANAGER == zkv:// ]] || echo ", ZKV_MANAGER has changed")) \$ '
enable -n suspend  # nothing could resume this shell
"""
"""What the shell runs instead of the user's start-up files, which often export the address of a real cluster."""


def scratch_environment(run_dir: Path) -> dict[str, str]:
    """Return the environment of this process, changed so that commands and clients use the cluster in `run_dir`."""
    environment = {name: value for name, value in os.environ.items() if not _may_lead_elsewhere(name)}
    # These variables are set and not removed, because a library that loads a `.env` file would set them again.
    environment["ZKV_MANAGER"] = "zkv://"  # this names no host, so it remains right after a restart on another port
    environment |= dict.fromkeys(_EMPTIED, "")
    environment["ZKV_RUN_DIR"] = str(run_dir)
    environment["ZKV_PORT"] = "0"
    environment["PATH"] = _search_path()
    return environment


def _may_lead_elsewhere(name: str) -> bool:
    return name.startswith("ZKV_") and name not in _KEPT


def prepare_shell(directory: Path, environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Write the shell's start-up file into `directory`. Return the command of the shell, and its environment."""
    startup = directory / ".bashrc"
    # Without the user's start-up files, bash would shorten the user's history to its default size.
    own = {"HISTFILE": str(directory / ".bash_history")}
    own |= {name: value for name, value in environment.items() if name.startswith("ZKV_")}
    own |= {name: environment[name] for name in ("PATH", "REDIS_URL") if name in environment}
    # Some systems run /etc/bash.bashrc first, which may have set variables again.
    lines = ['unset "${!ZKV_@}"']
    lines += [f"export {name}={shlex.quote(value)}" for name, value in own.items()]
    startup.write_bytes(os.fsencode("\n".join(lines) + _STARTUP))
    # bash reads --rcfile on a terminal, and BASH_ENV otherwise.
    return ["bash", "--rcfile", str(startup)], {**environment, **own, "BASH_ENV": str(startup)}


def _search_path() -> str:
    """Return a PATH that has the programs of this one in any working directory, and `zkv` among them."""
    folders = [os.path.abspath(folder) for folder in os.get_exec_path()]
    if shutil.which("zkv") is None:  # the virtual environment is not activated
        folders.insert(0, sysconfig.get_path("scripts"))
    return os.pathsep.join(folders)
