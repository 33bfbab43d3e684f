"""Run a load in several client processes, which start together and each return a tally.

    plan = Plan("tcp://127.0.0.1:5550", mode="batch", clients=4, seconds=10)
    fill(kv, plan.workload, show)
    tally = run(plan, show)

If a client process fails, `run` raises its error. A client process exits by itself if its parent dies.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import selectors
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, Any, Final

from zkv.bench.pacing import SECOND_NS, Due, Pace, share
from zkv.bench.tally import GET, PUT, Tally
from zkv.bench.workload import Choices, Workload
from zkv.client import AsyncClient, Client
from zkv.errors import ZkvError
from zkv.runtime.interpreter import python_executable

if TYPE_CHECKING:
    from zkv import ReadMode

Show = Callable[[int, int], object]
"""A progress callback, which is called with (done, total)."""

MODES: Final = {"one": 1, "pipeline": 128, "batch": 1024, "asyncio": 256}
"""Mode of sending -> its default number of operations at a time."""
STEP_KEYS: Final = 8192
STEP_BYTES: Final = 8 * 2**20
"""Size limits of the calls that put the keys before a load and delete them afterwards."""
FILL_S: Final = 30.0
"""Timeout of those calls."""
PROGRESS_NS: Final = SECOND_NS // 10
"""How often a client reports its progress."""
HEAD_START_NS: Final = SECOND_NS // 20
"""Delay between the start signal and the common start of all clients."""
READY_S: Final = 60.0
"""Time limit for the clients to start and connect, generous enough for a busy machine."""
SLEEP_S: Final = 0.5
"""How often an idle client checks that its parent is alive."""


@dataclass(frozen=True)
class Plan:
    """The parameters of a load."""

    manager: str
    mode: str = "one"
    batch: int = 1
    """Operations per call or, in asyncio mode, operations in flight."""
    clients: int = 1
    seconds: float | None = 10.0
    operations: int | None = None
    """Total number of operations of all clients. Set either this or `seconds`."""
    per_s: float | None = None
    """Total operations per second of all clients, for an open loop. None selects a closed loop."""
    read: ReadMode = "primary"
    timeout_s: float = 5.0
    workload: Workload = field(default_factory=Workload)


# --- Setup and cleanup ------------------------------------------------------------------------------------------------


def fill(kv: Client, workload: Workload, show: Show) -> None:
    """Put every key of the workload once. Errors of `Client.mput` propagate."""
    names = workload.names()
    value = Choices(workload, -1).values
    step = max(1, min(STEP_KEYS, STEP_BYTES // max(1, workload.value_bytes)))
    for first in range(0, len(names), step):
        kv.mput({name: next(value) for name in names[first : first + step]}, timeout_s=FILL_S)
        show(min(first + step, len(names)), len(names))


def clear(kv: Client, workload: Workload, show: Show) -> None:
    """Delete every key of the workload, and no others. Errors of `Client.mdelete` propagate."""
    names = workload.names()
    for first in range(0, len(names), STEP_KEYS):
        kv.mdelete(names[first : first + STEP_KEYS], timeout_s=FILL_S)
        show(min(first + STEP_KEYS, len(names)), len(names))


# --- The parent process -----------------------------------------------------------------------------------------------


def run(plan: Plan, show: Show) -> Tally:
    """Run the load and return the combined tally. `show(operations done, 0)` is called periodically.

    If a client fails, raise its error. Raise ChildProcessError if a client process dies or does not start. Errors of
    single operations are counted in the tally instead.
    """
    python_executable()  # multiprocessing would run a frozen program again
    context = multiprocessing.get_context("spawn")  # fork would copy threads' and sockets' state in mid-use
    ends: list[Connection] = []
    processes = []
    try:
        for number in range(plan.clients):
            ours, theirs = context.Pipe()
            process = context.Process(target=_client, args=(theirs, plan, number), daemon=True)
            process.start()
            theirs.close()
            ends.append(ours)
            processes.append(process)
        for end in ends:
            if not end.poll(READY_S):
                raise ChildProcessError(f"a client process was not ready after {READY_S:g} s")
            _receive(end)
        began_ns = time.monotonic_ns() + HEAD_START_NS
        for end in ends:
            end.send(began_ns)
        return _gather(ends, show)
    finally:
        for process in processes:
            process.kill()  # those that have sent their tally have nothing left to do
        for process in processes:
            process.join()
        for end in ends:
            end.close()


def _gather(ends: list[Connection], show: Show) -> Tally:
    whole = Tally()
    done = dict.fromkeys(ends, 0)
    working = set(ends)
    while working:
        for end in wait(list(working), timeout=SLEEP_S):
            assert isinstance(end, Connection)
            message = _receive(end)
            if isinstance(message, Tally):
                whole.add(message)
                working.remove(end)
                done[end] = message.operations + message.failures
            else:
                done[end] = message
        show(sum(done.values()), 0)
    return whole


def _receive(end: Connection) -> Any:
    try:
        message = end.recv()
    except EOFError:
        raise ChildProcessError("a client process exited unexpectedly") from None
    if isinstance(message, Exception):
        raise message
    return message


# --- The client processes ---------------------------------------------------------------------------------------------


def _client(end: Connection, plan: Plan, number: int) -> None:
    """Run one client. This is the entry point of its process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and kills this process
    try:
        if plan.mode == "asyncio":
            with asyncio.Runner(loop_factory=exact_loop) as runner:
                tally = runner.run(_Async(end, plan, number).run())
        else:
            tally = _Blocking(end, plan, number).run()
        end.send(tally)
    except (EOFError, BrokenPipeError):
        return  # the parent has exited
    except Exception as error:  # noqa: BLE001 - the parent raises it
        end.send(error if isinstance(error, ZkvError) else RuntimeError(f"{type(error).__name__}: {error}"))


