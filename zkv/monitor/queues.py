"""Poll the queues and consumer groups of a cluster for the web page and the metrics.

One monitor serves all visitors and scrapes. A poll asks the nodes' indexes of queues, and does not end idle mode. Only
a scan of the keys finds jobs in the format of zkv 0.1, and the queues of nodes that have no such index. The monitor
therefore scans only while it has a reason to, and spends a small share of the time on that.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from heapq import nlargest
from math import inf
from typing import Final

from zkv.client import Client
from zkv.client.recipes.queues.listing import (
    GroupId,
    GroupSummary,
    Listing,
    QueueId,
    QueueSummary,
    ScanResult,
    count_collections,
    has_old_clock,
    list_queues,
    merged,
    scan_for_queues,
)
from zkv.errors import ZkvError
from zkv.runtime.clock import now_s

POLL_S: Final = 2.0
QUEUE_PAUSE_S: Final = 0.005
"""Each queue or group adds this to the pause between polls, which is about 50 times the work of a node for it."""
SCAN_PAUSE_S: Final = 5.0
SCAN_PAUSE_FACTOR: Final = 50
"""The pause after a scan is at least this multiple of its duration."""
EMPTY_S: Final = 3600.0
"""A queue without jobs is not stored. The monitor keeps showing it for this long."""
MAX_EMPTY: Final = 200


@dataclass(frozen=True)
class QueuesView:
    """The queues and consumer groups of all namespaces at the last poll."""

    queues: Mapping[QueueId, QueueSummary] = field(default_factory=dict)
    """In the order of their ids."""
    with_old_jobs: Collection[QueueId] = ()
    problem: str = "connecting to the cluster"
    """Why queues may be missing, or "" if the poll was complete."""
    groups: Mapping[GroupId, GroupSummary] = field(default_factory=dict)
    """In the order of their ids."""


class QueueMonitor:
    """Polls the cluster of `kv`, and publishes the result as `view`, which any thread may read."""

    def __init__(self, kv: Client, clock_s: Callable[[], float] = now_s) -> None:
        self._kv = kv
        self._clock_s = clock_s
        self.view = QueuesView()
        self._scanned = ScanResult()
        self._scanned_entries: int | None = None
        """`Listing.entries` at the last decision about a scan, or None before the first."""
        self._scan_due_s = -inf
        self._seen_s: dict[QueueId, float] = {}
        """When each queue last had a job."""

    def run(self) -> None:
        """Poll until the process exits."""
        while True:
            self.poll()
            time.sleep(POLL_S + QUEUE_PAUSE_S * (len(self.view.queues) + len(self.view.groups)))

    def poll(self) -> None:
        """Read the queues, and publish them as `view`."""
        try:
            listing = list_queues(self._kv)
            if self._clock_s() >= self._scan_due_s and not (listing and listing.error):
                self._scan_if_needed(listing)
            listing = listing or Listing(count_collections(self._kv, self._scanned.collections))
        except ZkvError as error:
            self.view = QueuesView(problem=str(error).partition(": start ")[0])
            return
        queues = merged(listing.queues, self._scanned.old_jobs)
        if listing.error is None:  # otherwise, a missing queue need not be empty
            queues = merged(queues, dict.fromkeys(self._emptied(queues), QueueSummary()))
        self.view = QueuesView(queues, self._scanned.old_jobs.keys(), str(listing.error or ""), listing.groups)

    def _needs_scan(self, listing: Listing | None) -> bool:
        if listing is None or self._scanned.old_jobs:
            return True
        if listing.is_cheap_to_scan:
            return listing.entries not in (0, self._scanned_entries)
        # An expensive scan is considered only for the first listing.
        return self._scanned_entries is None and has_old_clock(self._kv)

    def _scan_if_needed(self, listing: Listing | None) -> None:
        if self._needs_scan(listing):
            started_s = self._clock_s()
            self._scanned = scan_for_queues(self._kv)
            self._scan_due_s = self._clock_s() + max(SCAN_PAUSE_S, SCAN_PAUSE_FACTOR * (self._clock_s() - started_s))
        self._scanned_entries = listing.entries if listing else 0

    def _emptied(self, queues: Collection[QueueId]) -> list[QueueId]:
        """Return the queues that have had jobs recently, but are not among `queues`."""
        time_s = self._clock_s()
        seen_s = self._seen_s
        recent = (queue for queue in seen_s if queue not in queues and time_s < seen_s[queue] + EMPTY_S)
        emptied = nlargest(MAX_EMPTY, recent, key=seen_s.__getitem__)
        self._seen_s = {queue: seen_s[queue] for queue in emptied} | dict.fromkeys(queues, time_s)
        return emptied
