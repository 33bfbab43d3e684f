"""Interrupt the main thread with an exception from a timer signal, as Celery's soft time limit does."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")
MIN_DELAY_S: Final = 1e-5
"""A delay of zero would stop the timer instead of starting it."""


class TimerExpired(Exception):
    """The handler of the timer's signal has interrupted a call."""


class InterruptTimer:
    """Raises `TimerExpired` at most once during `run`, and never outside it. It does nothing before `install`."""

    def __init__(self) -> None:
        self.has_fired = False
        """Whether the timer has raised its exception. The owner resets this."""
        self._is_installed = self._is_allowed = self._is_postponed = False

    def install(self) -> None:
        """Take over SIGALRM. Only the main thread may call this."""
        signal.signal(signal.SIGALRM, self._on_signal)
        report = sys.unraisablehook
        # Python prints and discards an exception that a handler raises inside a finalizer.
        sys.unraisablehook = lambda event: None if event.exc_type is TimerExpired else report(event)
        self._is_installed = True

    def run(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, which may `start` the timer."""
        if not self._is_installed:
            return call()
        try:
            self._is_allowed = True
            return call()
        finally:
            self._is_allowed = False
            signal.setitimer(signal.ITIMER_REAL, 0)

    def start(self, delay_s: float) -> None:
        """Raise the exception after `delay_s`, unless `run` has returned by then."""
        if self._is_allowed:
            signal.setitimer(signal.ITIMER_REAL, max(delay_s, MIN_DELAY_S))

    def postponed(self, call: Callable[[], object]) -> None:
        """Make a call that must not be interrupted. An exception that becomes due is raised soon afterwards."""
        self._is_postponed = True
        try:
            call()
        finally:
            self._is_postponed = False

    def _on_signal(self, *_: object) -> None:
        if self._is_postponed:
            self.start(0.001)
        elif self._is_allowed:
            self._is_allowed = False
            self.has_fired = True
            raise TimerExpired
