"""A bounded pool of background threads for jobs that may block, such as name lookups.

Threads exist only while there are jobs, and the process does not wait for them when it exits. A signal handler may
interrupt the caller at any line, so there is no lock: each shared change is one dictionary operation, and a thread
claims its slot itself.
"""

from __future__ import annotations

import _thread
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

THREADS: Final = 8
QUEUE_LIMIT: Final = 16_384


class Workers:
    """Runs at most `THREADS` jobs at a time, oldest first, and at most one for each key."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._queue: dict[str, Callable[[], None]] = {}
        self._running: dict[str, object] = {}
        """The thread that runs each key's job."""
        self._slots: dict[int, object] = {}

    def has_job(self, key: str) -> bool:
        """Return whether a job with this key is queued or running."""
        self._notice_fork()
        return key in self._queue or key in self._running

    def submit(self, key: str, job: Callable[[], None]) -> None:
        """Queue a job, unless one with this key is running or the queue is full. The caller resubmits it if
        necessary.
        """
        self._notice_fork()
        if key in self._running or len(self._queue) >= QUEUE_LIMIT:
            return
        is_new = key not in self._queue
        self._queue[key] = job
        # A longer queue has its threads already, even if they have not claimed their slots yet.
        if (len(self._slots) < THREADS and len(self._queue) <= THREADS) if is_new else not self._slots:
            with suppress(RuntimeError):  # no thread can be started: the next `submit` tries again
                _thread.start_new_thread(_work, (self._queue, self._running, self._slots))

    def _notice_fork(self) -> None:
        """Drop the parent's jobs after a fork, because their threads do not exist here. A fork made in C runs no
        hook.
        """
        if self._pid != os.getpid():
            self._queue, self._running, self._slots = {}, {}, {}
            self._pid = os.getpid()


def _work(queue: dict[str, Callable[[], None]], running: dict[str, object], slots: dict[int, object]) -> None:
    thread = object()
    # The queue is checked after the slot is released, so a job that found all slots taken is not left behind.
    while queue:
        slot = next((slot for slot in range(THREADS) if slots.setdefault(slot, thread) is thread), None)
        if slot is None:
            return
        try:
            key = next((key for key in list(queue) if running.setdefault(key, thread) is thread), None)
            if key is None:
                return  # other threads are taking the remaining jobs
            try:
                if (job := queue.pop(key, None)) is not None:
                    job()
            finally:
                del running[key]
        finally:
            del slots[slot]
