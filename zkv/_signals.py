"""Recognise the exceptions of signal handlers, which code that handles its own errors must pass on.

A time limit or a request to stop can raise any exception at any point. Unlike an error of the interrupted code, it
would not occur again, so a fallback or a retry would discard it.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import chain, pairwise
from typing import Final

_ALL_SIGNALS: Final = range(1, 129)
"""This includes the signals of every system. Importing `signal` for `NSIG` would slow the start of commands."""


def is_from_handler(error: BaseException, signals: Container[int] = _ALL_SIGNALS) -> bool:
    """Return whether a handler of one of `signals` has raised an exception.

    A handler is recognised by its arguments, the signal and the frame that it has interrupted. `signal.getsignal` would
    miss one that is wrapped, or that has uninstalled itself.
    """
    caller = error.__traceback__
    while caller is not None and (callee := caller.tb_next) is not None:
        values = chain.from_iterable(
            value[-2:] if type(value) is tuple else (value,) for value in callee.tb_frame.f_locals.values()
        )
        if any(
            second is caller.tb_frame and isinstance(first, int) and first in signals
            for first, second in pairwise(values)
        ):
            return True
        caller = callee
    return False


def is_interruption(error: BaseException) -> bool:
    """Return whether a signal handler has raised an exception, or one of its causes (`raise … from`)."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        if is_from_handler(cause):
            return True
        seen.add(id(cause))
        cause = cause.__cause__
    return False
