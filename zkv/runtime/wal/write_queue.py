"""Queue all changes of a running node's WAL, so that its event loop never waits for the disk (SAFETY 34).

The loop adds *jobs*: appends, new segments, retirements and markers. A `DiskThread` runs all jobs that wait as one
*round*, in order. With the durability "disk", the round ends with one sync. The loop then reports the results to the
core, and starts the next round. The records of the steps in between stay in the core, and become a single append.

An append that finds no room ends its round. It and the later jobs then wait until `resume` is called.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from zkv.core.node.wal.port import Append, WalPort
from zkv.runtime.files.disk_thread import DiskThread
from zkv.runtime.wal.space import NoRoom
from zkv.runtime.wal.writer import WalWriter

Location = tuple[int, int]


@dataclass(slots=True)
class _Job:
    """One call of the writer."""

    run: Callable[[], Location | None]
    append: Append | None = None
    """What `run` writes, if the core must be told its location."""
    location: Location | None = None
    is_done: bool = False


class WriteQueue:
    """The jobs of one WAL. Only the event loop may call the methods."""

    def __init__(self, wal: WalWriter, node: WalPort, thread: DiskThread | None = None) -> None:
        """Without a `thread`, each job runs as soon as it is added."""
        self._wal = wal
        self._node = node
        self._thread = thread
        self._jobs: deque[_Job] = deque()
        """The jobs of the present round, and those that wait."""
        self._added = self._awaited = 0
        """The number of jobs so far, and of those that are awaited."""
        self._held = wal.retired.held
        """The segments of stale copies that the writer has been told to keep, or will be."""
        self.bytes = 0
        """The size of the appends among the jobs."""
        self.lacking_bytes = 0
        """The size of the append that has found no room, or 0 if there is none."""
        self._refused: _Job | None = None
        """The job at which the last round has ended for lack of room."""
        self._is_stopped = False
        """Whether no round may start until `resume`."""
        self.uses_both_reserves = False
        """Whether all appends may use the reserve for compaction."""

    @property
    def has_jobs(self) -> bool:
        """Whether some job runs or waits."""
        return bool(self._jobs)

    @property
    def is_running(self) -> bool:
        """Whether a round is in progress."""
        return self._thread is not None and self._thread.is_busy

    @property
    def is_awaited(self) -> bool:
        """Whether some work cannot continue before the end of a round."""
        return self._added - len(self._jobs) < self._awaited

    # --- adding jobs --------------------------------------------------------------------------------------------------

    def append(self, *, both_reserves: bool = False) -> int:
        """Queue the node's records, and return their size."""
        append = self._node.take_append()
        if append is None:
            return 0
        wal = self._wal
        needs_sync = self._node.take_sync_request()
        self._add(_Job(partial(self._write, append.body, both_reserves, needs_sync), append))
        if wal.claim_roll(self.bytes):
            self.roll()
        return len(append.body)

    def call(self, function: Callable[[], None]) -> None:
        """Queue a call after the node's records, unless it is queued already."""
        if not any(job.run == function for job in self._jobs):
            self.append()
            self._add(_Job(function))

    def roll(self) -> None:
        """Queue the start of a new segment."""
        self.append()  # the header describes the state after these records
        self._add(_Job(partial(self._wal.roll, self._node.segment_header())))

    def hold_segments(self) -> None:
        """Tell the writer which segments the stale copies need, after the records that have changed them."""
        held = self._node.held_segments()
        if held == self._held:
            return
        self._held = held
        hold = partial(self._wal.retired.hold, held)
        if self._is_stopped:  # a discarded copy may provide the room that the appends wait for
            hold()
        self.call(hold)

    def retire(self, before: int) -> Iterator[None]:
        """Retire the segments below `before` once the jobs so far are done, and yield until that is done too."""
        yield from self.until_done()
        while self._node.has_unended_copies and self._wal.failure is None:
            self.append()
            yield
            yield from self.until_done()
        if self._wal.failure is None:
            self.hold_segments()
            self._node.on_segments_dropped(before)
            self.call(partial(self._wal.retire, before))
            yield from self.until_done()

    def until_done(self) -> Iterator[None]:
        """Yield until the jobs that were added so far are done."""
        self._awaited = self._added
        while self.is_awaited:
            yield

    def _add(self, job: _Job) -> None:
        self._jobs.append(job)
        self._added += 1
        if job.append is not None:
            self.bytes += len(job.append.body)
        if self._thread is None:
            self.start()

    # --- rounds -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a round if jobs wait, and nothing prevents it."""
        if not self._jobs or self._is_stopped or self.is_running:
            return
        work = partial(self._run, list(self._jobs))
        if self._thread is None:
            work()
            self._report()
        else:
            self._thread.start(work)

    def finish(self) -> None:
        """Wait for the end of the round, and report its results to the core."""
        assert self._thread is not None
        self._thread.finish()
        self._report()

    def resume(self) -> None:
        """Let the next round repeat the append that has found no room."""
        self._is_stopped = False

    def _report(self) -> None:
        jobs = self._jobs
        while jobs and jobs[0].is_done:
            job = jobs.popleft()
            self.lacking_bytes = 0
            if job.append is not None:
                self.bytes -= len(job.append.body)
                if job.location is not None:  # otherwise the WAL has failed, and the node is about to exit
                    self._node.on_appended(job.append, job.location)
        if jobs and jobs[0] is self._refused:
            assert jobs[0].append is not None, "only an append raises NoRoom"
            self.lacking_bytes = len(jobs[0].append.body)
            self._is_stopped = True

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _run(self, jobs: list[_Job]) -> None:
        wal = self._wal
        self._refused = None
        with wal.watchdog.writes:
            for job in jobs:
                try:
                    job.location = job.run()
                except NoRoom:
                    self._refused = job
                    break
                job.is_done = True
            if wal.durability == "disk":
                wal.sync()

    def _write(self, body: bytes, both_reserves: bool, needs_sync: bool) -> Location | None:
        location = self._wal.append(body, both_reserves=both_reserves or self.uses_both_reserves)
        if needs_sync:
            self._wal.request_sync()
        return location
