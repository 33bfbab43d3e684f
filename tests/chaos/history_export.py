"""Export the history of a chaos test as JSON lines, one per operation, for checkers that are independent of zkv.

The operations on each key are consecutive, in the order in which they started. All times are milliseconds on one
clock. The fields are:

- `client`: the calling process.
- `kind`: `put`, `get`, `get stale`, `exists`, `delete`, `touch`, `incr` (by `value`) or `append` (of a space and
  `value`).
- `key`: `ttl-` keys may expire. `count-` and `log-` keys are only incremented and appended to; their final deletion is
  omitted.
- `value`: a unique name for the value written or read; null if the key was missing.
- `begin_ms`: the start of the call.
- `end_ms`: its end; null if there was no reply, so that it may take effect at any later time, or never.
- `outcome`: `ok`, `unmet` (nothing changed), `not done` or `unknown`, which includes writes with `ack="primary"`.
- `version`: the version written or found; 0 or null if unknown.
- `result`: the result of `incr` or `append`.
- `ttl_ms`: the TTL that was set, or null.

Reads by scans and dumps appear as a `get` that lasts for the whole scan. Apart from `get stale` and expiring keys, the
history of each key must be linearizable.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any, Final

from tests.chaos.check import ClusterRecords, GroupChecker, groups_of, read_global_records
from tests.chaos.recorder import OperationRow
from tests.checkers.linearizability import OK

UNMET: Final = "unmet"
"""The outcome of a write that changed nothing: its condition failed, or it deleted a missing key."""


def write_history(site: ClusterRecords, write: Callable[[bytes], object], show: Callable[[int, int], object]) -> int:
    """Write all operations on a cluster's keys, and return their number."""
    notes = read_global_records(site)
    groups = groups_of(site)
    count = 0
    for done, group in enumerate(groups, 1):
        for rows in GroupChecker(group, site, notes).rows.values():
            for line in _lines(rows):
                write(json.dumps(line, ensure_ascii=False).encode() + b"\n")
                count += 1
        show(done, len(groups))
    return count


def _lines(rows: list[OperationRow]) -> Iterator[dict[str, Any]]:
    for row in sorted(rows, key=lambda row: row.start_ms):
        if row.there:
            kind = "exists"
        elif row.stale:
            kind = "get stale"
        else:
            kind = row.kind
        is_unmet = row.kind != "get" and row.outcome == OK and not row.existed
        yield {
            "client": row.client,
            "kind": kind,
            "key": row.key,
            "value": True if row.there else row.value,
            "begin_ms": row.start_ms,
            "end_ms": row.end_ms,
            "outcome": UNMET if is_unmet else row.outcome,
            "version": row.version,
            "result": row.result,
            "ttl_ms": row.ttl_ms or None,
        }
