"""One call of the function in a child: its time limit, and the report of its end."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextvars import ContextVar
from traceback import FrameSummary, extract_stack
from types import FrameType
from typing import Final, NoReturn

from zkv.client.internal.claims import WorkerOperations
from zkv.client.internal.queues import cause_of
from zkv.runtime.clock import now_s
from zkv.worker.failures import TimeLimitExceeded, time_limit_cause, time_limit_message
from zkv.worker.logs import log_for_application
from zkv.worker.messages import ClaimState, Finished, Run, encode
from zkv.worker.options import WorkerOptions

_PID: Final = os.getpid()
_current: Final[ContextVar[Call | None]] = ContextVar("call", default=None)


class Call:
    """A job in its child. The function runs in a `with` block of this object, where the time limit can interrupt it."""

    def __init__(self, request: Run, queue: WorkerOperations, options: WorkerOptions) -> None:
        self.request = request
        self._options = options
        self.job = request.job.attach(queue)
        self.is_interruptible = False
        self.timeout: TimeLimitExceeded | None = None
        self._cause = b""

    def __enter__(self) -> None:
        _current.set(self)
        self.is_interruptible = True

    def __exit__(self, *_: object) -> None:
        self.is_interruptible = False

    def time_out(self, stack: Sequence[FrameSummary]) -> bytes:
        """Fail the attempt, however the function ends, and return the cause."""
        limit_s = self._options.time_limit_s
        assert limit_s is not None
        self.is_interruptible = False
        timeout = TimeLimitExceeded(time_limit_message(limit_s))
        cause = time_limit_cause(limit_s, stack)
        self.timeout = timeout
        self._cause = cause
        return self._cause

    @staticmethod
    def interrupt_if_overdue(_: int, frame: FrameType | None) -> None:
        """Raise TimeLimitExceeded if the running code belongs to a job that is overdue. This is a signal handler."""
        call = _current.get()
        if call and call.is_interruptible and now_s() >= call.request.deadline_s:
            call.time_out(extract_stack(frame))
            assert call.timeout is not None
            raise call.timeout

    def report(self, error: BaseException | None) -> bytes:
        """Log a failure, and return the message for the supervisor. `error` is what the function has raised."""
        if os.getpid() != _PID:  # the function has forked, and only the original process may report
            exit_with(SystemExit() if error is None else error)
        if error is None:
            error = self.job.block_error  # the function may have caught it outside the block
        else:  # leave out the frame that has called the function
            frames = error.__traceback__
            error = error.with_traceback(frames.tb_next if frames else None)
        if self.timeout is not None and error is not self.timeout:
            self.timeout.__context__ = error
            error = self.timeout
        if error is not None:
            self._cause = self._cause or cause_of(error)
            details = self.job.id, self.request.job.source, self.job.tries, self._options.tries
            log_for_application(error, "job %r of the %s failed in attempt %d of %d", *details)
        return encode(Finished(self.request.number, self._cause, ClaimState.of(self.job)))


def exit_with(error: BaseException) -> NoReturn:
    """End this process without any cleanup, which would cancel the other jobs and run their `finally` blocks."""
    status = (error.code or 0) if isinstance(error, SystemExit) else None
    if os.getpid() == _PID or not isinstance(status, int):  # `sys.exit` is the normal end of a fork
        logging.getLogger("zkv.worker").error("a job has ended process %d", os.getpid(), exc_info=error)
    os._exit(status if isinstance(status, int) else 1)
