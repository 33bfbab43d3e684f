"""The contract between a launcher and its child processes: boot ids, log markers, and detecting the launcher's exit.

On Linux, the kernel kills a launcher's children when it exits (see `zkv.launcher.processes`). On other systems, nodes
and managers call `parent_is_gone` periodically, and exit when it returns True.

A launcher that stops the whole cluster sends its nodes SIGINT, after which they hand nothing over. They have process
groups of their own, so a terminal never sends them that signal.

Launchers search the logs of nodes for the phrases below. A launcher keeps running while its nodes are upgraded, so
their wording must not change. The logger `zkv.lifecycle` writes them at every log level.
"""

from __future__ import annotations

import os
from typing import Final

from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW
from zkv.errors import ZkvError
from zkv.runtime.randomness import SYSTEM_RANDOM

PARENT_PID_ENV: Final = "ZKV_PARENT_PID"
"""The launcher's process id. It is set only in the environment of a launcher's children."""
LOG_FILE_ENV: Final = "_ZKV_LOG_FILE"
"""The name of a child's log in its working directory. It is not a setting, so it does not start with ZKV_."""

WITHOUT_DATA: Final = "this node starts without data"
"""Marks the lines of a node's log that the launcher shows to its user."""
INCOMPLETE_DATA: Final = "this node's data may lack acknowledged writes"
"""Logged by a node that starts on a WAL that has gaps or lacks its last writes."""
DRAINED: Final = "was drained: its shards are held by others, and it leaves"
"""Marks the last log line of a node that must not be restarted."""
EXIT_DISK: Final = 74
"""The exit status of a node after an error of its disk. A launcher starts such a node again until it succeeds."""
BOOT_ID_ENV: Final = "ZKV_BOOT_ID"
"""The boot id, in hex, under which a launcher will report the node's exit. It must be unique to one process, so it is
not a command-line option: command lines get copied (SAFETY 2).
"""


class DiskFailed(ZkvError):
    """A node cannot use its disk, and exits with the status `EXIT_DISK` (SAFETY 70)."""


def _number_in(variable: str, base: int) -> int:
    try:
        return int(os.environ.get(variable, ""), base)
    except ValueError:
        return 0


_PARENT_PID: Final = _number_in(PARENT_PID_ENV, 10)


def new_boot_id() -> int:
    """Return this process's boot id: the one from its launcher, or a random one."""
    given = _number_in(BOOT_ID_ENV, 16)
    return given if BOOT_ID_LOW <= given <= BOOT_ID_HIGH else random_id()


def random_id() -> int:
    """Return a random id for a process, a cluster or a request."""
    return SYSTEM_RANDOM.randrange(BOOT_ID_LOW, BOOT_ID_HIGH)


def parent_is_gone() -> bool:
    """Return whether the launcher that started this process has exited; False if there was none. Costs one system
    call.
    """
    return _PARENT_PID != 0 and os.getppid() != _PARENT_PID
