"""Finds out what a dump holds, and whether a cluster would accept it, without asking any node."""

from __future__ import annotations

from zkv.core.gateway_keys import is_messages
from zkv.core.key_names import name_of
from zkv.core.key_rules import ENVELOPE_BYTES
from zkv.core.namespaces import Key, split
from zkv.core.settings import ClusterSettings
from zkv.data.dump_source.source import DumpSource
from zkv.data.format import Entries, Reader
from zkv.data.format.summary import OnProgress, ignore_progress
from zkv.data.loading.batches import count_expired, prepare_put, stored_size
from zkv.data.loading.rebuilding import check_item_name
from zkv.data.tally import Loaded
from zkv.errors import TooLarge
from zkv.migrations.old_job_format import owners_of


def missing_keys(dump: DumpSource) -> set[Key]:
    """Return those of the keys that are selected by name which the dump does not have."""
    missing = set(dump.selection.keys)
    target_of = dump.selection.mapper()
    for _, block in Reader(dump.rewind()):
        if isinstance(block, Entries) and dump.contents.attempts.get(block.shard) == block.attempt:
            found = [split(key)[1] for key in block.keys if target_of(key) is not None]
            missing.difference_update(found, *map(owners_of, found))
    return missing


def count(dump: DumpSource, show: OnProgress = ignore_progress) -> Loaded:
    """Count what a load would do in an empty cluster."""
    batches = dump.entries()
    now_ms = dump.now_ms()
    keys = expired = 0
    for batch in batches:
        batch_expired = count_expired(batch.expiries, now_ms)
        expired += batch_expired
        keys += len(batch.keys) - batch_expired
        show(keys + expired + batches.skipped, dump.contents.keys)
    return Loaded(keys=keys, expired=expired, left_out=batches.left_out, coordination=batches.coordination)


def check_limits(dump: DumpSource, settings: ClusterSettings, show: OnProgress = ignore_progress) -> int:
    """Return the number of entries that a load would write. Raises TooLarge if the cluster would refuse one."""
    now_ms = dump.now_ms()
    selected = 0
    with dump.read() as reading:
        for batch in reading.batches:
            put = prepare_put(batch, now_ms)
            for what, items in ("key", put.keys), ("value", put.values):
                sizes = list(map(stored_size, items))
                if sizes:
                    _check_size(settings, what, max(sizes), put.keys[sizes.index(max(sizes))])
            selected += len(batch.keys)
            show(selected + sum(reading.skipped()), dump.contents.keys)
        for copy in reading.collections:
            if not copy.has_expired(now_ms):
                _check_size(settings, "key", stored_size(copy.key), copy.key)
                envelope_bytes = ENVELOPE_BYTES if is_messages(copy.key) else 0
                for item in copy.items():
                    check_item_name(copy.key, copy.kind, item)
                    _check_size(settings, "value", stored_size(item[1]) - envelope_bytes, copy.key, "an item")
            selected += 1
            show(selected + sum(reading.skipped()), dump.contents.keys)
    return selected


def _check_size(settings: ClusterSettings, what: str, size: int, key: str | bytes, part: str = "") -> None:
    limit = settings.key_limit_bytes if what == "key" else settings.value_limit_bytes
    if size > limit:
        raise TooLarge(
            f"{part or f'the {what}'} of the entry {name_of(key).describe()} has {size:,} bytes, and this "
            f"cluster's limit is {limit:,}: load into a cluster with a higher --{what}-limit-bytes, or select "
            "other keys with --prefix"
        )
