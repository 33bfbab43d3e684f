"""A bounded pool of background threads for jobs that may block, such as name lookups.

Invariant: a job cannot hang a forked child. It imports nothing, because the child would inherit the module's lock, and
it gets no thread in a process that forks without the GIL (see `start_job`).

Threads exist only while there are jobs, and the process does not wait for them when it exits. A signal handler may
interrupt the caller at any line, so a lock could deadlock. Instead, each change to shared state is a single dictionary
operation. To run a job, a thread must first claim one of `THREADS` numbered *slots*; it exits if none is free.
"""

from __future__ import annotations

import _thread
import encodings.idna  # noqa: F401 - `socket` would import it in a job
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

THREADS: Final = 8
QUEUE_LIMIT: Final = 16_384


def start_job(job: Callable[[], None]) -> None:
    """Run a job in a new thread, or drop it if none can be started. In uWSGI's master, run it in the calling thread.

    That master imports the application, releases the GIL, and forks. If a thread takes the GIL in between, the worker
    waits for it forever.
    """
    if is_uwsgi_master():
        job()
        return
    with suppress(RuntimeError):  # no thread is available, or the interpreter is exiting
        _thread.start_new_thread(job, ())  # an interrupt could corrupt the bookkeeping of `threading`


def is_uwsgi_master() -> bool:
    """Return whether uWSGI may fork workers from this process."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):  # an application's own module may have that name
        return False
    return not (uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler())


class Workers:
    """Runs at most `THREADS` jobs at a time, oldest first, and at most one for each key."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._queue: dict[str, Callable[[], None]] = {}
        self._running: dict[str, object] = {}
        """By key, an object that identifies the thread that is running its job."""
        self._slots: dict[int, object] = {}
        """By slot number, the thread that has claimed the slot."""

    def has_job(self, key: str) -> bool:
        """Return whether a job with this key is queued or running."""
        self._notice_fork()
        return key in self._queue or key in self._running

    def submit(self, key: str, job: Callable[[], None]) -> None:
        """Queue a job, replacing any queued job with the same key.

        The job is silently dropped if one with this key is running or the queue is full. The caller must submit it
        again if it is still needed.
        """
        self._notice_fork()
        if key in self._running or len(self._queue) >= QUEUE_LIMIT:
            return
        is_new = key not in self._queue
        self._queue[key] = job
        if is_new:
            # Start a thread if a slot is free, unless more than `THREADS` jobs are queued: threads were started for
            # the earlier jobs, although they may not have claimed their slots yet.
            needs_thread = len(self._slots) < THREADS and len(self._queue) <= THREADS
        else:
            needs_thread = not self._slots
        if needs_thread:
            # If no thread can be started, the next `submit` tries again.
            start_job(partial(_work, self._queue, self._running, self._slots))

    def _notice_fork(self) -> None:
        """Drop the parent's jobs after a fork, because their threads do not exist in the child.

        This compares process ids, because a fork made by C code bypasses the hooks of `os.register_at_fork`.
        """
        if self._pid != os.getpid():
            self._queue = {}
            self._running = {}
            self._slots = {}
            self._pid = os.getpid()


def _work(queue: dict[str, Callable[[], None]], running: dict[str, object], slots: dict[int, object]) -> None:
    """Run queued jobs until this thread finds no job or no free slot. This is the body of each thread."""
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
                job = queue.pop(key, None)
                if job is not None:
                    job()
            finally:
                del running[key]
        finally:
            del slots[slot]
