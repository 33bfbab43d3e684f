"""The process that prints a line of progress at intervals, while an experiment runs. progress.py starts it.

It is not a thread, because a thread would take the GIL from a measured caller, and would make a fork unsafe. It imports
only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from contextlib import suppress
from typing import Final

STATUS_BYTES: Final = 200
"""The size of the status. Each one is padded to this size, so that a single write replaces the previous one."""


def clock(seconds: float) -> str:
    """Format a duration as minutes and seconds, such as 2:05."""
    minutes, rest_s = divmod(round(seconds), 60)
    return f"{minutes}:{rest_s:02d}"


def line(began_s: float, expected_s: float, status: str) -> str:
    """Format a line of progress. `began_s` is on the monotonic clock, and `expected_s` is 0 if it is unknown."""
    elapsed = clock(time.monotonic() - began_s)
    times = f"{elapsed} of about {clock(expected_s)}" if expected_s else elapsed
    return f"[{times}] {status or 'running'}"


def tick(status_fd: int, began_s: float, expected_s: float, interval_s: float) -> None:
    """Print the status at intervals, until standard input closes because the experiment has ended."""
    while not select.select([sys.stdin], [], [], interval_s)[0]:
        status = os.pread(status_fd, STATUS_BYTES, 0).decode(errors="ignore").rstrip()
        os.write(sys.stderr.fileno(), f"{line(began_s, expected_s, status)}\n".encode())


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C reaches this process too, and must not print a traceback
    with suppress(BrokenPipeError):
        tick(int(sys.argv[1]), *map(float, sys.argv[2:]))
