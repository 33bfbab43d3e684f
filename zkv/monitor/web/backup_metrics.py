"""Export the automatic backups in the manager's status as Prometheus metrics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prometheus_client.core import GaugeMetricFamily, Metric

_METRICS: Final = (
    # Metric name, field of the schedule, help text. A field that is None has no sample.
    ("age_seconds", "age_s", "Time since the start of the last good backup."),
    ("interval_seconds", "every_s", "Intended time between two backups."),
    ("keys", "keys", "Keys in the last good backup."),
    ("size_bytes", "bytes", "Size of the last good backup as a full dump."),
    ("failed", "failed", "1 if the last attempt to make a backup failed."),
    ("overdue", "overdue", "1 if a backup should have been completed by now."),
    ("protected_files", "protected", "Backups that are not removed, because the cluster has lost data since."),
)


def backup_metrics(status: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield the metrics, with one sample for each schedule."""
    schedules = [schedule | {"failed": bool(schedule["error"])} for schedule in status["backups"]]
    for name, field, text in _METRICS:
        family = GaugeMetricFamily(f"zkv_backup_{name}", text, labels=["schedule"])
        for schedule in schedules:
            if schedule[field] is not None:
                family.add_metric([schedule["name"]], schedule[field])
        yield family
