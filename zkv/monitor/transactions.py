"""Add up what the nodes report about transactions and partitions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from zkv.core.keys import partition_bytes
from zkv.core.namespaces import split

PARTITIONS_SHOWN: Final = 5


def transaction_status(reports: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the fields `transactions` and `largest_partitions` of the status. Nodes of zkv 0.1 report neither."""
    known = [report for report in reports if "committed_transactions" in report]
    sizes = sorted((row for report in known for row in report["largest_partitions"]), reverse=True)
    return {
        "transactions": {
            "commits": sum(report["committed_transactions"] for report in known),
            "conflicts": sum(report["conflicts"] for report in known),
            "open": sum(report["open_transactions"] for report in known),
            "oldest_ms": round(max((report["oldest_transaction_ms"] for report in known), default=0)),
        },
        "largest_partitions": [_partition(prefix) | {"keys": count} for count, prefix in sizes[:PARTITIONS_SHOWN]],
    }


def _partition(prefix: bytes) -> dict[str, Any]:
    namespace, partition = split(partition_bytes(prefix))
    with suppress(UnicodeDecodeError):
        partition = partition.decode() if isinstance(partition, bytes) else partition
    return {"namespace": namespace, "partition": partition}
