"""The client processes of a campaign. Each works until it is told to stop, and then sends a report.

A process that fails reports why. A process whose parent has died ends by itself.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from zkv.bench.chaos.outages import SLOT_MS
from zkv.bench.chaos.recorder import Recorder
from zkv.errors import OutOfMemory, ProtocolError, UsageError, ZkvError

TIMEOUT_S: Final = 6.0
"""Deadline of most calls. A generation of keys is deleted only when more time than this has passed since its last
use."""
SLOW_CALL_MS: Final = 2000.0
"""Calls for a few keys that take longer than this are reported one by one."""
EXIT_TIMEOUT_S: Final = 90.0
"""How long a process may take to end once it is told to."""
READY: Final = "ready"


@dataclass(frozen=True)
class Job:
    """What a process has to do."""

    name: str
    manager: str
    directory: Path
    """Where the records of its cluster go."""
    began_ns: int
    seed: int
    generation_s: float
    """Time from one generation of keys to the next. Each generation is used for twice as long."""
    kinds: dict[str, int]
    """Kinds of keys, and how many of each a generation has."""
    per_s: float = 0.0
    """About how many calls the process makes a second."""
    cluster: int = 0
    """Id of its cluster."""
    other_manager: str = ""
    """Manager of the cluster that dumps are loaded into."""
    shards: int = 0
    large: bool = False
    """Whether values are large."""


@dataclass
class Report:
    """What a process reports at its end."""

    name: str
    counts: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    """Number of errors by type; those with an unknown outcome are counted separately."""
    slots: dict[int, float] = field(default_factory=dict)
    """Hundredth of a second -> how long the longest of the calls for a few keys took that began in it, in
    milliseconds."""
    longest_ms: float = 0.0
    """Longest call that succeeded."""
    longest_what: str = ""
    waits: list[tuple[float, str]] = field(default_factory=list)
    """Calls for a few keys that took long: time taken in milliseconds, and which call it was and how it ended."""
    failure: str = ""
    """Why the process could not go on, mostly a traceback; empty if it could."""


class Worker:
    """The work of one process, with its recorder and its report. The threads of the process share it."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.rng = random.Random(f"{job.seed} {job.name}")
        self.recorder = Recorder(job.directory, job.name, job.began_ns)
        self.report = Report(job.name)
        self.stopped = threading.Event()
        self._lock = threading.Lock()
        self._values = 0

    def run(self) -> None:
        """Work until `stopped`."""
        raise NotImplementedError

    def on_stop(self, message: Any) -> None:
        """Called with the message that tells the process to stop."""

    def generation(self) -> int:
        """Number of the current generation of keys."""
        return int(self.recorder.now_ms() / 1000 / self.job.generation_s)

    def pick(self, kind: str, rng: random.Random) -> Any:
        """A random key of a kind, from this generation or the one before."""
        generation = max(0, self.generation() - (rng.random() < 0.2))
        key = f"{kind}-{generation:04d}-{rng.randrange(self.job.kinds[kind])}"
        return key.encode() if kind == "raw" else key

    def new_value_name(self) -> str:
        """A name for a value that nobody has put before."""
        with self._lock:
            self._values += 1
            return f"{'big' if self.job.large else ''}{self.job.name}.{self._values}"

    def record_success(self, what: str, began_ms: float) -> None:
        """Count a call that succeeded."""
        took_ms = self.recorder.now_ms() - began_ms
        with self._lock:
            self.report.counts[what] += 1
            if took_ms > self.report.longest_ms:
                self.report.longest_ms, self.report.longest_what = took_ms, f"{what} at {began_ms / 1000:.1f} s"

    def record_latency(self, what: str, began_ms: float, error: ZkvError | None = None) -> None:
        """Note how long a call for a few keys took, whether it succeeded or not."""
        took_ms = self.recorder.now_ms() - began_ms
        slot = int(began_ms / SLOT_MS)
        with self._lock:
            self.report.slots[slot] = max(took_ms, self.report.slots.get(slot, 0.0))
        if took_ms > SLOW_CALL_MS:
            end = f": {type(error).__name__}: {error}" if error else ""
            self.report.waits.append((took_ms, f"{self.job.name}: {what} at {began_ms / 1000:.1f} s{end}"))

    def record_error(self, what: str, error: ZkvError) -> None:
        """Count an error. Some types of errors are violations, whatever happens to the cluster."""
        doubt = ", outcome unknown" if error.outcome_unknown else ""
        with self._lock:
            self.report.errors[f"{type(error).__name__}{doubt}"] += 1
        if isinstance(error, ProtocolError | UsageError) or type(error) is ZkvError:
            self.recorder.violation(f"{what}: {type(error).__name__}: {error}")
        if isinstance(error, OutOfMemory):
            self.recorder.note("noted", text=f"{what}: {error}", at_ms=self.recorder.now_ms())

    def spawn(self, *targets: Callable[[], None]) -> None:
        """Run functions in threads until all have ended. An exception in one stops the whole process's work."""
        threads = [threading.Thread(target=self._guarded, args=(target,), daemon=True) for target in targets]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _guarded(self, target: Callable[[], None]) -> None:
        try:
            target()
        except Exception:  # noqa: BLE001 - whatever it is, the report tells
            self.report.failure = self.report.failure or traceback.format_exc()
            self.stopped.set()


class WorkerPool:
    """A context manager that kills processes which still run at its end."""

    def __init__(self) -> None:
        self._workers: dict[str, tuple[Any, Connection]] = {}

    def start(self, kind: type[Worker], job: Job) -> None:
        """Start a process."""
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        process = context.Process(target=_main, args=(theirs, kind, job), daemon=True)
        process.start()
        theirs.close()
        self._workers[job.name] = process, ours

    def wait_ready(self) -> None:
        """Wait until all processes work."""
        for name, (_, end) in self._workers.items():
            if not end.poll(EXIT_TIMEOUT_S) or end.recv() != READY:
                raise RuntimeError(f"{name} did not begin")

    def exited(self) -> list[str]:
        """Names of processes that have ended by themselves. None should."""
        return [name for name, (process, end) in self._workers.items() if end.poll(0) or not process.is_alive()]

    def stop(self, names: list[str], message: Any = None) -> list[Report]:
        """Tell processes to stop, and return their reports."""
        for name in names:
            try:
                self._workers[name][1].send(message)
            except OSError:
                pass  # the process has ended already
        return [self._report_of(name) for name in names]

    def _report_of(self, name: str) -> Report:
        process, end = self._workers.pop(name)
        try:
            if end.poll(EXIT_TIMEOUT_S):
                report: Report = end.recv()
                process.join(EXIT_TIMEOUT_S)
                return report
            failure = f"it did not end within {EXIT_TIMEOUT_S:g} s"
        except EOFError:
            failure = "it died"
        process.kill()
        return Report(name, failure=failure)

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


def _main(end: Connection, kind: type[Worker], job: Job) -> None:
    """Run a worker in its own process."""
    os.setpgrp()  # Ctrl-C reaches only the parent, which ends this process, and lets it end its commands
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
    except Exception:  # noqa: BLE001 - whatever it is, the report tells
        worker.report.failure = traceback.format_exc()
    worker.recorder.close()
    worker.report.counts.update(worker.recorder.counts)
    end.send(worker.report)
