"""Add up what the nodes report about transactions and partitions."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

from zkv.core.keys import partition_bytes
from zkv.core.namespaces import split

PARTITIONS_SHOWN: Final = 5


def transaction_status(reports: Collection[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the fields `transactions` and `largest_partitions` of the status."""
    sizes = sorted((row for report in reports for row in report["largest_partitions"]), reverse=True)
    return {
        "transactions": {
            "commits": sum(report["committed_transactions"] for report in reports),
            "conflicts": sum(report["conflicts"] for report in reports),
            "open": sum(report["open_transactions"] for report in reports),
            "oldest_ms": round(max((report["oldest_transaction_ms"] for report in reports), default=0)),
        },
        "largest_partitions": [_partition(prefix) | {"keys": count} for count, prefix in sizes[:PARTITIONS_SHOWN]],
    }


def _partition(prefix: bytes) -> dict[str, Any]:
    namespace, partition = split(partition_bytes(prefix))
    with suppress(UnicodeDecodeError):
        partition = partition.decode() if isinstance(partition, bytes) else partition
    return {"namespace": namespace, "partition": partition}
