"""Start a child, and try again if it cannot import the function."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from zkv.errors import LaunchError, Unavailable, UsageError
from zkv.runtime.clock import now_s
from zkv.worker.loading import ImportFailed
from zkv.worker.logs import log_with_traceback
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child

RESTART_S: Final = 0.5
"""The time between two starts of a child that runs no job. It doubles after each start that fails."""
STARTS: Final = 5
IMPORT_S: Final = 600.0
START_ERRORS: Final = UsageError, LaunchError, Unavailable

log: Final = logging.getLogger("zkv.worker")


async def start_once(options: WorkerOptions, url: str) -> Child:
    """Return a new child that has imported the function. Raises one of `START_ERRORS`."""
    child = Child(options, url)
    try:
        async with asyncio.timeout(IMPORT_S):
            await child.wait_loaded()
    except BaseException as error:
        child.kill()
        await asyncio.shield(child.ended)
        if isinstance(error, TimeoutError):
            raise LaunchError(f"cannot import {options.function!r} within {IMPORT_S:g} s") from None
        raise
    return child


async def start_child(options: WorkerOptions, url: str, *, is_first: bool = False, patience_s: float = 0) -> Child:
    """Like `start_once`, but try `STARTS` times, and indefinitely during an outage of the cluster.

    An error in the worker's first import is not retried. A module that raises an exception may depend on a server that
    is restarting, so it is tried for at least `patience_s`.
    """
    failures = 0
    patient_until_s = now_s() + patience_s
    while True:
        try:
            return await start_once(options, url)
        except START_ERRORS as error:
            failures += 1
            if isinstance(error, ImportFailed):
                log_with_traceback("the module has raised an exception", error.traceback)
            is_awaited = isinstance(error, Unavailable) or (
                isinstance(error, ImportFailed) and now_s() < patient_until_s
            )
            is_hopeless = failures >= STARTS or (is_first and isinstance(error, UsageError))
            if is_hopeless and not is_awaited:
                raise
            log.warning("%s; trying again", error)
        await asyncio.sleep(RESTART_S * 2 ** min(failures, STARTS - 1))
