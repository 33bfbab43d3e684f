"""Signal handling that lets a command clean up and report before it exits."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final, NoReturn

import click

from zkv.cli.common.output import echo

EXIT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_RESEND_DELAY_S: Final = 0.05


class _Interrupted(KeyboardInterrupt):
    """Raised in the main thread by SIGINT, SIGTERM or SIGHUP."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number


@contextmanager
def exit_on_signal(remark: Callable[[], str] = str) -> Iterator[None]:
    """Raise an exception in the block on SIGINT, SIGTERM or SIGHUP, and ignore further signals while it unwinds.

    Then print "interrupted" and `remark()`, if that is not empty, and exit with 128 plus the signal's number.
    """
    if threading.current_thread() is not threading.main_thread():  # only the main thread can handle signals
        yield
        return

    def on_signal(number: int, _: FrameType | None) -> NoReturn:
        for each in previous:
            signal.signal(each, signal.SIG_IGN)
        raise _Interrupted(number)

    def on_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
        """Resend a signal that arrived during a finalizer, because Python discards exceptions raised there."""
        if not isinstance(unraisable.exc_value, _Interrupted):
            hook(unraisable)
            return
        for each in previous:
            signal.signal(each, on_signal)
        timers.append(
            threading.Timer(_RESEND_DELAY_S, signal.pthread_kill, (threading.get_ident(), unraisable.exc_value.number))
        )
        timers[-1].start()

    timers: list[threading.Timer] = []
    hook = sys.unraisablehook
    sys.unraisablehook = on_unraisable
    # Signals that are ignored, for example by nohup, stay ignored.
    handlers = {each: signal.getsignal(each) for each in EXIT_SIGNALS}
    previous = {each: handler for each, handler in handlers.items() if handler is not signal.SIG_IGN}
    try:
        for each in previous:
            signal.signal(each, on_signal)
        yield
    except _Interrupted as interrupt:
        echo(": ".join(filter(None, ("interrupted", remark()))), err=True)
        raise click.exceptions.Exit(128 + interrupt.number) from None
    finally:
        sys.unraisablehook = hook
        for timer in timers:
            timer.cancel()
        for each, handler in previous.items():
            signal.signal(each, handler)


def _handled_signals() -> list[signal.Signals]:
    """Return the signals that this thread can handle, without those that are ignored."""
    is_main = threading.current_thread() is threading.main_thread()
    return [each for each in EXIT_SIGNALS if is_main and signal.getsignal(each) is not signal.SIG_IGN]


@contextmanager
def deferring_signals() -> Iterator[None]:
    """Handle a signal only after the block, which must not wait indefinitely. An error of the block takes priority."""
    received: list[int] = []
    previous = {each: signal.signal(each, lambda number, _: received.append(number)) for each in _handled_signals()}
    try:
        yield
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)
    for number in received:
        signal.raise_signal(number)


def ignore_signals() -> None:
    """Ignore the signals for the rest of the enclosing `exit_on_signal`."""
    for each in _handled_signals():
        signal.signal(each, signal.SIG_IGN)
