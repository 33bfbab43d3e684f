"""Set up the signals of a child, and restore their defaults in the processes that its jobs fork."""

from __future__ import annotations

import faulthandler
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Final

from zkv.worker.failures import STACK_SIGNAL

_STOP_SIGNALS: Final = signal.SIGTERM, signal.SIGINT
_forking_thread: Final = threading.local()


def handle_signals(stack_fd: int, on_time_limit: Callable[[int, FrameType | None], None]) -> None:
    """Ignore SIGTERM and SIGINT, and write the stack to `stack_fd` at a fatal signal and at a time limit."""
    # systemd signals all processes of a service. Unlike SIG_IGN, a handler is not inherited by programs that jobs run.
    for number in _STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    faulthandler.enable(stack_fd, all_threads=False)
    signal.signal(STACK_SIGNAL, on_time_limit)
    faulthandler.register(STACK_SIGNAL, stack_fd, all_threads=False, chain=True)
    signal.siginterrupt(STACK_SIGNAL, True)  # faulthandler would resume a blocked system call instead
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_defaults)


def _block() -> None:
    """Keep a signal for the new process pending, because it would be ignored until the defaults are restored."""
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _restore_defaults() -> None:
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    faulthandler.disable()  # the stack of this process would be stored with whichever job kills the child
    faulthandler.unregister(STACK_SIGNAL)
    signal.signal(STACK_SIGNAL, signal.SIG_DFL)
    _unblock()
