"""End the background jobs that the shell of `zkv scratch` leaves behind.

The shell cannot do that itself: when its terminal closes, it may be killed while it runs its trap for the exit. This
process therefore adopts the shell's orphans. Those that have left the session, such as a launcher or an editor with a
window of its own, are not jobs, and continue.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zkv.runtime.system import adopt_orphans, running_children

_GRACE_S: Final = 5.0
"""How long the jobs may take to exit after SIGTERM, and again after SIGKILL."""
_POLL_S: Final = 0.02


@contextmanager
def ending_jobs() -> Iterator[None]:
    """After the block, end the processes that its children have left in this session."""
    earlier = set(running_children())  # after `exec zkv scratch`, these are the jobs of the user's own shell
    adopt_orphans()
    try:
        yield
    finally:
        _signal_jobs(signal.SIGTERM, earlier)
        _signal_jobs(signal.SIGKILL, earlier)


def _signal_jobs(number: int, spared: set[int]) -> None:
    """Send each job one signal, and wait for their exit. The children of a job become jobs when it exits."""
    signalled: set[int] = set()
    deadline_s = time.monotonic() + _GRACE_S
    while time.monotonic() < deadline_s:
        jobs = {pid for pid in running_children() if _is_in_this_session(pid)} - spared
        if not jobs:
            return
        for pid in jobs - signalled:
            with suppress(OSError):  # it belongs to another user, as under sudo
                os.kill(pid, number)  # no other process can get the pid of a child that has not been reaped
        signalled |= jobs
        time.sleep(_POLL_S)


def _is_in_this_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == os.getsid(0)
    except OSError:
        return False
