"""Write the health of this process into the file that ZKV_HEALTH_FILE names. Without the variable, nothing happens.

The event loop decides what to report, and a thread writes it, so a slow file system cannot delay the loop. The thread
writes only when the loop has reported, so it cannot make a loop that hangs look alive.
"""

from __future__ import annotations

import fcntl
import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final, Self

from zkv.runtime.clock import now_ms
from zkv.runtime.health.check import HEALTH_FILE_ENV, read_health

logger = logging.getLogger("zkv.health")

REPORT_MS: Final = 1000
STARTING: Final = "the process is starting"
_REPORT_BYTES: Final = 256
"""All reports have this length, so that one write replaces the previous report."""
_CLOSE_S: Final = 1.0


class HealthReporter:
    """A context in which this process owns the health file. Its loop calls `report` when `due_ms` has passed."""

    def __init__(self) -> None:
        self.due_ms = inf
        """When the next report is due, or inf if there is no file."""
        self._path = os.environ.get(HEALTH_FILE_ENV, "")
        self._health = STARTING
        self._is_closing = False
        self._has_news = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        if not self._path:
            return self
        try:
            fd = _open_exclusively(self._path)
        except BlockingIOError:  # a command that is run in a server's container inherits the variable
            logger.info("another process reports its health to %s, so this one does not", self._path)
        except OSError as error:
            logger.warning("health checks will fail, because %s cannot be written: %s", HEALTH_FILE_ENV, error)
        else:
            self._thread = threading.Thread(target=self._write_reports, args=(fd,), name="health", daemon=True)
            self._thread.start()
            self.report(STARTING)
        return self

    def report(self, health: str) -> None:
        """Report `HEALTHY`, or the reason why the process is not healthy. This never waits."""
        if self._thread is not None:
            self.due_ms = now_ms() + REPORT_MS
            self._health = health
            self._has_news.set()

    def _write_reports(self, fd: int) -> None:
        while not self._is_closing:
            self._has_news.wait()
            self._has_news.clear()
            with suppress(OSError):  # the check then finds no recent report
                os.pwrite(fd, self._health.encode().ljust(_REPORT_BYTES)[:_REPORT_BYTES], 0)
        with suppress(OSError):
            os.unlink(self._path)
        os.close(fd)

    def __exit__(self, *_: object) -> None:
        if self._thread is not None:
            self._is_closing = True
            self._has_news.set()
            self._thread.join(_CLOSE_S)


def _open_exclusively(path: str) -> int:
    """Open and lock the file. Raises BlockingIOError if another process has it, or another OSError."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(fd).st_size not in (0, _REPORT_BYTES):
            raise FileExistsError(f"{path} holds something other than a health report")
    except OSError:
        os.close(fd)
        raise
    return fd


def report_from_loop(
    reporter: HealthReporter, call_later: Callable[[float, Callable[[], None]], object], health: Callable[[], str]
) -> None:
    """Report `health()` now and at regular intervals, from the event loop to which `call_later` belongs."""
    if reporter.due_ms != inf:
        reporter.report(health())
        call_later(REPORT_MS / 1000, lambda: report_from_loop(reporter, call_later, health))


def variables_for_child(name: str) -> dict[str, str]:
    """Return the variable that gives a child process a health file of its own, if this process has one."""
    path = os.environ.get(HEALTH_FILE_ENV)
    return {HEALTH_FILE_ENV: f"{path}.{os.getpid()}.{name}"} if path else {}


def health_of_child(name: str) -> str:
    """Return the health of a child process that was given `variables_for_child(name)`."""
    return read_health(variables_for_child(name)[HEALTH_FILE_ENV])
