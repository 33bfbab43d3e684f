"""Turn SIGTERM and SIGINT into an event that a poll loop can wait for, and decide what SIGHUP means."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Final, Self, TypeVar

T = TypeVar("T")

_CHECK_S: Final = 0.05
_DISCARDED_BYTES: Final = 4096


def hangup_means_exit() -> bool:
    """Return whether SIGHUP should end this server: it has a terminal that may be closed, and was not run by nohup.

    Without a terminal, the signal comes from log rotation or from a request to reload. A server must survive that,
    because systemd counts a death by SIGHUP as a clean exit and does not restart the service.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN


class Terminated(Exception):
    """Raised to abandon a long operation after SIGTERM or SIGINT."""


class Termination:
    """A context in which SIGTERM and SIGINT set `requested` and make `fd` readable. Use it only in the main thread.

    SIGHUP is ignored, unless `hangup_means_exit`.
    """

    def __init__(self) -> None:
        self.requested = False
        self.is_interrupt = False
        """Whether one of the signals was SIGINT."""
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self.fd = self._reader.fileno()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.requested = True
        if number == signal.SIGINT:
            self.is_interrupt = True
        self._wake()

    def _wake(self) -> None:
        with suppress(BlockingIOError):
            self._writer.send(b"\0")

    def discard_other_signals(self) -> None:
        """Make `fd` readable only if `requested` is set. Every signal that has a handler makes it readable."""
        with suppress(BlockingIOError):
            self._reader.recv(_DISCARDED_BYTES)
        if self.requested:
            self._wake()

    def check(self) -> None:
        """Raise Terminated if a signal has arrived."""
        if self.requested:
            raise Terminated

    def ignore_afterwards(self) -> None:
        """Ignore SIGTERM when the context has ended, so that it cannot change the status of a process that exits."""
        self._former[signal.SIGTERM] = signal.SIG_IGN

    def call(self, function: Callable[[], T]) -> T:
        """Return the result of `function`, or raise Terminated as soon as a signal arrives.

        A signal does not interrupt a DNS lookup, so the function runs in a thread that can be abandoned.
        """
        results: list[T] = []
        errors: list[BaseException] = []

        def work() -> None:
            try:
                results.append(function())
            except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
                errors.append(error)

        thread = threading.Thread(target=work, name="interruptible", daemon=True)
        thread.start()
        while thread.is_alive():
            self.check()
            thread.join(_CHECK_S)
        if errors:
            raise errors[0]
        return results[0]

    def __enter__(self) -> Self:
        self._former = {number: signal.signal(number, self._on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
        if not hangup_means_exit():
            self._former[signal.SIGHUP] = signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self._former_fd = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        signal.set_wakeup_fd(self._former_fd)
        for number, handler in self._former.items():
            signal.signal(number, handler)
        self._reader.close()
        self._writer.close()
