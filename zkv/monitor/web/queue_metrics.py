"""Export a `QueuesView` as Prometheus metrics, with a bounded number of labels."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from zkv.client.internal.keys import Key
from zkv.client.internal.listing import GroupSummary, QueueId, QueueSummary
from zkv.core.text import one_line
from zkv.monitor.job_text import key_label
from zkv.monitor.queues import QueuesView

LABELLED_QUEUES: Final = 200
OTHERS: Final = QueueId("", "")
"""The labels of all queues beyond the `LABELLED_QUEUES` largest ones together. No queue has an empty name."""
_COUNTS: Final = (
    # Metric name, field of the summary, help text.
    ("backlog_jobs", "ready", "Jobs that are ready and wait for a worker."),
    ("delayed_jobs", "delayed", "Jobs whose delay has not ended."),
    ("taken_jobs", "taken", "Jobs that workers hold."),
    ("dead_letters", "dead", "Jobs that have used all their attempts."),
)
LABELLED_GROUPS: Final = 200
OTHER_GROUPS: Final = "", "", ""
"""The labels of all groups beyond the `LABELLED_GROUPS` that have the most unhandled entries together."""
_GROUP_COUNTS: Final = (
    ("backlog_entries", "ready", "Entries that are ready and wait for a worker of the group."),
    ("lag_entries", "lag", "Ready entries that no worker of the group has taken yet."),
    ("delayed_entries", "delayed", "Entries that wait for another attempt until their delay ends."),
    ("taken_entries", "taken", "Entries that workers of the group hold."),
    ("dead_letters", "dead", "Entries that have used all their attempts in the group."),
    ("trimmed_entries", "trimmed", "Entries that were removed from the stream before the group had handled them."),
)
HIDDEN: Final = "(hidden)"
"""The label in place of the name of a queue, a stream or a group, for a caller that may not see keys."""


class QueueMetrics(Collector):
    """A Prometheus collector for one `QueuesView`."""

    def __init__(self, view: QueuesView, *, with_keys: bool) -> None:
        self._view = view
        self._with_keys = with_keys

    def _labels(self, namespace: str, *names: Key) -> tuple[str, ...]:
        """Return names as printable text. Different names may get the same labels, and then share one series."""
        shown = names if self._with_keys else [HIDDEN] * len(names)
        return tuple(one_line(key_label(name)) for name in (namespace, *shown))

    def collect(self) -> Iterator[Metric]:
        view = self._view
        yield GaugeMetricFamily("zkv_queues_up", "Whether the last poll reached all queues.", not view.problem)
        by_size = sorted(view.queues.items(), key=lambda item: -item[1].jobs)
        yield GaugeMetricFamily("zkv_queues", "Queues that have jobs.", sum(row.jobs > 0 for _, row in by_size))
        labelled: dict[tuple[str, ...], QueueSummary] = {OTHERS: QueueSummary()}
        for rank, (queue, row) in enumerate(by_size):
            labels = self._labels(*queue) if rank < LABELLED_QUEUES else OTHERS
            labelled[labels] = row.plus(labelled.get(labels, QueueSummary()))
        for name, state, text in _COUNTS:
            family = GaugeMetricFamily(f"zkv_queue_{name}", text, labels=["namespace", "queue"])
            for labels, row in labelled.items():
                family.add_metric(labels, getattr(row, state))
            yield family
        text = "How long the oldest ready job has been ready; 0 if none is ready, and absent if that time is unknown."
        family = GaugeMetricFamily("zkv_queue_oldest_ready_seconds", text, labels=["namespace", "queue"])
        for labels, row in labelled.items():
            if row.oldest_ready_ms is not None or not row.ready:
                family.add_metric(labels, (row.oldest_ready_ms or 0) / 1000)
        yield family
        yield from self._groups()

    def _groups(self) -> Iterator[Metric]:
        by_size = sorted(self._view.groups.items(), key=lambda item: -item[1].jobs - item[1].trimmed)
        yield GaugeMetricFamily("zkv_groups", "Consumer groups of streams.", len(by_size))
        labelled: dict[tuple[str, ...], GroupSummary] = {OTHER_GROUPS: GroupSummary()}
        for rank, (group, row) in enumerate(by_size):
            labels = self._labels(*group) if rank < LABELLED_GROUPS else OTHER_GROUPS
            labelled[labels] = row.plus(labelled.get(labels, GroupSummary()))
        for name, field, text in _GROUP_COUNTS:
            family = GaugeMetricFamily(f"zkv_group_{name}", text, labels=["namespace", "stream", "group"])
            for labels, row in labelled.items():
                family.add_metric(labels, getattr(row, field))
            yield family
