"""Asks the nodes for their ephemeral keys, which a dump marks and a load leaves alone.

A node knows such a key from its holder's renewals. This module does no I/O: it defines a procedure
(`zkv.client.plans`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import Any, Final

from zkv.client.internal.plans import Many, Step, call_error
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.durations import Duration
from zkv.core.keys import EPHEMERAL_LIST
from zkv.core.namespaces import Key
from zkv.core.protocol import fields, wire
from zkv.core.shardmap import ShardMap
from zkv.data.dumping.snapshots import SCAN_ID_BITS, checked_page

SHARDS_AT_ONCE: Final = 64
"""A node returns at most so many pages for one request."""


def list_ephemeral(
    manager: str, shards: int, timeout_s: Duration | None, new_scan_id: Callable[[int], int]
) -> Generator[Step, Any, list[dict[Key, bool]]]:
    """Return for each shard its ephemeral keys, each with whether it still exists. Raises ZkvError."""

    def pages_of(call: Call, _: ShardMap) -> Sequence[Any]:
        if call.failures:
            raise call_error(call, manager)
        return call.columns()[1]

    found: list[dict[Key, bool]] = [{} for _ in range(shards)]
    scan = fields.scan_value(new_scan_id(SCAN_ID_BITS), wire.SCAN_FROZEN)
    cursors = dict.fromkeys(range(shards), 0)
    while asked := dict(islice(cursors.items(), SHARDS_AT_ONCE)):
        pages = yield Many(
            operations.SCAN,
            [EPHEMERAL_LIST] * len(asked),
            pages_of,
            values=[scan] * len(asked),
            operands=list(asked.values()),
            shards=list(asked),
            timeout_s=timeout_s,
            stored=True,
        )
        for shard, page in zip(asked, pages, strict=True):
            keys, _, values, _, cursor, _ = checked_page(page)
            found[shard].update(zip(keys or (), values or (), strict=True))
            if cursor is None:
                del cursors[shard]
            else:
                cursors[shard] = cursor
    return found
