"""Notices the exit of the process that has started a launcher."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from zkv.launcher.loop import Loop
from zkv.runtime.system import open_pidfd

_POLL_S: Final = 0.5


class ParentWatch:
    """Calls `on_exit` from the loop when the parent has exited, once for each way in which the parent is watched."""

    def __init__(self, loop: Loop, on_exit: Callable[[], None]) -> None:
        self._loop = loop
        self._on_exit = on_exit

    def watch_pipe(self, fd: int) -> None:
        """Watch for the end of a pipe whose other end the parent holds."""
        self._loop.add(fd, lambda: self._on_readable(fd))

    def watch_process(self, parent_pid: int) -> None:
        """Watch the process itself. A pipe is not enough, because processes that it has forked may hold that open."""
        pidfd = open_pidfd(parent_pid)
        if pidfd is None:
            self._poll(parent_pid)
        elif os.getppid() == parent_pid:
            self._loop.add(pidfd, lambda: self._on_readable(pidfd))
        else:  # the parent has already exited, and the pidfd may refer to another process
            os.close(pidfd)
            self._loop.call_later(0, self._on_exit)

    def _poll(self, parent_pid: int) -> None:
        if os.getppid() == parent_pid:
            self._loop.call_later(_POLL_S, lambda: self._poll(parent_pid))
        else:
            self._on_exit()

    def _on_readable(self, fd: int) -> None:
        self._loop.remove(fd)  # it stays readable, and would trigger this callback forever
        self._on_exit()
