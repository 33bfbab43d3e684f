"""What a launcher tells the processes that it starts: their boot ids, and how to notice that it has ended.

On Linux the kernel kills a launcher's children when it ends (see `zkv.launcher.processes`). On other systems nodes and
managers call `parent_is_gone` now and then, and end when it returns True.
"""

from __future__ import annotations

import os
import random
from typing import Final

from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW

PARENT_PID_ENV: Final = "ZKV_PARENT_PID"
"""Set by a launcher for its children: the launcher's process id. Other processes do not have it."""


WITHOUT_DATA: Final = "this node starts without data"
"""The launcher shows its user the lines of a node's log that say this."""
INCOMPLETE_DATA: Final = "this node's data may lack acknowledged writes"
"""A node logs this if it starts on a WAL that has gaps, or that was not written to the end."""
NOT_SAVED: Final = "could not save its data"
"""The last words of a node that stops while its WAL is not up to date."""
SAVE_S: Final = 40.0
"""How long a node that is asked to stop may take to rewrite its WAL."""
DRAINED: Final = "was drained: its shards are held by others, and it leaves"
"""The last words of a node that is not to be started again."""
BOOT_ID_ENV: Final = "ZKV_BOOT_ID"
"""Set by a launcher for each node: the boot id, in hex, with which it will report the node's end. It must belong to one
process only, so it is no option: command lines get copied (SAFETY 2)."""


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
    """An id that no other process or cluster has."""
    return random.SystemRandom().randrange(BOOT_ID_LOW, BOOT_ID_HIGH)


def parent_is_gone() -> bool:
    """Whether the launcher that started this process has ended. False if there was none. Takes one system call."""
    return _PARENT_PID != 0 and os.getppid() != _PARENT_PID
