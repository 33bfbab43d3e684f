"""Delay Ctrl-C and SIGTERM while a blocking client is in a call whose result must not be lost.

This is what `cleanups` does for a cancellation. Python runs signal handlers only in the main thread, so nothing needs
to be delayed in another. A signal without a Python handler still ends the process at once.
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, TypeVar

T = TypeVar("T")
STOP_SIGNALS: Final = signal.SIGINT, signal.SIGTERM
GRACE_S: Final = 2.0
"""The longest delay of a signal. A second signal is not delayed."""


class _Deferral:
    """The signal handler that stands in for the application's."""

    def __init__(self, handlers: dict[int, Any]) -> None:
        self._handlers = handlers
        self._is_active = True
        self._pending: int | None = None
        self._timer: threading.Timer | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._is_active and self._timer is None:
            self._pending, self._timer = number, threading.Timer(GRACE_S, self._repeat, (threading.get_ident(),))
            self._timer.daemon = True
            self._timer.start()
            return
        if self._pending == number:
            self._pending = None
        self._handlers[number](number, frame)

    def _repeat(self, thread: int) -> None:
        if self._is_active and (number := self._pending) is not None:
            signal.pthread_kill(thread, number)

    def end(self) -> None:
        """Restore the application's handlers, and run the one whose signal has arrived."""
        self._is_active = False
        for number, handler in self._handlers.items():
            if (current := signal.signal(number, handler)) is not self:
                signal.signal(number, current)  # another greenlet has installed it meanwhile
        if self._timer is not None:
            self._timer.cancel()
        if self._pending is not None:
            self(self._pending, sys._getframe())


def run_deferring_stops(work: Callable[[], T], undo: Callable[[T], object] | None) -> T:
    """Return the result of `work`. If a delayed handler then raises, pass the result to `undo` first."""
    if threading.current_thread() is not threading.main_thread():
        return work()
    current = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    if any(type(handler) is _Deferral for handler in current.values()):
        return work()
    handlers: dict[int, Any] = {number: handler for number, handler in current.items() if callable(handler)}
    deferral = _Deferral(handlers)
    try:
        for number in handlers:
            signal.signal(number, deferral)
        result = work()
    except BaseException:
        deferral.end()
        raise
    try:
        deferral.end()
    except BaseException:
        try:
            deferral.end()  # the handler of another signal may have interrupted it
        finally:
            if undo is not None:
                undo(result)
        raise
    return result