def exact_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop with precise timers.

    The timeout of select has a resolution of microseconds. That of epoll has milliseconds, which would delay every call
    of an open loop. With so few sockets, select is fast enough.
    """
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


class _Load:
    """Base class of the load clients."""

    def __init__(self, end: Connection, plan: Plan, number: int) -> None:
        self.plan = plan
        self.tally = Tally()
        self.choices = Choices(plan.workload, number)
        self._end = end
        self._number = number
        self._reported_ns = 0

    def begin(self) -> Pace:
        """Report readiness, wait for the start time, and return the schedule of calls."""
        plan = self.plan
        self._end.send("ready")
        self.tally.began_ns = self._end.recv()
        part = None if plan.operations is None else share(plan.operations, plan.clients, self._number)
        return Pace(
            self.tally.began_ns,
            size=1 if plan.mode == "asyncio" else plan.batch,
            seconds=plan.seconds,
            operations=part,
            per_s=None if plan.per_s is None else plan.per_s / plan.clients,
            shift=self._number / plan.clients,
        )

    def report_progress(self) -> int:
        """Report progress to the parent if that is due. Return the current time, which the caller needs anyway."""
        now_ns = time.monotonic_ns()
        if now_ns - self._reported_ns > PROGRESS_NS:
            self._reported_ns = now_ns
            self._end.send(self.tally.operations + self.tally.failures)
        return now_ns

    def finish(self, pace: Pace) -> Tally:
        """Complete and return the tally."""
        self.tally.skipped = pace.skipped
        self.tally.ended_ns = time.monotonic_ns()
        return self.tally

    def names(self) -> list[str]:
        """Return enough keys to open a connection to every node."""
        return [self.plan.workload.key(number) for number in range(min(self.plan.workload.keys, STEP_KEYS))]


class _Blocking(_Load):
    """A client that waits for each call."""

    def run(self) -> Tally:
        plan = self.plan
        with Client(plan.manager, timeout_s=plan.timeout_s, read=plan.read) as kv:
            kv.mget(self.names(), timeout_s=max(plan.timeout_s, READY_S / 2))
            call = {"one": self._single, "pipeline": self._pipeline, "batch": self._batch}[plan.mode]
            pace = self.begin()
            self._wait(Due(self.tally.began_ns, 0))
            for due in pace:
                self._wait(due)
                call(kv, due)
            return self.finish(pace)

    def _wait(self, due: Due) -> None:
        while (left_ns := due.at_ns - self.report_progress()) > 0:
            time.sleep(min(left_ns / SECOND_NS, SLEEP_S))

    def _single(self, kv: Client, due: Due) -> None:
        choices = self.choices
        tally = self.tally
        kind = GET if next(choices.reads) else PUT
        try:
            if kind is GET:
                if kv.get(next(choices.keys)) is None:
                    tally.missed += 1
            else:
                kv.put(next(choices.keys), next(choices.values))
        except ZkvError as error:
            tally.failed(kind, error)
        else:
            tally.succeeded(kind, time.monotonic_ns() - due.at_ns)

    def _batch(self, kv: Client, due: Due) -> None:
        choices = self.choices
        keys = [next(choices.keys) for _ in range(due.size)]
        if next(choices.reads):
            found = kv.mget(keys, return_exceptions=True)
            self.tally.took(GET, found, time.monotonic_ns() - due.at_ns)
        else:
            items = {key: next(choices.values) for key in keys}  # keys that were drawn twice are put once
            stored = kv.mput(items, return_exceptions=True)
            self.tally.took(PUT, stored, time.monotonic_ns() - due.at_ns)

    def _pipeline(self, kv: Client, due: Due) -> None:
        choices = self.choices
        pipeline = kv.pipeline(return_exceptions=True)
        reads = [next(choices.reads) for _ in range(due.size)]
        for read in reads:
            if read:
                pipeline.get(next(choices.keys))
            else:
                pipeline.put(next(choices.keys), next(choices.values))
        results = pipeline.execute()
        took_ns = time.monotonic_ns() - due.at_ns
        for kind, wanted in ((GET, True), (PUT, False)):
            self.tally.took(
                kind, [result for result, read in zip(results, reads, strict=True) if read is wanted], took_ns
            )


class _Async(_Load):
    """A client with many coroutines, each of which has one operation in flight."""

    async def run(self) -> Tally:
        plan = self.plan
        async with AsyncClient(plan.manager, timeout_s=plan.timeout_s, read=plan.read) as kv:
            await kv.mget(self.names(), timeout_s=max(plan.timeout_s, READY_S / 2))
            pace = self.begin()
            await self._wait(Due(self.tally.began_ns, 0))
            async with asyncio.TaskGroup() as group:
                for _ in range(plan.batch):
                    group.create_task(self._coroutine(kv, pace))
            return self.finish(pace)

    async def _wait(self, due: Due) -> None:
        while (left_ns := due.at_ns - self.report_progress()) > 0:
            await asyncio.sleep(min(left_ns / SECOND_NS, SLEEP_S))

    async def _coroutine(self, kv: AsyncClient, pace: Pace) -> None:
        choices = self.choices
        tally = self.tally
        for due in pace:
            await self._wait(due)
            kind = GET if next(choices.reads) else PUT
            try:
                if kind is GET:
                    if await kv.get(next(choices.keys)) is None:
                        tally.missed += 1
                else:
                    await kv.put(next(choices.keys), next(choices.values))
            except ZkvError as error:
                tally.failed(kind, error)
            else:
                tally.succeeded(kind, time.monotonic_ns() - due.at_ns)
