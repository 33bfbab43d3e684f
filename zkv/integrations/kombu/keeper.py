"""The unacknowledged messages of one connection, and the thread that renews them and the connection's queues."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from multiprocessing.util import Finalize
from typing import Final, TypeVar

from zkv import Job, WorkQueue
from zkv.client.internal.claims import claim_end_s, queue_of
from zkv.client.internal.recipes import RETRY_S
from zkv.errors import TimedOut, Unavailable, ZkvError
from zkv.integrations.kombu.topology import Topology, logger
from zkv.runtime.clock import now_s

CHECK_S: Final = 2.0
"""The longest interval at which the thread looks for vanished declarations and for a forgotten connection."""

T = TypeVar("T")


class Keeper:
    """Keeps the jobs that a connection holds hidden from other consumers.

    It refers to its `owner` only weakly. If the owner is garbage-collected or the process exits, it releases the jobs.
    """

    def __init__(self, owner: object, topology: Topology) -> None:
        self._owner = weakref.ref(owner)
        self._topology = topology
        self._hide_s = topology.hide_s
        self._jobs: dict[str, Job] = {}
        """Delivery tag -> its job."""
        self._retry_until_s = inf
        self._closed = threading.Event()
        self._at_exit: Finalize[None] | None = None

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed.is_set()

    def start(self) -> None:
        """Start the thread unless it is running. A connection that only publishes needs none."""
        if self._at_exit is None:
            self._at_exit = Finalize(None, self.close, exitpriority=1)  # unlike atexit, this covers a pool's processes
            threading.Thread(target=self._run, name="zkv-kombu-keeper", daemon=True).start()

    def close(self) -> None:
        """Stop the thread and release all jobs."""
        self._closed.set()
        if self._at_exit is not None:
            self._at_exit.cancel()
        with suppress(ZkvError):  # the jobs become ready when they time out
            self.release(list(self._jobs))

    def hold(self, tag: str, job: Job) -> None:
        """Keep a job hidden until `complete` or `release` is called with its tag."""
        self._jobs[tag] = job
        self.start()

    def complete(self, tags: Sequence[str]) -> None:
        """Remove the jobs from their queues. If this fails, they are redelivered after `hide_s`."""
        self._end(tags, lambda queue, jobs: queue.done(*jobs))

    def release(self, tags: Sequence[str]) -> None:
        """Make the jobs ready again, in their former places."""
        self._end(tags, lambda queue, jobs: queue.release(*jobs))

    def _end(self, tags: Sequence[str], end: Callable[[WorkQueue, list[Job]], int]) -> None:
        try:
            for queue, jobs in _by_queue(filter(None, map(self._jobs.get, tags))).items():
                self.with_retries(partial(end, queue, jobs))
        finally:
            for tag in tags:
                self._jobs.pop(tag, None)

    def with_retries(self, work: Callable[[], T]) -> T:
        """Call `work` and return its result. While jobs are held, retry through an outage of up to `hide_s` / 2.

        This survives a restart of the cluster. On an error, Celery would drop the connection and all its messages. A
        first timeout is always retried, because its cause may be a pause of this process.
        """
        is_first = True
        while True:
            try:
                result = work()
            except (Unavailable, TimedOut) as error:
                self._retry_until_s = min(self._retry_until_s, now_s() + self._hide_s / 2)
                may_be_pause = is_first and isinstance(error, TimedOut)
                is_first = False
                if self.is_closed:
                    raise
                may_retry = may_be_pause or (self._jobs and now_s() <= self._retry_until_s)
                if not may_retry:
                    raise
                time.sleep(RETRY_S)
            else:
                self._retry_until_s = inf
                return result

    def _run(self) -> None:
        while not self._closed.wait(min(CHECK_S, self._hide_s / 8)):
            if self._owner() is None:
                self.close()
                return
            self._extend_due_jobs()
            with suppress(ZkvError):
                self._topology.maintain()

    def _extend_due_jobs(self) -> None:
        due_s = now_s() + self._hide_s * 3 / 4
        due = {tag: job for tag, job in self._jobs.copy().items() if claim_end_s(job) < due_s}
        overdue = {tag: job for tag, job in due.items() if claim_end_s(job) < now_s()}
        for queue, jobs in _by_queue(due.values()).items():
            with suppress(ZkvError):
                self.with_retries(partial(queue.extend, *jobs))
                of_queue = {tag: job for tag, job in overdue.items() if queue_of(job).name == queue.name}
                lost = [tag for tag, job in of_queue.items() if claim_end_s(job) < due_s]
                count = sum(self._jobs.pop(tag, None) is not None for tag in lost)
                if count:
                    logger.warning(
                        "%d unacknowledged messages of %r have gone to another consumer, because this process was "
                        "paused, busy or disconnected for too long. Raise the transport option hide_s.",
                        count,
                        queue.name,
                    )


def _by_queue(jobs: Iterable[Job]) -> dict[WorkQueue, list[Job]]:
    """Group jobs by their queue, which may be represented by several objects."""
    groups: dict[str, list[Job]] = {}
    for job in jobs:
        groups.setdefault(queue_of(job).name, []).append(job)
    return {queue_of(group[0]): group for group in groups.values()}
