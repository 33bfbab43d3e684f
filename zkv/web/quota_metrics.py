"""Export the quotas in the manager's status as Prometheus metrics. `top_metrics` has the sizes of namespaces."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prometheus_client.core import GaugeMetricFamily, Metric

_METRICS: Final = (
    # Metric name, field of the namespace, help text.
    ("quota_bytes", "quota_bytes", "Limit on zkv_namespace_bytes."),
    ("refusing", "refusing", "1 if the quota has refused a write in the last ten seconds."),
)


def quota_metrics(status: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield the metrics, with one sample for each namespace that has a quota."""
    for name, field, text in _METRICS:
        family = GaugeMetricFamily(f"zkv_namespace_{name}", text, labels=["namespace"])
        for row in status.get("namespaces", ()):
            if row["quota_bytes"] is not None:
                family.add_metric([row["name"]], row[field])
        yield family
