"""Put and complete jobs as part of a transaction. The calls are blind, so they conflict with nothing."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import Any

from zkv.client.collections.base import bind, parts_of
from zkv.client.plans import Awaiting, Blocking, Step, operation
from zkv.client.recipes.queues.job import Job, checked_jobs
from zkv.client.recipes.queues.layout import QueueKeys, new_rows
from zkv.core.durations import Duration
from zkv.errors import Unsupported


class TransactionQueueOperations:
    """The implementation that `TransactionQueue` and `AsyncTransactionQueue` share."""

    def __init__(self, transaction: Any, name: str) -> None:
        self.name = name
        self._owner, self._key = transaction, QueueKeys(name).collection

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._owner!r}, {self.name!r})"

    @operation
    def put(self, value: Any, *, delay_s: Duration = 0.0, priority: int = 0) -> Generator[Step, Any, str]:
        """Add a job when the transaction commits, and return its id. The arguments are those of `WorkQueue.put`.

        >>> name = kv.transact(lambda tx: tx.queue("jobs").put("urgent", priority=1))
        """
        return (yield from self._put_steps([value], delay_s, priority))[0]

    @operation
    def put_many(
        self, values: Iterable[Any], *, delay_s: Duration = 0.0, priority: int = 0
    ) -> Generator[Step, Any, list[str]]:
        """Add one job for each value when the transaction commits, and return a list of their ids.

        >>> len(kv.transact(lambda tx: tx.queue("jobs").put_many(range(3))))
        3
        """
        return self._put_steps(values, delay_s, priority)

    @operation
    def done(self, *jobs: Job) -> Generator[Step, Any, None]:
        """Remove the given jobs when the transaction commits.

        If one of them has been completed, released or taken by another worker, `transact` raises LockLost and writes
        nothing. The writes of the transaction therefore take effect at most once for each job.

        >>> name = kv.queue("jobs").put(5)
        >>> with kv.queue("jobs").take() as job:
        ...     total, _ = kv.transact(lambda tx: (tx.incr("total", job.value), tx.queue("jobs").done(job)))
        """
        checked = checked_jobs(jobs, self.name, self._owner._client.namespace)
        for job in checked:
            if type(job._claim) is not int:
                raise Unsupported(f"{job} is stored in the format of zkv 0.1: complete it outside the transaction")
            job._may_be_committed = True
        yield from self._call("done", [(job.id.encode(), job._claim) for job in checked], True)

    def _put_steps(self, values: Iterable[Any], delay_s: Duration, priority: int) -> Generator[Step, Any, list[str]]:
        rows = new_rows(self._owner._codec, values, delay_s, priority)
        yield from self._call("put", rows)
        return [row.id.decode() for row in rows]

    def _call(self, verb: str, items: Sequence[Any], *arguments: Any) -> Generator[Step, Any, None]:
        for part in parts_of(items):
            yield from self._owner._call_collection(self._key, (f"queue.{verb}", part, *arguments), is_blind=True)


class TransactionQueue(TransactionQueueOperations, Blocking):
    """A work queue within a transaction.

    >>> name = kv.transact(lambda tx: tx.queue("jobs").put("hello"))
    """


class AsyncTransactionQueue(TransactionQueueOperations, Awaiting):
    """A `TransactionQueue` whose methods are coroutines."""


bind(TransactionQueue, AsyncTransactionQueue)
