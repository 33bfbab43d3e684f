"""Check scans and watches against the operations on single keys.

A watch must deliver each version committed between its first and last tokens exactly once, in order. A delivered event
counts as a read of a committed version.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from tests.checkers.observations import MANAGER, MAY_EXPIRE, Operation, Scan, WatchSpan
from tests.checkers.violations import Violation
from zkv.core.protocol import wire


def check_watches(
    watches: list[WatchSpan], operations: dict[str, list[Operation]], shard_of: Callable[[str], int]
) -> None:
    """Raise `Violation` unless each watch delivered every write exactly once, in order."""
    done: dict[int, dict[int, Operation]] = defaultdict(dict)
    for key, found in operations.items():
        for operation in found:
            if operation.is_acknowledged_write and operation.client != MANAGER:
                done[shard_of(key)][operation.version or 0] = operation
    for watched in watches:
        versions = [event.version for event in watched.events]
        if versions != sorted(set(versions)) or (versions and versions[0] <= watched.first_token):
            raise Violation("wrong-watch", f"a watch delivered versions twice or out of order: {watched}")
        delivered = {event.version: event for event in watched.events}
        for version, operation in done[watched.shard].items():
            if not (watched.first_token < version <= watched.last_token and operation.key.startswith(watched.prefix)):
                continue
            if version not in delivered:
                raise Violation("wrong-watch", f"a watch did not deliver {operation}: {watched}")
            event = delivered[version]
            if event.key != operation.key or (operation.kind == "put" and event.value != operation.value):
                raise Violation("wrong-watch", f"a watch delivered the wrong key or value, {event}, for {operation}")
            if (event.kind == wire.PUT_EVENT) == (operation.kind == "delete"):
                raise Violation("wrong-watch", f"a watch delivered the wrong kind of event, {event}, for {operation}")


def check_scan(scan: Scan, operations: dict[str, list[Operation]]) -> None:
    """Check that a scan returned each key that existed throughout, none twice, and only written keys."""
    for key in scan.seen:
        if scan.seen.count(key) > 1:
            raise Violation("wrong-scan", f"a scan returned {key} twice: {scan}")
        written = (operation for operation in operations[key] if operation.kind not in ("get", "delete"))
        if not any(operation.start_ms <= scan.end_ms and operation.may_reach(0) for operation in written):
            raise Violation("wrong-scan", f"a scan returned {key}, which was never written: {scan}")
    for key, found in operations.items():
        if key.startswith(MAY_EXPIRE):
            continue
        if key not in scan.seen and exists_throughout(found, scan):
            raise Violation("wrong-scan", f"a scan missed {key}: {scan}")


def exists_throughout(operations: list[Operation], scan: Scan) -> bool:
    """Return whether the key with these operations certainly existed during the whole scan."""
    written = [
        operation.version or 0
        for operation in operations
        if operation.is_acknowledged_write and operation.kind != "delete" and operation.end_ms < scan.start_ms
    ]
    return bool(written) and not any(
        operation.kind == "delete" and operation.start_ms <= scan.end_ms and operation.may_reach(max(written))
        for operation in operations
    )
