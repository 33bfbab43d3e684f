"""Interrupt the main thread whenever the process has used some processor time (see `working_notices`).

A signal does this better than a thread: it never wakes an idle process, its handler does not have to wait for the
interpreter's lock, and it may use the main thread's sockets.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

from zkv.runtime.signals import Termination

INTERVAL_S: Final = 0.004
"""A process that gets a hundredth of a core is still interrupted well within the default `dead_ms`."""


@contextmanager
def interrupting(action: Callable[[], None], termination: Termination) -> Iterator[None]:
    """Call `action` between two instructions of the main thread, after each `INTERVAL_S` of processor time."""

    def on_signal(number: int, frame: FrameType | None) -> None:
        termination.discard_other_signals()
        action()

    signal.signal(signal.SIGPROF, on_signal)
    signal.siginterrupt(signal.SIGPROF, False)
    with suppress(signal.ItimerError):  # some emulations of Linux lack this timer
        signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)
    try:
        yield
    finally:
        with suppress(signal.ItimerError):
            signal.setitimer(signal.ITIMER_PROF, 0)
        # The handler stays, because a last signal may be pending, whose default action would end the process.
        signal.signal(signal.SIGPROF, lambda number, frame: None)
