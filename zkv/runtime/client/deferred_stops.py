"""Delay the signals that stop or limit a program while a blocking client is in a call whose result must not be lost.

This is what `cleanups` does for a cancellation. Python runs signal handlers only in the main thread, so nothing needs
to be delayed in another. A signal without a Python handler still ends the process at once.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the wrappers in `signal` are slow, because they look up enums
import _thread
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, TypeVar

from zkv._signals import is_from_handler

T = TypeVar("T")
STOP_SIGNALS: Final = signal.SIGINT, signal.SIGTERM
DELAYED_SIGNALS: Final = *STOP_SIGNALS, signal.SIGHUP, signal.SIGQUIT, signal.SIGALRM, signal.SIGUSR1
"""RQ limits the time of a job with SIGALRM, and Celery with SIGUSR1.

Replacing a handler undoes `faulthandler.register`, so SIGUSR2, with which `zkv worker` gets a job's stack, is left out.
"""
GRACE_S: Final = 2.0
"""The longest delay of a signal. A signal that is repeated is not delayed."""


def _unpatched(name: str) -> Any:
    """Return a function of `_thread` as it was before gevent or eventlet replaced it."""
    if "eventlet.patcher" in sys.modules and sys.modules["eventlet.patcher"].is_monkey_patched("thread"):
        return getattr(sys.modules["eventlet.patcher"].original("_thread"), name)
    if "gevent.monkey" in sys.modules:
        return sys.modules["gevent.monkey"].get_original("_thread", name)
    return getattr(_thread, name)


class _Deferral:
    """The signal handler that stands in for the application's."""

    def __init__(self, handlers: dict[int, Any]) -> None:
        self._handlers = handlers
        self._is_active = True
        self._pending: list[int] = []
        self._timer: _thread.LockType | None = None
        """The lock on which a thread waits for the end of the grace. Releasing it ends that thread."""

    def begin(self) -> None:
        """Replace the application's handlers."""
        try:
            for number in self._handlers:
                _signal.signal(number, self)
        except ValueError as error:
            if is_from_handler(error):
                raise
            self._handlers = {}  # this is a subinterpreter, which runs no handlers

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if number in self._pending:
            self._pending.remove(number)
        elif self._is_active:
            self._delay(number)
            return
        self._handlers[number](number, frame)

    def _delay(self, number: int) -> None:
        self._pending.append(number)
        if self._timer is None:
            # This may run in the hub of gevent or eventlet, which must not wait, as `Thread.start` does. The timer is
            # no greenlet, because the handler would then run in it, and its exception would not reach the caller.
            timer = _unpatched("allocate_lock")()
            timer.acquire()
            self._timer = timer
            _unpatched("start_new_thread")(self._repeat, (timer, _unpatched("get_ident")()))

    def _repeat(self, timer: _thread.LockType, thread: int) -> None:
        timer.acquire(timeout=GRACE_S)
        if self._is_active:
            self._is_active = False
            for number in list(self._pending):
                signal.pthread_kill(thread, number)

    def end(self) -> None:
        """Restore the application's handlers, and run those whose signals have arrived. It may be repeated."""
        self._is_active = False
        for number, handler in self._handlers.items():
            current = _signal.signal(number, handler)
            if current is not self:
                _signal.signal(number, current)  # another greenlet has installed it meanwhile
        timer = self._timer
        self._timer = None
        if timer is not None:
            timer.release()
        if self._pending:
            self._run_pending()

    def _run_pending(self) -> None:
        try:
            self(self._pending[0], sys._getframe())
        finally:
            if self._pending:
                self._run_pending()


def run_deferring_stops(work: Callable[[], T], undo: Callable[[T], object] | None) -> T:
    """Return the result of `work`. If a delayed handler then raises, pass the result to `undo` first."""
    if threading.current_thread() is not threading.main_thread():
        return work()
    handlers: dict[int, Any] = {}
    for number in DELAYED_SIGNALS:
        handler = _signal.getsignal(number)
        if type(handler) is _Deferral:  # an enclosing call delays the signals already
            return work()
        if callable(handler):
            handlers[number] = handler
    deferral = _Deferral(handlers)
    results: list[T] = []
    try:
        try:
            deferral.begin()
            results.append(work())
        finally:
            deferral.end()
    except BaseException:
        try:
            deferral.end()  # the handler of another signal may have interrupted it
        finally:
            if results and undo is not None:
                undo(results[0])
        raise
    return results[0]
