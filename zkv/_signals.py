"""Recognise the exceptions of signal handlers, which code that handles its own errors must pass on.

A time limit or a request to stop can raise any exception at any point. Unlike an error of the interrupted code, it
would not occur again, so a fallback or a retry would discard it.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import, and its wrappers are slow to call
import sys
from collections.abc import Container, Iterator
from functools import partial
from itertools import chain, pairwise
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Final

_ALL_SIGNALS: Final = range(1, _signal.NSIG)
_MAX_WRAPPERS: Final = 16
"""How many wrappers of a handler are removed. They can form a cycle."""


def is_from_handler(error: BaseException, signals: Container[int] = _ALL_SIGNALS) -> bool:
    """Return whether a handler of one of `signals` has raised an exception.

    A handler is recognised by its arguments, the signal and the frame that it has interrupted. `signal.getsignal` would
    miss one that is wrapped, or that has uninstalled itself.
    """
    caller = error.__traceback__
    while caller is not None and caller.tb_next is not None:
        callee = caller.tb_next
        if _is_handler(callee.tb_frame, caller.tb_frame, signals):
            return True
        caller = callee
    return False


def _is_handler(frame: FrameType, caller: FrameType, signals: Container[int]) -> bool:
    values = chain.from_iterable(value[-2:] if type(value) is tuple else (value,) for value in frame.f_locals.values())
    return any(second is caller and isinstance(first, int) and first in signals for first, second in pairwise(values))


def is_in_handler(below: CodeType) -> bool:
    """Return whether a signal handler has called the current code, since the innermost call of `below`."""
    installed = _installed_handlers()
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_code is not below:
        if frame.f_code in installed or _is_handler(frame, frame.f_back, _ALL_SIGNALS):
            return True
        frame = frame.f_back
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


def is_signal(error: BaseException) -> bool:
    """Return whether an exception is that of Ctrl-C, or comes from a signal handler or a function installed as one.

    The second test finds the handlers that have overwritten or deleted their arguments.
    """
    if isinstance(error, KeyboardInterrupt) or is_from_handler(error):
        return True
    installed = _installed_handlers()
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in installed:
            return True
        trace = trace.tb_next
    return False


def find_signal(error: BaseException, earlier: BaseException | None) -> BaseException | None:
    """Return an exception for which `is_signal` holds, and which `error` is, has replaced or contains.

    `earlier` is what the program was handling when it began the failed work. It is the context of every exception of
    that work, so neither it nor the exceptions behind it count.
    """
    seen: set[int] = set()
    if earlier is not None:
        seen.update(id(old) for old in _linked(earlier, set()) if old is not error)
    return next(filter(is_signal, _linked(error, seen)), None)


def _linked(error: BaseException, seen: set[int]) -> Iterator[BaseException]:
    """Yield an exception and all its causes, contexts, arguments and members, except those whose ids are in `seen`."""
    waiting: list[BaseException | None] = [error]
    while waiting:
        found = waiting.pop()
        if found is None or id(found) in seen:
            continue
        seen.add(id(found))
        yield found
        waiting += (found.__cause__, found.__context__)  # `from None` hides the context, but keeps it
        waiting += (argument for argument in found.args if isinstance(argument, BaseException))
        if isinstance(found, BaseExceptionGroup):
            waiting += found.exceptions


def _installed_handlers() -> list[CodeType | None]:
    return [_code_of(handler) for handler in filter(callable, map(_signal.getsignal, _ALL_SIGNALS))]


def _code_of(handler: object) -> CodeType | None:
    """Return the code of the innermost function of a handler. That of a decorator is shared with other functions."""
    for _ in range(_MAX_WRAPPERS):
        if isinstance(handler, partial):
            handler = handler.func
        elif isinstance(handler, MethodType):
            handler = handler.__func__
        elif hasattr(handler, "__wrapped__"):
            handler = handler.__wrapped__
        elif isinstance(handler, FunctionType):
            return handler.__code__
        elif isinstance(type(handler).__call__, FunctionType):
            handler = type(handler).__call__
        else:
            break
    return None
