"""Lets a signal end a run of the simulator or the chaos test early, so that its history is still checked."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from zkv.cli.common.signals import EXIT_SIGNALS, exit_on_signal


@contextmanager
def stop_on_signal(remark: Callable[[], str] = str) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns True after the first signal, for commands that can stop early with a result.

    A second signal interrupts the block as in `exit_on_signal`.
    """
    is_requested = False
    with exit_on_signal(remark):
        exit_handlers = {
            each: signal.getsignal(each) for each in EXIT_SIGNALS if signal.getsignal(each) is not signal.SIG_IGN
        }

        def stop(number: int, _: FrameType | None) -> None:
            nonlocal is_requested
            is_requested = True
            for each, handler in exit_handlers.items():
                signal.signal(each, handler)

        for each in exit_handlers:
            signal.signal(each, stop)
        yield lambda: is_requested
