"""Start a child, give it jobs, and find out why it has died.

Each child has a process group, which includes the programs that its jobs start and is always killed as a whole. The
group's leader is a *guard*, a small process that kills the group when its pipe from the supervisor closes. A thread
could not do that while a job holds the interpreter's lock, and PR_SET_PDEATHSIG reaches one process, on Linux only.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
import socket
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count
from subprocess import DEVNULL, PIPE, Popen
from traceback import FrameSummary
from typing import Final

from zkv import Job
from zkv._release import installation, is_same_release
from zkv.client.internal.claims import PortableJob
from zkv.errors import LaunchError
from zkv.runtime.clock import now_s
from zkv.runtime.interpreter import python_command, python_executable, with_search_path
from zkv.runtime.system import anonymous_file
from zkv.worker.failures import STACK_SIGNAL, crash_cause, describe_exit, stack_of_dump, time_limit_cause
from zkv.worker.loading import place_of_import
from zkv.worker.messages import PROTOCOL, Finished, Loaded, Overdue, Run, encode, receive
from zkv.worker.options import WorkerOptions

GRACE_S: Final = 3.0
"""How long a child may take to end a job after its time limit, or to exit."""
DUMP_BYTES: Final = 2**17
_GUARD: Final = """\
import os, signal  # the guard of a process of zkv worker
for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP: signal.signal(number, signal.SIG_IGN)
os.read(0, 1)
os.killpg(0, signal.SIGKILL)
"""

log: Final = logging.getLogger("zkv.worker")


@dataclass
class _RunningJob:
    outcome: asyncio.Future[Finished | None]
    overdue_cause: bytes = b""
    exceeded_limit_s: float | None = None
    """Set if this job has not ended in time, and no neighbour can have blocked it."""
    was_interrupted: bool = False
    had_neighbours: bool = False

    def end(self, finished: Finished | None) -> None:
        if not self.outcome.cancelled():
            self.outcome.set_result(finished)


class Child:
    """One process that runs jobs. It starts when the object is created."""

    def __init__(self, options: WorkerOptions, url: str) -> None:
        self._options = options
        self._url = url
        self._running: dict[int, _RunningJob] = {}
        self._numbers = count()
        self._loop = asyncio.get_running_loop()
        self._must_end = asyncio.Event()
        self._loaded: asyncio.Future[Loaded | Exception] = self._loop.create_future()
        self._has_timed_out = False
        self._was_killed = False
        """Whether the process was still running when the worker killed its group."""
        self._started_s = now_s()
        self._installation = installation()
        self.import_s = 0.0
        """How long the child has taken to become ready."""
        self.is_async = False
        self.was_closed = False
        self.accepts_jobs = False
        self.ended = asyncio.create_task(self._live())

    @property
    def is_outdated(self) -> bool:
        """Whether zkv has been installed or removed since the child has started."""
        return installation() != self._installation

    async def wait_loaded(self) -> None:
        """Wait until the function is imported. Raises as `loading.load`, or LaunchError if the process fails."""
        answer = await asyncio.shield(self._loaded)
        if isinstance(answer, Exception):
            raise answer

    async def run(self, job: Job) -> Finished | None:
        """Run a job. Return None if the child has died and another job may be to blame.

        A cancellation kills the child first, so that the job no longer runs when another worker takes it.
        """
        assert self.accepts_jobs
        number = next(self._numbers)
        running = self._running[number] = _RunningJob(self._loop.create_future())
        if len(self._running) > 1:  # only the oldest of the others can have been alone
            running.had_neighbours = next(iter(self._running.values())).had_neighbours = True
        limit_s = self._options.time_limit_s
        self._writer.write(encode(Run(number, PortableJob.of(job), now_s() + (limit_s or math.inf))))
        if limit_s is not None:  # an async child first cancels the job by itself
            self._time_out_later(limit_s + (GRACE_S if self.is_async else 0), running)
        try:
            return await running.outcome
        except asyncio.CancelledError:
            self.kill()
            await asyncio.shield(self.ended)
            raise

    def kill(self) -> None:
        """Have the child and its process group killed. `ended` tells when they are."""
        self.accepts_jobs = False
        self._must_end.set()

    def close(self) -> None:
        """Let an idle child exit by itself, so that its `atexit` functions run. Kill a busy one."""
        if self._running:
            self.kill()
        elif self.accepts_jobs:
            self.was_closed = True
            self._writer.close()
            self._kill_after_grace()

    def _kill_after_grace(self) -> None:
        self.accepts_jobs = False
        self._loop.call_later(GRACE_S, self._kill_if_alive)

    def _kill_if_alive(self) -> None:
        if not self._must_end.is_set():
            log.warning("killing process %d, which has not exited within %g s", self._process.pid, GRACE_S)
            self.kill()

    def _time_out_later(self, delay_s: float, running: _RunningJob) -> None:
        timer = self._loop.call_later(delay_s, self._time_out, running)
        running.outcome.add_done_callback(lambda _: timer.cancel())

    def _time_out(self, running: _RunningJob) -> None:
        """Interrupt a job, or kill the child if the job was already interrupted or cancelled."""
        if not self.accepts_jobs or running.outcome.done():
            return
        if running.overdue_cause or running.was_interrupted:
            self._has_timed_out = True
            self.kill()
            return
        running.was_interrupted = True
        if not running.had_neighbours:
            running.exceeded_limit_s = self._options.time_limit_s
        self._time_out_later(GRACE_S, running)
        with suppress(ProcessLookupError):
            os.kill(self._process.pid, STACK_SIGNAL)

    async def _live(self) -> None:
        try:
            with anonymous_file() as stack_file:
                status = await self._run_process(stack_file.fileno())
                stack = stack_of_dump(os.pread(stack_file.fileno(), DUMP_BYTES, 0).decode(errors="replace"))
            ending = describe_exit(status, was_killed_by_worker=self._was_killed)
            self._report_death(ending, stack)
            problem = f"cannot import {self._options.function!r}: its process {ending}{place_of_import(stack)}"
        except (OSError, LaunchError) as error:
            problem = f"cannot start a process for {self._options.function!r}: {error}"
        if not self._loaded.done():
            if not is_same_release():
                problem += "; zkv was upgraded or removed while this worker was running, so restart the worker"
            self._loaded.set_result(LaunchError(problem))

    async def _run_process(self, stack_fd: int) -> int:
        """Run the process until it dies or must end, handle all that it has sent, and return its status."""
        with ExitStack() as cleanup:
            # The guard is reaped last, so its number cannot belong to another group when this one is killed.
            guard = cleanup.enter_context(Popen([python_executable(), "-ISc", _GUARD], stdin=PIPE, process_group=0))
            ours, theirs = socket.socketpair()
            with theirs:
                reader, self._writer = await asyncio.open_connection(sock=ours)
                cleanup.callback(self._writer.close)
                descriptors = theirs.fileno(), stack_fd
                self._process = await asyncio.create_subprocess_exec(
                    *python_command("zkv.worker.child", *map(str, descriptors), str(PROTOCOL)),
                    stdin=DEVNULL,
                    env=with_search_path(os.environ | {"ZKV_MANAGER": self._url}),
                    pass_fds=descriptors,
                    process_group=guard.pid,
                )
            self._writer.write(encode(self._options))
            reading = asyncio.create_task(self._read(reader))
            exited = asyncio.create_task(self._process.wait())
            exited.add_done_callback(lambda _: self.kill())
            await self._must_end.wait()
            self._was_killed = self._process.returncode is None
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has only zombies
                os.killpg(guard.pid, signal.SIGKILL)
            with suppress(TimeoutError):  # a process that has left the group may keep the socket open
                await asyncio.wait_for(reading, GRACE_S)
            if self._process.returncode is None:  # it may have left the group itself
                with suppress(ProcessLookupError):
                    os.kill(self._process.pid, signal.SIGKILL)
            return await exited

    async def _read(self, reader: asyncio.StreamReader) -> None:
        while (message := await receive(reader)) is not None:
            if isinstance(message, Finished):
                running = self._running.pop(message.number)
                running.end(message._replace(cause=running.overdue_cause) if running.overdue_cause else message)
            elif isinstance(message, Overdue):
                self._running[message.number].overdue_cause = message.cause
            else:
                if isinstance(message, Loaded):
                    self.is_async = message.is_async
                    self.accepts_jobs = not self._must_end.is_set()
                    self.import_s = now_s() - self._started_s
                self._loaded.set_result(message)
        self._kill_after_grace()

    def _report_death(self, ending: str, stack: list[FrameSummary]) -> None:
        is_alone = len(self._running) == 1
        log.debug("process %d %s", self._process.pid, ending)
        for number, running in self._running.items():
            cause = running.overdue_cause
            if is_alone and not cause:
                if running.exceeded_limit_s is not None:
                    cause = time_limit_cause(running.exceeded_limit_s, stack)
                elif not self._has_timed_out:
                    cause = crash_cause(ending, stack)
            running.end(Finished(number, cause) if cause else None)
