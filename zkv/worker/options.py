"""The options of a worker, which the supervisor passes on to its children."""

from __future__ import annotations

from dataclasses import dataclass

from zkv import AsyncGroup, AsyncWorkQueue, Group, Job, WorkQueue
from zkv.client import AsyncClient, Client
from zkv.client.internal.queues import JobSource
from zkv.runtime.logs.options import LogOptions


@dataclass(frozen=True)
class WorkerOptions:
    """See `zkv worker --help`."""

    function: str
    codec: str | None
    sources: tuple[JobSource, ...]
    from_start: bool
    concurrency: int
    tries: int
    backoff_s: float
    hide_s: float
    time_limit_s: float | None
    burst: bool
    logs: LogOptions
    max_jobs: int | None = None

    def is_last_attempt(self, job: Job) -> bool:
        """Return whether a job that this worker has taken becomes a dead letter if it fails."""
        return job.tries >= self.tries

    def blocking_queue(self, kv: Client, source: JobSource) -> WorkQueue | Group:
        """Return the queue or group of a source, without a request."""
        if source.stream is None:
            return WorkQueue(kv, source.name, self.hide_s, self.tries, self.backoff_s)
        return Group(kv, source.stream, source.name, self.from_start, self.hide_s, self.tries, self.backoff_s)

    def async_queue(self, kv: AsyncClient, source: JobSource) -> AsyncWorkQueue | AsyncGroup:
        """Like `blocking_queue`, for asyncio."""
        if source.stream is None:
            return AsyncWorkQueue(kv, source.name, self.hide_s, self.tries, self.backoff_s)
        return AsyncGroup(kv, source.stream, source.name, self.from_start, self.hide_s, self.tries, self.backoff_s)
