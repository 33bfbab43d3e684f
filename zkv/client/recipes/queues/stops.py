"""Tell whether an exception means that a worker is being stopped, or that its job has failed.

The signals belong to the application. Without a handler, SIGTERM ends the process like a crash.
"""

from __future__ import annotations

import sys
from itertools import chain, pairwise
from traceback import walk_tb
from typing import Final

from zkv.runtime.client.deferred_stops import STOP_SIGNALS

STOP_STATUSES: Final = None, 0, *(128 + number for number in STOP_SIGNALS)
"""Any other exit status is a failure of the job."""


def is_stop(error: BaseException | None) -> bool:
    """Return whether an exception that ends the block of a job is no fault of that job."""
    if error is None:
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_stop, error.exceptions))
    return (
        isinstance(error, KeyboardInterrupt)
        or _is_cancellation(error)
        or (isinstance(error, SystemExit) and error.code in STOP_STATUSES)
        or _is_from_stop_handler(error)
    )


def _is_cancellation(error: BaseException) -> bool:
    """Return whether the worker's task is being cancelled. A job that awaits another, cancelled task has failed."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not isinstance(error, asyncio.CancelledError):
        return False
    try:
        task = asyncio.current_task()
    except RuntimeError:  # a blocking worker
        return False
    return task is not None and task.cancelling() > 0


def _is_from_stop_handler(error: BaseException) -> bool:
    """Return whether a handler of one of `STOP_SIGNALS` has raised an exception.

    A handler is recognised by its arguments, the signal and the frame that it has interrupted. `signal.getsignal` would
    miss one that is wrapped, or that has uninstalled itself.
    """
    for interrupted, frame in pairwise(frame for frame, _ in walk_tb(error.__traceback__)):
        values = chain.from_iterable(
            value[-2:] if type(value) is tuple else (value,) for value in frame.f_locals.values()
        )
        if any(
            second is interrupted and isinstance(first, int) and first in STOP_SIGNALS
            for first, second in pairwise(values)
        ):
            return True
    return False
