"""Send a server's log records, warnings and uncaught exceptions to its stderr, in one format."""

from __future__ import annotations

import logging
import sys
import threading
from typing import Final, TextIO

from zkv.runtime.logs.lines import JsonFormatter, TextFormatter
from zkv.runtime.logs.options import DEFAULT_LOGS, LogOptions
from zkv.runtime.logs.reopening import keep_log_current, reopen_if_rotated

lifecycle: Final = logging.getLogger("zkv.lifecycle")
"""Logs the lines that launchers and scripts read (`zkv.runtime.parent_process`), which appear at every level."""
lifecycle.setLevel(logging.INFO)


class _StderrHandler(logging.StreamHandler[TextIO]):
    def emit(self, record: logging.LogRecord) -> None:
        reopen_if_rotated()
        super().emit(record)


def start_logging(options: LogOptions) -> None:
    """Configure logging for the rest of this process. The default options leave an existing configuration alone."""
    keep_log_current()
    if logging.root.handlers and options == DEFAULT_LOGS:
        return
    own = logging.getLogger("zkv")
    own.setLevel(options.level.upper())
    # Below WARNING, other libraries log URLs and payloads, which hold the web page's token and users' values.
    logging.basicConfig(level=max(own.level, logging.WARNING), handlers=[stderr_handler(options)], force=True)
    logging.raiseExceptions = False  # the report of a failed write would go to the same log, unformatted
    logging.captureWarnings(True)
    sys.excepthook = lambda _, error, __: _log_uncaught("the process has failed", error)
    threading.excepthook = lambda failure: _log_uncaught("a thread has failed", failure.exc_value)
    sys.unraisablehook = lambda failure: _log_uncaught("an exception was ignored", failure.exc_value)


def stderr_handler(options: LogOptions) -> logging.Handler:
    """Return a handler that writes to stderr in the chosen format."""
    handler = _StderrHandler()
    handler.setFormatter(JsonFormatter() if options.is_json else TextFormatter())
    return handler


def remove_library_handlers() -> None:
    """Remove the handlers with which imported libraries would write to stderr in their own formats."""
    for logger in list(logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger):
            for handler in [handler for handler in logger.handlers if type(handler) is logging.StreamHandler]:
                logger.removeHandler(handler)
                logger.propagate = True


def _log_uncaught(what: str, error: BaseException | None) -> None:
    if not isinstance(error, SystemExit):
        logging.getLogger("zkv").error(what, exc_info=error)
