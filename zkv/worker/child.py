"""The program of a child: import the function, and call it with each job that the supervisor sends.

Its arguments are the descriptors of the socket to the supervisor, and of the file for the stack at its death, and the
supervisor's protocol.
"""

from __future__ import annotations

import asyncio
import faulthandler
import inspect
import logging
import os
import socket
import sys
import time
import warnings
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final
from urllib.parse import quote

from zkv._release import FOR_CLIENTS, import_now
from zkv.client import AsyncClient, Client
from zkv.client.internal.clients import secret_of
from zkv.core.locations import parse_location
from zkv.errors import TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_s
from zkv.worker.calls import Call, exit_with
from zkv.worker.failures import stack_of_coroutine
from zkv.worker.loading import Function, adopt_as_script, is_async, load, load_function, wraps_async
from zkv.worker.logs import default_logging
from zkv.worker.messages import PROTOCOL, Loaded, Overdue, encode, receive, receive_blocking
from zkv.worker.options import WorkerOptions
from zkv.worker.signals import handle_signals

LIMIT_PARTS: Final = 10
"""An async job's time limit is waited for in parts, so that a neighbour that blocks the loop costs it only one part."""
SPARE_THREADS: Final = 32
"""The threads beyond one for each async job. asyncio's own executor has at most this many."""
OUTAGE_S: Final = 60.0
"""How long a child waits for the manager. The supervisor then starts another."""
RETRY_S: Final = 0.5


def serve_plain(channel: socket.socket, function: Function, kv: Client, options: WorkerOptions) -> None:
    """Run one job at a time in the main thread."""
    queues = {source: options.blocking_queue(kv, source) for source in options.sources}
    while request := receive_blocking(channel):
        call = Call(request, queues[request.job.source], options)
        try:
            with call:
                result = function(call.job)
                if inspect.isawaitable(result):  # a lambda or a decorator hides an async function
                    result = _await(result)
                _check_result(result)
        except BaseException as error:  # noqa: BLE001 - even `sys.exit(0)` leaves the job unfinished
            channel.sendall(call.report(error))
        else:
            channel.sendall(call.report(None))


def _await(awaitable: Awaitable[object]) -> object:
    loop = _event_loop()
    task = asyncio.ensure_future(awaitable, loop=loop)
    try:
        return loop.run_until_complete(task)
    finally:
        if task.cancel():  # the time limit has interrupted the loop instead of the job
            loop.run_until_complete(asyncio.wait([task]))


def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the current loop, on which the module may have opened connections, or a new one if it is unusable."""
    with suppress(RuntimeError), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        loop = asyncio.get_event_loop()
        if not (loop.is_closed() or loop.is_running()):
            return loop
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


async def serve_async(channel: socket.socket, function: Function, kv: AsyncClient, options: WorkerOptions) -> None:
    """Run each job in a task. The supervisor limits their number."""
    queues = {source: options.async_queue(kv, source) for source in options.sources}
    reader, writer = await asyncio.open_connection(sock=channel)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(options.concurrency + SPARE_THREADS))
    # A plain decorator either returns the coroutine, or runs it in a loop of its own. A thread allows both.
    start = function if is_async(function) else partial(asyncio.to_thread, function)

    serving = asyncio.current_task()
    assert serving is not None

    async def run(call: Call) -> None:
        failure = None
        try:
            with call:
                result = start(call.job)
                while inspect.isawaitable(result):
                    result = await result
                _check_result(result)
        except BaseException as error:  # noqa: BLE001 - as in `serve_plain`
            failure = error
        if serving.cancelling():  # die before any report, so that the supervisor finds the job that is to blame
            exit_with(UsageError("a job has cancelled the worker's tasks: cancel only tasks that the job has created"))
        writer.write(call.report(failure))

    async def limit(number: int, call: Call, task: asyncio.Task[None], limit_s: float) -> None:
        for _ in range(LIMIT_PARTS):
            await asyncio.wait([task], timeout=limit_s / LIMIT_PARTS)
            if not call.is_interruptible:
                return
        writer.write(encode(Overdue(number, call.time_out(list(stack_of_coroutine(task.get_coro()))))))
        task.cancel()

    async with asyncio.TaskGroup() as tasks:
        while request := await receive(reader):
            call = Call(request, queues[request.job.source], options)
            task = tasks.create_task(run(call))
            if options.time_limit_s is not None:
                tasks.create_task(limit(request.number, call, task, options.time_limit_s))
    writer.close()


def _check_result(result: object) -> None:
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise UsageError("the function has returned a generator, whose code has not run: remove its `yield`")


def _connect(kv: Client | AsyncClient) -> None:
    """Wait until a client has the shard map. Raises Unavailable.

    The jobs' own clients share its connection. They therefore work even if the manager fails before their first call.
    """
    until_s = now_s() + OUTAGE_S
    has_warned = False
    while True:
        try:
            located = kv.locate("zkv:worker")
            if inspect.isawaitable(located):
                _await(located)
            return
        except (Unavailable, TimedOut) as error:
            if now_s() >= until_s:
                raise Unavailable(f"a new process cannot connect: {error}") from None
            if not has_warned:
                logging.getLogger("zkv.worker").warning("a new process is waiting for the cluster: %s", error)
                has_warned = True
        except ZkvError:  # the supervisor meets the same error, and reports it
            return
        time.sleep(RETRY_S)


def _pass_secret_on(kv: Client) -> None:
    """Name a client's secret in ZKV_MANAGER. That of a manager on this machine is found only while the manager runs."""
    url = os.environ.get("ZKV_MANAGER")
    secret = secret_of(kv)
    if url and secret and isinstance(secret, str) and parse_location(url).secret is None:
        separator = "&" if "?" in url else "?"
        os.environ["ZKV_MANAGER"] = f"{url}{separator}secret={quote(secret)}"


def main(channel_fd: int, stack_fd: int, protocol: int) -> None:
    """Serve the supervisor until it closes the socket."""
    if protocol != PROTOCOL:
        sys.stderr.write("the installed zkv cannot run jobs for this worker: restart the worker\n")
        os._exit(1)
    import_now(FOR_CLIENTS)
    for descriptor in (channel_fd, stack_fd):
        os.set_inheritable(descriptor, False)
    channel = socket.socket(fileno=channel_fd)
    options = receive_blocking(channel)
    if options is None:
        return
    faulthandler.enable(stack_fd, all_threads=False)  # an extension module may crash while it is imported
    sys.path.insert(0, os.getcwd())
    asyncio.set_event_loop(asyncio.new_event_loop())
    try:
        with default_logging(options.logs):
            function = load_function(options.function)
            codec = load(options.codec) if options.codec else options.codec
            blocking_kv = Client(codec=codec)
            kv = AsyncClient(codec=codec) if wraps_async(function) else blocking_kv
        _connect(blocking_kv)  # an async job may use a blocking client too, as Django's cache does
        _pass_secret_on(blocking_kv)
        _connect(kv)
    except (UsageError, Unavailable) as error:
        channel.sendall(encode(error))
        return
    adopt_as_script(options.function)
    handle_signals(stack_fd, Call.interrupt_if_overdue)  # after the import, which may have installed other handlers
    channel.sendall(encode(Loaded(isinstance(kv, AsyncClient))))
    if isinstance(kv, Client):
        serve_plain(channel, function, kv, options)
    else:
        _event_loop().run_until_complete(serve_async(channel, function, kv, options))


if __name__ == "__main__":
    try:
        main(*map(int, sys.argv[1:]))
    except BaseException as error:  # noqa: BLE001 - `sys.exit` in a job's own task ends the event loop
        exit_with(error)
