"""Writes `launcher.log`, one line for each event, and reads the last line of other processes' logs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

__all__ = ["LauncherLog", "last_line"]


class LauncherLog:
    """The launcher's log. Thread-safe, because each line is appended with one write."""

    def __init__(self, log: Path, echo: Callable[[str], None]) -> None:
        self._log = log
        self._echo = echo

    def write(self, message: str) -> None:
        """Write a line to the log."""
        now = time.time()
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        # A full disk must not take the cluster down.
        with contextlib.suppress(OSError), self._log.open("a", encoding="utf-8") as log:
            log.write(f"{stamp}.{int(now * 1000) % 1000:03d} launcher: {message}\n")

    def announce(self, message: str) -> None:
        """Write a line to the log, and show it to the user who started the cluster."""
        self.write(message)
        with contextlib.suppress(OSError):  # the terminal may have been closed
            self._echo(message)


def last_line(log: Path) -> str:
    """Return the last non-empty line of a log, in which a process reports why it exited; "" if there is none."""
    try:
        lines = log.read_bytes()[-4096:].decode("utf-8", "replace").splitlines()
    except OSError:
        return ""
    return next((line.strip() for line in reversed(lines) if line.strip() and not line.startswith('Try "')), "")
