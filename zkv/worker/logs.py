"""Set up logging in a child, and log failures.

The supervisor writes every failure to stderr. A child logs the exception itself, for the application's own handlers,
and passes it to the application's `sys.excepthook`, where error trackers listen. The logger is looked up late, because
`logging.config` disables those that exist before it runs.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zkv.runtime.logs.options import LogOptions
from zkv.runtime.logs.process import start_logging, stderr_handler

JOBS_LOGGER: Final = "zkv.worker.jobs"


@contextmanager
def default_logging(options: LogOptions) -> Iterator[None]:
    """Apply the worker's level and format to all loggers, unless the import in this block configures others."""
    logging.root.setLevel(options.level.upper())
    logging.lastResort = stderr_handler(options)  # a handler of the root logger would disable `basicConfig`
    sys.excepthook = lambda *_: None  # the application's hook may call this one, which would print the failure again
    yield
    if not logging.root.handlers:
        level = logging.root.level
        hook = sys.excepthook
        start_logging(options)
        logging.root.setLevel(level)
        sys.excepthook = hook
        logging.root.handlers[0].addFilter(lambda record: record.name != JOBS_LOGGER)


def log_for_application(error: BaseException, message: str, *arguments: object) -> None:
    """Log the exception of a job in its own process."""
    with suppress(Exception):  # a handler may need the very connection that has failed the job
        logging.getLogger(JOBS_LOGGER).error(message, *arguments, exc_info=error)
    with suppress(Exception, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)


def log_with_traceback(text: str, traceback: str) -> None:
    """Log an error whose traceback has come from another process."""
    log = logging.getLogger("zkv.worker")
    log.handle(log.makeRecord(log.name, logging.ERROR, "", 0, text, (), None, sinfo=traceback.rstrip()))
