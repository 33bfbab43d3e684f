"""Finds running programs that would spoil a restore, but that a comparison of the data does not show.

Its functions raise ZkvError.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from zkv.client.internal.plans import fetch_map
from zkv.client.internal.stored_keys import execute
from zkv.core import operations
from zkv.core.node.execution.validation import PAGES_LIMIT
from zkv.core.shardmap import shard_of
from zkv.data.loading.batches import BATCH_KEYS
from zkv.data.restoring.changes import Change, Changes

if TYPE_CHECKING:
    from zkv.client import Client


def awaited(kv: Client, changes: Changes) -> Iterator[Change]:
    """Yield the changes of the collections for which idle workers wait. They would take the restored items at once."""
    shard_count = len(fetch_map(kv).shards)
    collections = (change for change in changes.each() if change.kind != operations.PLAIN_VALUE)
    while page := list(islice(collections, PAGES_LIMIT)):
        keys = [change.key for change in page]
        shards = [shard_of(key, shard_count) for key in keys]
        replies = execute(kv, operations.WAITERS, keys, operands=[0] * len(keys), shards=shards)
        for change, reply in zip(page, replies, strict=True):
            if reply.value:
                yield change


def outdated(kv: Client, changes: Changes) -> Iterator[Change]:
    """Yield the changes whose keys have a new version, as after a program has written the same value again."""
    versioned = (change for change in changes.each() if isinstance(change.condition, int))
    while page := list(islice(versioned, BATCH_KEYS)):
        replies = execute(kv, operations.EXISTS, [change.key for change in page])
        for change, reply in zip(page, replies, strict=True):
            if reply.value and reply.version != change.condition:
                yield change
