"""Run a command that the user has given as a child process, and pass on its signals and its exit status."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType, TracebackType
from typing import Final, Self

from zkv.cli.common.options import CommandFailure

EXIT_NOT_EXECUTABLE: Final = 126
EXIT_NOT_FOUND: Final = 127
"""These two statuses follow the shell's convention."""
_FORWARDED: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
HANDLED_SIGNALS: Final = (*_FORWARDED, signal.SIGINT)


def start_child(
    command: Sequence[str], environment: Mapping[str, str], directory: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a command. Raises CommandFailure with the status that a shell would give."""
    try:
        # The descriptors of `3> FILE` and `<(COMMAND)` must reach it. Those that this process opens are not inherited.
        return subprocess.Popen(command, env=environment, cwd=directory, close_fds=False)
    except OSError as error:
        status = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        raise CommandFailure(f"{command[0]} cannot be run: {error.strerror}", status) from None


def wait_for_status(child: subprocess.Popen[bytes]) -> int:
    """Wait for a command, and return its exit status, or 128 plus the number of the signal that killed it."""
    status = child.wait()
    return status if status >= 0 else 128 - status


class SignalForwarder:
    """A context manager that forwards SIGTERM, SIGHUP and SIGQUIT to the child, so that this process outlasts it.

    SIGINT (Ctrl-C) is caught but not forwarded, because the terminal also sends it to the child. With `as_hangup`, the
    child gets SIGHUP instead of SIGTERM, which an interactive shell ignores.
    """

    def __init__(self, *, as_hangup: bool = False) -> None:
        self._as_hangup = as_hangup
        self._child: subprocess.Popen[bytes] | None = None
        self._pending: list[int] = []

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Start forwarding to `child`, beginning with the signals that arrived before it was started."""
        self._child = child
        for number in self._pending:
            child.send_signal(number)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if self._as_hangup and number == signal.SIGTERM:
            number = signal.SIGHUP
        if self._child is None:
            self._pending.append(number)
        elif number in _FORWARDED:
            self._child.send_signal(number)

    def __enter__(self) -> Self:
        self._previous_handlers = {number: signal.getsignal(number) for number in HANDLED_SIGNALS}
        for number, handler in self._previous_handlers.items():
            if handler is not signal.SIG_IGN:  # ignored signals (nohup) stay ignored
                signal.signal(number, self._on_signal)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
