"""The program of a child: import the function, and call it with each job that the supervisor sends.

Its arguments are the descriptors of the socket to the supervisor, and of the file for the stack at its death.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import socket
import sys
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from zkv.client import AsyncClient, Client
from zkv.client.recipes.queues.causes import cause_of
from zkv.client.recipes.queues.delegation import ClaimState, DelegatedJob
from zkv.errors import Unavailable, UsageError
from zkv.runtime.logs.process import start_logging
from zkv.worker.failures import stack_of_coroutine, time_limit_cause
from zkv.worker.loading import Function, is_async, load, load_function, wraps_async
from zkv.worker.messages import Finished, Loaded, Overdue, Run, encode, receive, receive_blocking
from zkv.worker.options import WorkerOptions
from zkv.worker.signals import handle_signals
from zkv.worker.threads import JobThreads

LIMIT_PARTS: Final = 10
"""An async job's time limit is waited for in parts, so that a neighbour that blocks the loop costs it only one part."""
_PID: Final = os.getpid()


def serve_plain(channel: socket.socket, function: Function, kv: Client, options: WorkerOptions) -> None:
    """Run one job at a time in the main thread."""
    queues = {source: options.blocking_queue(kv, source) for source in options.sources}
    runner = asyncio.Runner()
    while request := receive_blocking(channel):
        job, cause = request.job.attach(queues[request.job.source]), b""
        try:
            if inspect.isawaitable(result := function(job)):  # a lambda or a decorator has hidden an async function
                result = runner.get_loop().run_until_complete(result)
            _check_result(result)
        except BaseException as error:  # noqa: BLE001 - even `sys.exit(0)` leaves the job unfinished
            cause = _cause_in_job(error)
        channel.sendall(_report(request, job, cause))


async def serve_async(channel: socket.socket, function: Function, kv: AsyncClient, options: WorkerOptions) -> None:
    """Run each job in a task. The supervisor limits their number."""
    queues = {source: options.async_queue(kv, source) for source in options.sources}
    reader, writer = await asyncio.open_connection(sock=channel)
    threads, overdue = JobThreads(options.concurrency), set[int]()
    asyncio.get_running_loop().set_default_executor(threads)
    # A plain decorator either returns the coroutine, or runs it in a loop of its own. A thread allows both.
    start = function if is_async(function) else partial(asyncio.to_thread, function)

    serving = asyncio.current_task()
    assert serving is not None

    async def run(request: Run) -> None:
        job, cause = request.job.attach(queues[request.job.source]), b""
        threads.begin_job()
        try:
            result = start(job)
            while inspect.isawaitable(result):
                result = await result
            _check_result(result)
        except BaseException as error:  # noqa: BLE001 - as in `serve_plain`
            cause = _cause_in_job(error)
        if request.number in overdue:
            overdue.remove(request.number)
            with suppress(asyncio.CancelledError):
                await threads.join_job()
        if serving.cancelling():  # die before any report, so that the supervisor finds the job that is to blame
            _exit_with(UsageError("a job has cancelled the worker's tasks: cancel only tasks that the job has created"))
        writer.write(_report(request, job, cause))

    async def limit(number: int, task: asyncio.Task[None], limit_s: float) -> None:
        for _ in range(LIMIT_PARTS):
            await asyncio.wait([task], timeout=limit_s / LIMIT_PARTS)
            if task.done():
                return
        writer.write(encode(Overdue(number, time_limit_cause(limit_s, list(stack_of_coroutine(task.get_coro()))))))
        overdue.add(number)
        task.cancel()

    async with asyncio.TaskGroup() as tasks:
        while request := await receive(reader):
            task = tasks.create_task(run(request))
            if options.time_limit_s is not None:
                tasks.create_task(limit(request.number, task, options.time_limit_s))
    writer.close()


def _check_result(result: object) -> None:
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise UsageError("the function has returned a generator, whose code has not run: remove its `yield`")


def _cause_in_job(error: BaseException) -> bytes:
    """Return the cause for an exception, without the frame that has called the function."""
    if os.getpid() != _PID:
        _exit_with(error)
    traceback = error.__traceback__
    return cause_of(error.with_traceback(traceback and traceback.tb_next))


def _report(request: Run, job: DelegatedJob, cause: bytes) -> bytes:
    if os.getpid() != _PID:  # the function has forked, and only the original process may report
        os._exit(0)
    if not cause and job.block_error is not None:  # the function has caught it outside the block
        cause = cause_of(job.block_error)
    return encode(Finished(request.number, cause, ClaimState.of(job)))


def _exit_with(error: BaseException) -> NoReturn:
    """End this process without any cleanup, which would cancel the other jobs and run their `finally` blocks."""
    status = (error.code or 0) if isinstance(error, SystemExit) else None
    if os.getpid() == _PID or not isinstance(status, int):  # `sys.exit` is the normal end of a fork
        logging.getLogger("zkv.worker").error("a job has ended process %d", os.getpid(), exc_info=error)
    os._exit(status if isinstance(status, int) else 1)


def _prepare_process(options: WorkerOptions, stack_fd: int) -> None:
    """Set up signals and logging. This follows the import, which may have done the same."""
    handle_signals(stack_fd)
    if not logging.root.handlers:
        start_logging(options.logs)
        package = logging.getLogger(options.function.partition(":")[0].partition(".")[0])
        package.setLevel(package.level or options.logs.level.upper())


def main(channel_fd: int, stack_fd: int) -> None:
    """Serve the supervisor until it closes the socket."""
    for descriptor in (channel_fd, stack_fd):
        os.set_inheritable(descriptor, False)
    channel = socket.socket(fileno=channel_fd)
    if (options := receive_blocking(channel)) is None:
        return
    sys.path.insert(0, os.getcwd())
    try:
        function = load_function(options.function)
        kv = (AsyncClient if wraps_async(function) else Client)(codec=options.codec and load(options.codec))
    except (UsageError, Unavailable) as error:
        channel.sendall(encode(error))
        return
    _prepare_process(options, stack_fd)
    channel.sendall(encode(Loaded(isinstance(kv, AsyncClient))))
    if isinstance(kv, Client):
        serve_plain(channel, function, kv, options)
        return
    try:
        asyncio.new_event_loop().run_until_complete(serve_async(channel, function, kv, options))
    except BaseException as error:  # noqa: BLE001 - `sys.exit` in a job's own task ends the loop
        _exit_with(error)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
