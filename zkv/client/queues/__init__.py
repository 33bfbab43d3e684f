"""Work queues with at-least-once delivery. One worker holds a job at a time, and must complete it before a timeout.

A queue is one collection, and its primary hands out the jobs (`zkv.core.node.collections.queues`). A worker may crash
between the work and its call of `done`, or may be paused past its timeout. A job can therefore be delivered again, but
`done` succeeds for only one worker.

- The `tries` of the worker's queue object apply, not the producer's. A `take` whose reply never arrives uses one.
- A forked child can complete a job that it is given. If it is forked inside `with job`, only the parent completes the
  job by leaving the block.
- A waiting worker renews its long poll at least every ten seconds, so it can take that long to notice a silent node.

work_queue      `WorkQueue` and `AsyncWorkQueue`
worker          takes, completes and releases jobs, for queues and for the consumer groups of streams
job             `Job` and its `with` block
causes          `JobError`, and the bytes in which a failed job stores it
tracebacks      shortens the traceback in these bytes
stops           tells a worker that is stopped from a job that fails, and limits the stops that use no attempt
delegation      a job that `zkv worker` holds and another process runs
several_queues  `put_to_all` and `wait_for_any`
transactional   the queues of a transaction
listing         lists the queues of a cluster, for the commands and the web page
inspection      shows the jobs of one queue to them
layout          the keys of a queue, and the rows of new jobs
"""

from zkv.client.queues.causes import JobError
from zkv.client.queues.job import Job, JobStatus
from zkv.client.queues.several_queues import put_to_all, wait_for_any
from zkv.client.queues.work_queue import AsyncWorkQueue, WorkQueue

__all__ = ["AsyncWorkQueue", "Job", "JobError", "JobStatus", "WorkQueue", "put_to_all", "wait_for_any"]
