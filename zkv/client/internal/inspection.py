"""Shows and changes the jobs of one queue or consumer group."""

from zkv.client.queues.inspection import PAGE_JOBS, JobInfo, QueueInspector
from zkv.client.streams.inspection import GroupInspector
