"""Run the workers of a chaos test, each in its own process.

A worker runs until it is told to stop, and then sends a report. If it fails, the report has the reason. A worker exits
by itself if its parent dies.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tests.chaos.outages import SLOT_MS, Calls, Slot
from tests.chaos.recorder import Recorder
from zkv.errors import OutOfMemory, ProtocolError, UsageError, ZkvError

TIMEOUT_S: Final = 6.0
"""Timeout of most calls. A generation of keys is deleted only when it has been unused for longer than this."""
SLOW_CALL_MS: Final = 2000.0
"""Small calls that take longer than this are reported individually."""
EXIT_TIMEOUT_S: Final = 90.0
"""Time limit for a worker to start, and to exit once it is told to."""
READY: Final = "ready"


@dataclass(frozen=True)
class WorkerJob:
    """The parameters of a worker."""

    name: str
    manager: str
    directory: Path
    """The directory for the records of its cluster."""
    began_ns: int
    """The start of the test, as `time.monotonic_ns()`."""
    seed: int
    generation_s: float
    """Time after which the workers move on to a new set of keys, a *generation*. Each is used for twice this time."""
    kinds: dict[str, int]
    """Kind of key -> number of such keys in a generation."""
    per_s: float = 0.0
    """The approximate number of calls per second."""
    cluster: int = 0
    """The id of its cluster."""
    other_manager: str = ""
    """The manager of the cluster into which dumps are loaded."""
    shards: int = 0
    large: bool = False
    """Whether values are large."""


@dataclass
class WorkerReport:
    """What a worker reports when it exits."""

    name: str
    counts: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    """Number of errors by type. Errors with an unknown outcome are counted separately."""
    slots: dict[Slot, Calls] = field(default_factory=dict)
    """The small calls, by when they started and how they ended."""
    longest_ms: float = 0.0
    """Duration of the longest successful call."""
    longest_what: str = ""
    waits: list[tuple[float, str]] = field(default_factory=list)
    """(duration in milliseconds, description) of each slow small call."""
    failure: str = ""
    """Why the worker failed, usually a traceback; empty if it did not."""


class Worker:
    """Base class of the workers. The threads of a process share one worker, with its recorder and its report."""

    def __init__(self, job: WorkerJob) -> None:
        self.job = job
        self.rng = random.Random(f"{job.seed} {job.name}")
        self.recorder = Recorder(job.directory, job.name, job.began_ns)
        self.report = WorkerReport(job.name)
        self.stopped = threading.Event()
        self._lock = threading.Lock()
        self._values = 0

    def run(self) -> None:
        """Work until `stopped` is set."""
        raise NotImplementedError

    def on_stop(self, message: Any) -> None:
        """Handle the message that tells the worker to stop."""

    def generation(self) -> int:
        """Return the number of the current generation of keys."""
        return int(self.recorder.now_ms() / 1000 / self.job.generation_s)

    def pick(self, kind: str, rng: random.Random) -> Any:
        """Return a random key of this kind, from the current generation or the previous one."""
        generation = self.generation()
        if rng.random() < 0.2:
            generation -= 1
        generation = max(0, generation)
        key = f"{kind}-{generation:04d}-{rng.randrange(self.job.kinds[kind])}"
        return key.encode() if kind == "raw" else key

    def new_value_name(self) -> str:
        """Return a name for a value that is unique in the whole test."""
        with self._lock:
            self._values += 1
            return f"{'big' if self.job.large else ''}{self.job.name}.{self._values}"

    def record_success(self, what: str, began_ms: float) -> None:
        """Count a call that succeeded."""
        took_ms = self.recorder.now_ms() - began_ms
        with self._lock:
            self.report.counts[what] += 1
            if took_ms > self.report.longest_ms:
                self.report.longest_ms = took_ms
                self.report.longest_what = f"{what} at {began_ms / 1000:.1f} s"

    def record_latency(self, what: str, began_ms: float, error: ZkvError | None = None) -> None:
        """Record the duration of a small call, and whether it has failed with an `error`."""
        took_ms = self.recorder.now_ms() - began_ms
        slot = Slot(int(began_ms / SLOT_MS), has_failed=error is not None)
        call = Calls(took_ms, failed=0 if error is None else 1)
        with self._lock:
            self.report.slots[slot] = call.joined(self.report.slots.get(slot, Calls()))
        if took_ms > SLOW_CALL_MS:
            end = f" FAILED: {type(error).__name__}: {error}" if error else ""
            self.report.waits.append((took_ms, f"{self.job.name}: {what} at {began_ms / 1000:.1f} s{end}"))

    def record_error(self, what: str, error: ZkvError) -> None:
        """Count an error. Some types of errors are violations, because no fault justifies them."""
        doubt = ", outcome unknown" if error.outcome_unknown else ""
        with self._lock:
            self.report.errors[f"{type(error).__name__}{doubt}"] += 1
        if isinstance(error, ProtocolError | UsageError) or type(error) is ZkvError:
            self.recorder.violation("unexpected-error", f"{what}: {type(error).__name__}: {error}")
        if isinstance(error, OutOfMemory):
            self.recorder.note("noted", text=f"{what}: {error}", at_ms=self.recorder.now_ms())

    def spawn(self, *targets: Callable[[], None]) -> None:
        """Run functions in threads and wait for all of them. An exception in one stops the whole worker."""
        threads = [threading.Thread(target=self._guarded, args=(target,), daemon=True) for target in targets]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _guarded(self, target: Callable[[], None]) -> None:
        try:
            target()
        except Exception:  # noqa: BLE001 - the traceback goes into the report
            self.report.failure = self.report.failure or traceback.format_exc()
            self.stopped.set()


class WorkerPool:
    """The worker processes of a test. As a context manager, it kills those that still run on exit."""

    def __init__(self) -> None:
        self._workers: dict[str, tuple[Any, Connection]] = {}
        self._ready: set[str] = set()

    def start(self, kind: type[Worker], job: WorkerJob) -> None:
        """Start a worker in a new process."""
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        process = context.Process(target=_main, args=(theirs, kind, job), daemon=True)
        resource_tracker.ensure_running()  # first, because starting it unblocks SIGINT
        # The worker inherits this mask, which protects it from Ctrl-C until it has left our process group.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        theirs.close()
        self._workers[job.name] = process, ours

    def wait_ready(self) -> None:
        """Wait until all workers have started."""
        for name in self._workers:
            if not self.is_ready(name, EXIT_TIMEOUT_S):
                raise RuntimeError(f"worker {name} did not start")

    def is_ready(self, name: str, timeout_s: float = 0.0) -> bool:
        """Return whether a worker has started, after waiting up to `timeout_s` for it."""
        end = self._workers[name][1]
        with suppress(EOFError, OSError):  # the process has exited
            if name not in self._ready and end.poll(timeout_s) and end.recv() == READY:
                self._ready.add(name)
        return name in self._ready

    def send_signal(self, name: str, number: int) -> None:
        """Send a signal to a worker, unless it has exited."""
        process = self._workers[name][0]
        if process.is_alive():
            os.kill(process.pid, number)

    def kill(self, name: str) -> None:
        """Kill a worker and forget it."""
        process, end = self._workers.pop(name)
        self._ready.discard(name)
        process.kill()
        process.join()
        process.close()
        end.close()

    def exited(self) -> list[str]:
        """Return the names of the workers that have stopped without being told to, which indicates a failure."""
        return [
            name
            for name, (process, end) in self._workers.items()
            if (self.is_ready(name) and end.poll(0)) or not process.is_alive()
        ]

    def stop(self, names: list[str], message: Any = None) -> list[WorkerReport]:
        """Tell workers to stop, and return their reports."""
        for name in names:
            try:
                self._workers[name][1].send(message)
            except OSError:
                pass  # the process has already exited
        return [self._report_of(name) for name in names]

    def _report_of(self, name: str) -> WorkerReport:
        self.is_ready(name, EXIT_TIMEOUT_S)  # a worker that has just been started sends `READY` first
        process, end = self._workers.pop(name)
        try:
            if end.poll(EXIT_TIMEOUT_S):
                report: WorkerReport = end.recv()
                process.join(EXIT_TIMEOUT_S)
                return report
            failure = f"it did not exit within {EXIT_TIMEOUT_S:g} s"
        except EOFError:
            failure = "it exited without a report"
        process.kill()
        return WorkerReport(name, failure=failure)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process, _ in self._workers.values():
            process.kill()
        for process, end in self._workers.values():
            process.join()
            end.close()


def _main(end: Connection, kind: type[Worker], job: WorkerJob) -> None:
    """Run a worker. This is the entry point of its process."""
    os.setpgrp()  # only the parent receives Ctrl-C; it then stops this worker, which stops its subprocesses
    worker = kind(job)

    def listen() -> None:
        try:
            worker.on_stop(end.recv())
        except EOFError:
            os._exit(1)  # the parent has died, and its clusters with it
        worker.stopped.set()

    end.send(READY)
    threading.Thread(target=listen, daemon=True).start()
    try:
        worker.run()
    except Exception:  # noqa: BLE001 - the traceback goes into the report
        worker.report.failure = traceback.format_exc()
    worker.recorder.close()
    worker.report.counts.update(worker.recorder.counts)
    end.send(worker.report)
