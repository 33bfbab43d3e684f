"""Lists the queues and the consumer groups of a cluster, with the numbers of their jobs."""

from zkv.client.queues.listing import (
    GroupId,
    GroupSummaries,
    GroupSummary,
    Listing,
    QueueId,
    QueueSummary,
    Summaries,
    list_queues,
    listing_steps,
)
